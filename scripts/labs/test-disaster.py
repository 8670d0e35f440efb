#!/usr/bin/env -S python3 -B
"""PostgreSQL loses its whole cluster, and comes back from the standby and from the bucket. Needs root."""

import argparse
import contextlib

from disaster.story import Story
from lab.runner import parse_arguments, run_steps, temporary_mount_root
from lab.world import temporary_world


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--delay", type=float, default=50, metavar="MS", help="of the link, in each direction")
    arguments = parse_arguments(parser)
    with (
        temporary_mount_root() as mount_root,
        temporary_world("disaster", arguments.pflex, arguments.delay) as world,
        contextlib.closing(Story(world, mount_root)) as story,
    ):
        run_steps(world, story.steps())


if __name__ == "__main__":
    main()
