"""Prints playbooks as one in which each task runs a second time, and fails if it reports a change then.

usage: twice.py PLAYBOOK...
"""
import sys
from pathlib import Path

import yaml

AGAIN = {"register": "second", "failed_when": "second.failed or second.changed is truthy"}

plays = [play for path in sys.argv[1:] for play in yaml.safe_load(Path(path).read_text())]
for play in plays:
    play["tasks"] = [run for task in play["tasks"] for run in (task, {**task, **AGAIN})]
yaml.safe_dump(plays, sys.stdout)
