#!/usr/bin/env -S python3 -B
"""PostgreSQL loses its whole cluster, and comes back from the standby and from the bucket. Needs root."""

import argparse
import os
import shutil
import sys
import tempfile
import textwrap
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "attach"))

from process import Failure, require
from story import Story
from world import DEFAULT_BINARY, World, temporary_world


def run_steps(world: World, story: Story) -> None:
    for step in story.steps():
        name, started = step.__name__.replace("_", "-"), time.monotonic()
        try:
            summary = step()
            world.check()
            panicked = [log.name for log in world.logs.iterdir() if b"panicked at" in log.read_bytes()]
            require(not panicked, f"there is a panic in {', '.join(panicked)}")
        except Failure as failure:
            print_row("FAIL", name, started, str(failure))
            world.save_status()
            raise SystemExit(1) from None
        print_row("PASS", name, started, summary)


def print_row(result: str, name: str, started: float, summary: str) -> None:
    lines = [part for line in summary.splitlines() for part in textwrap.wrap(line, 92, break_long_words=False)]
    print(f"{result}  {f'{name} ({time.monotonic() - started:.0f} s)':21} " + f"\n{'':28}".join(lines))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--pflex", type=Path, default=DEFAULT_BINARY, help="the binary; also $PFLEX")
    parser.add_argument("--delay", type=float, default=50, metavar="MS", help="of the link, in each direction")
    arguments = parser.parse_args()
    if not arguments.pflex.is_file():
        parser.error(f"{arguments.pflex} does not exist")
    if os.geteuid() != 0:
        parser.error("this test needs root")
    # The user `postgres` must be able to reach the mount points, which the build directory may not allow.
    mount_root = Path(tempfile.mkdtemp(prefix="pflex-test-", dir="/run"))
    mount_root.chmod(0o755)
    try:
        with temporary_world("disaster", arguments.pflex, arguments.delay) as world:
            story = Story(world, mount_root)
            try:
                run_steps(world, story)
            finally:
                story.close()
    except Failure as failure:
        sys.exit(f"error: {failure}")
    finally:
        if str(mount_root) not in Path("/proc/mounts").read_text():
            shutil.rmtree(mount_root)


if __name__ == "__main__":
    main()
