"""What the tests with PostgreSQL on attached volumes share: their arguments, and the running of their steps."""

import argparse
import contextlib
import os
import shutil
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from lab import DEFAULT_BINARY
from lab.process import Failure, require
from lab.world import Lab


def parse_arguments(parser: argparse.ArgumentParser) -> argparse.Namespace:
    parser.add_argument("--pflex", type=Path, default=DEFAULT_BINARY, help="the binary; also $PFLEX")
    arguments = parser.parse_args()
    if not arguments.pflex.is_file():
        parser.error(f"{arguments.pflex} does not exist")
    if os.geteuid() != 0:
        parser.error("this test needs root")
    return arguments


@contextlib.contextmanager
def temporary_mount_root() -> Iterator[Path]:
    """Also turns a failure outside the steps into the exit status."""
    # The user `postgres` must be able to reach the mount points, which the build directory may not allow.
    mount_root = Path(tempfile.mkdtemp(prefix="pflex-test-", dir="/run"))
    mount_root.chmod(0o755)
    try:
        yield mount_root
    except Failure as failure:
        sys.exit(f"error: {failure}")
    finally:
        if str(mount_root) not in Path("/proc/mounts").read_text():
            shutil.rmtree(mount_root)


def run_steps(lab: Lab, steps: list[Callable[[], str]]) -> None:
    for step in steps:
        name, started = step.__name__.replace("_", "-"), time.monotonic()
        try:
            summary = step()
            lab.check()
            panicked = [log.name for log in lab.logs.iterdir() if b"panicked at" in log.read_bytes()]
            require(not panicked, f"there is a panic in {', '.join(panicked)}")
        except Failure as failure:
            print_row("FAIL", name, started, str(failure))
            lab.save_status()
            raise SystemExit(1) from None
        print_row("PASS", name, started, summary)


def print_row(result: str, name: str, started: float, summary: str) -> None:
    lines = [part for line in summary.splitlines() for part in textwrap.wrap(line, 92, break_long_words=False)]
    print(f"{result}  {f'{name} ({time.monotonic() - started:.0f} s)':21} " + f"\n{'':28}".join(lines))
