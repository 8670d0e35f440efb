#!/usr/bin/env -S python3 -B
"""Measures a cluster under overload, and background jobs beside applications. Each step has a cluster of its own."""

import argparse
import sys
import tempfile
from pathlib import Path

from lab import DEFAULT_BINARY, TARGET_DIR
from lab.process import Failure
from load import background, overload
from load.testbed import Testbed

DEFAULT_STEPS = ("overload", *background.JOBS)
STEPS = (*DEFAULT_STEPS, "soak")


def run_step(bed: Testbed, step: str, arguments: argparse.Namespace) -> None:
    bed.up()
    if step in background.JOBS:
        background.measure(bed, step, arguments.size, arguments.seconds)
        return
    bed.limit_memory(overload.MEMORY_LIMIT)
    if step == "soak":
        overload.soak(bed, arguments.soak_seconds)
    else:
        overload.measure(bed, arguments.seconds, arguments.rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"of {', '.join(STEPS)}; by default all but soak")
    parser.add_argument("--seconds", type=int, default=6, help="the length of each load")
    parser.add_argument("--rounds", type=int, default=3, help="how often `overload` runs each load")
    parser.add_argument("--size", type=int, default=1536, help="the MiB of each background job")
    parser.add_argument("--soak-seconds", type=int, default=600, help="the length of `soak`")
    arguments = parser.parse_args()
    if unknown := set(arguments.steps) - set(STEPS):
        parser.error(f"unknown steps: {', '.join(sorted(unknown))}")
    binary = DEFAULT_BINARY.resolve()
    # The build directory is on a real disk, whereas /tmp may be a tmpfs.
    (TARGET_DIR / "scratch").mkdir(parents=True, exist_ok=True)
    for step in arguments.steps or DEFAULT_STEPS:
        with tempfile.TemporaryDirectory(prefix="load.", dir=TARGET_DIR / "scratch") as directory:
            bed = Testbed(binary, Path(directory))
            try:
                run_step(bed, step, arguments)
            except Failure as failure:
                sys.exit(f"error: {step}: {failure}")
            finally:
                bed.down()


if __name__ == "__main__":
    main()
