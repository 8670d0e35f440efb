"""Background jobs on an idle cluster, and beside applications."""

import time
from collections.abc import Callable

from load.testbed import Testbed, header, row

SMALL = ("--rw=randrw", "--bs=4k", "--iodepth=32")
LARGE = ("--rw=write", "--bs=1m", "--iodepth=16")
LIGHT_SHARE = 0.08
APPLICATION_MIB = 128
# Applications run for this long before a job, as in a cluster that is never idle.
LEAD_SECONDS = 3

Command = tuple[str, ...]


def rebuild(bed: Testbed, _run: int) -> Command:
    """Leaves every PG with one replica. The dropped ones are kept for a while, so all data must change."""
    bed.pflex("pool", "set-copies", "default", "1", "--yes")
    bed.fill("data")
    bed.fill("application")
    bed.pflex("rebuild", "pause")
    bed.pflex("pool", "set-copies", "default", "2")
    return ("rebuild", "show", "default")


def move(bed: Testbed, run: int) -> Command:
    if run == 0:
        bed.pflex("snapshot", "create", "data@base")
    bed.pflex("volume", "clone", "data@base", f"copy{run}")
    return ("volume", "flatten", f"copy{run}")


def scrub(bed: Testbed, _run: int) -> Command:
    bed.pflex("settings", "set", "scrub.rate_mib_s=0")
    return ("pool", "scrub", "default")


def backup(bed: Testbed, run: int) -> Command:
    if run == 0:
        (bed.directory / "target").mkdir()
        bed.pflex("backup", "target", "add", "local", bed.directory / "target")
    return ("backup", "create", "data", "--full")


def restore(bed: Testbed, run: int) -> Command:
    if run == 0:
        bed.pflex(*backup(bed, run), "--wait")
    return ("backup", "restore", "latest", "--as", f"data=copy{run}")


def replication(bed: Testbed, run: int) -> Command:
    if run == 0:
        bed.pair()
    else:
        bed.pflex("replication", "delete", f"sync{run - 1}", "--yes")
    return ("replication", "create", f"sync{run}", f"data=copy{run}")


# Each prepares its nth run, and returns the command to time.
JOBS: dict[str, Callable[[Testbed, int], Command]] = {
    job.__name__: job for job in (rebuild, move, scrub, backup, restore, replication)
}


def measure(bed: Testbed, job: str, mebibytes: int, seconds: int) -> None:
    def timed(command: Command) -> float:
        started = time.monotonic()
        if JOBS[job] is rebuild:
            bed.pflex("rebuild", "resume")
        bed.pflex(*command, "--wait")
        return time.monotonic() - started

    def alone(*options: str) -> float:
        return bed.fio("application", *options, "--time_based", f"--runtime={seconds}").iops

    bed.volume("data", mebibytes)
    bed.volume("application", APPLICATION_MIB)
    idle = timed(JOBS[job](bed, 0))
    header(f"{job} beside", "MiB/s", "of idle", "applications keep")
    row("nothing", f"{mebibytes / idle:.0f}", "", "")
    # fio applies the rate to reads and to writes.
    light = (*SMALL, f"--rate_iops={alone(*SMALL) * LIGHT_SHARE / 2:.0f}")
    loads = {f"4 KiB IO at {LIGHT_SHARE:.0%}": light, "4 KiB IO at depth 32": SMALL, "1 MiB writes at depth 16": LARGE}
    for run, (name, options) in enumerate(loads.items(), 1):
        command = JOBS[job](bed, run)
        before = alone(*options)
        with bed.load("application", *options, f"--ramp_time={LEAD_SECONDS}") as during:
            time.sleep(LEAD_SECONDS)
            took = timed(command)
        # A rebuild adds replicas, and so changes the cost of a write.
        usual = (before + alone(*options)) / 2
        row(name, f"{mebibytes / took:.0f}", f"{idle / took:.2f}", f"{during.iops / usual:.2f}")
