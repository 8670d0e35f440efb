"""Prints playbooks as one in which each task runs a second time, and fails if it reports a change then.

usage: twice.py PLAYBOOK...
"""
import sys
from pathlib import Path

import yaml

AGAIN = {"register": "second", "failed_when": "second.failed or second.changed is truthy"}

plays = [play for path in sys.argv[1:] for play in yaml.safe_load(Path(path).read_text())]
tasks = [run for play in plays for task in play["tasks"] for run in (task, {**task, **AGAIN})]
variables = {name: value for play in plays for name, value in play["vars"].items()}
# One play: under load, ansible-core 2.19 has lost a result between two plays, and then waited for ever.
yaml.safe_dump([{**plays[0], "vars": variables, "tasks": tasks}], sys.stdout)
