#!/usr/bin/env -S python3 -B
"""Nine hosts in three racks on two switches get generated faults and every chore, under load. Needs root."""

import argparse
import contextlib
import os
import random
import sys
import time
from collections.abc import Callable, Iterator

from lab.runner import parse_arguments, run_steps, temporary_lab
from racks import faults, rounds
from racks.chores import Chores
from racks.site import Site
from racks.testbed import Testbed

# The shell adopts the daemons, and its end takes them with it.
ISOLATED = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", '"$@"; exit $?', "lab"]


def steps(testbed: Testbed, dice: random.Random, seconds: float) -> Iterator[Callable[[], str]]:
    """The chores and the failure of each switch and rack are spread over the time. Generated faults fill the rest."""
    site, chores = testbed.site, Chores(testbed, dice)
    switches, racks = dice.sample(faults.SWITCHES, 2), dice.sample(range(3), 3)

    def switch() -> str:
        return rounds.break_network(testbed, [faults.whole_switch(frozenset(site.hosts), switches.pop())])

    def rack() -> str:
        return rounds.cut_power(testbed, site.racks()[racks.pop()])

    def network() -> str:
        return rounds.break_network(testbed, faults.generate(site.racks(), dice))

    yield testbed.set_up
    fixed, began = [switch, switch, rack, rack, rack, *chores.while_running()], time.monotonic()
    dice.shuffle(fixed)
    for number, step in enumerate(fixed, 1):
        yield step
        while time.monotonic() - began < seconds * number / len(fixed):
            yield network
    yield chores.reinstall_all


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="0 leaves the generated faults out")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    arguments = parse_arguments(parser)
    if os.environ.get("PFLEX_LAB") != "racks":
        os.execvpe("unshare", [*ISOLATED, sys.executable, "-B", *sys.argv], os.environ | {"PFLEX_LAB": "racks"})
    print(f"--seed {arguments.seed}")
    with (
        temporary_lab("racks", lambda work: Site(work, arguments.pflex.resolve())) as site,
        contextlib.closing(Testbed(site)) as testbed,
    ):
        run_steps(site, steps(testbed, random.Random(arguments.seed), arguments.minutes * 60))


if __name__ == "__main__":
    main()
