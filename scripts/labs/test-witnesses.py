#!/usr/bin/env -S python3 -B
"""ext4, XFS, btrfs, qcow2, PostgreSQL and SQLite write through faults. Each replica is then read alone. Needs root.

With PREVIOUS=BINARY the cluster begins on that release, and the step `upgrade` runs first.
"""

import argparse
import contextlib
import os
from pathlib import Path

from lab.runner import Lab, parse_arguments, print_row, run_steps, temporary_lab, temporary_mount_root
from witnesses.story import Story

STEPS = ("upgrade", "absence", "power-cut", "blackout", "drain", "compaction", "self-test")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"{', '.join(STEPS)}; by default all")
    arguments = parse_arguments(parser, STEPS)
    previous = Path(os.environ["PREVIOUS"]).resolve() if os.environ.get("PREVIOUS") else None
    if "upgrade" in arguments.steps and not previous:
        parser.error("the step upgrade needs PREVIOUS=BINARY")
    names = ["start", "upgrade"] if previous else ["start"]
    names += [name for name in STEPS if name in (arguments.steps or STEPS) and name != "upgrade"]
    with (
        temporary_mount_root() as mount_root,
        temporary_lab("witnesses", lambda work: Lab(work, arguments.pflex.resolve())) as lab,
        contextlib.closing(Story(lab, previous, mount_root)) as story,
    ):
        if not previous and not arguments.steps:
            print_row("SKIP", "upgrade", "it needs PREVIOUS=BINARY")
        run_steps(lab, [getattr(story, name.replace("-", "_")) for name in names])


if __name__ == "__main__":
    main()
