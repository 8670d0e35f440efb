#!/usr/bin/env -S python3 -B
"""Runs every slow lab that this host can, and ends with a table of passed, failed and not run.

Results are kept for each commit, so a second run repeats only what has not passed.
"""

import argparse
import os
import sys

from lab import ROOT, TARGET_DIR
from release.run import Run
from release.table import EXCLUDED, LABS, table_errors


def main() -> int:
    lines = [f"  {lab.name:20} {', '.join(need.what for need in lab.needs)}".rstrip() for lab in LABS]
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(["labs, and what they need:", *lines]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("labs", nargs="*", metavar="LAB", help="default: all")
    parser.add_argument("--status", action="store_true", help="only print the table")
    arguments = parser.parse_args()
    names = [lab.name for lab in LABS]
    if unknown := set(arguments.labs).difference(names):
        parser.error(f"unknown lab: {', '.join(sorted(unknown))}")
    if errors := table_errors((ROOT / "Makefile").read_text(), LABS, EXCLUDED):
        sys.exit("\n".join(f"error: {error}" for error in errors))
    os.chdir(ROOT)
    run = Run(LABS, TARGET_DIR / "test-release")
    if not arguments.status:
        run.execute(arguments.labs or names)
    return run.report()


if __name__ == "__main__":
    sys.exit(main())
