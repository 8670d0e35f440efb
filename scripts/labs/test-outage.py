#!/usr/bin/env -S python3 -B
"""PostgreSQL commits through an hour in which all MDMs are dead, and through their return. Needs root."""

import argparse
import contextlib
import itertools
import json
import time
from collections.abc import Callable
from pathlib import Path

from disaster.database import Database
from disaster.ledger import Ledger, require_data
from lab.network import Host
from lab.process import attempt, require
from lab.runner import Lab, parse_arguments, run_steps, temporary_lab, temporary_mount_root
from lab.sites import Site

VOLUMES = ("db-data", "db-wal")
MAX_PAUSE_SECONDS = 2.0
# The tokens from before the outage are gone by then.
RETURN_SECONDS = 45


class Story:
    """Each step builds on the ones before, and returns a summary."""

    def __init__(self, lab: Lab, mount_root: Path, arguments: argparse.Namespace) -> None:
        self._seconds, self._is_coded = arguments.minutes * 60, arguments.coded
        self._site = Site(Host("outage", 1), lab.binary, lab.work, lab.logs, servers=6 if self._is_coded else 3)
        lab.clusters.append(self._site)
        self._database = Database("outage", self._site, VOLUMES, mount_root, lab.logs)
        self._ledger = Ledger()

    def steps(self) -> list[Callable[[], str]]:
        return [self.start, self.outage, self.quorum, self.verify]

    def close(self) -> None:
        self._database.kill()

    def start(self) -> str:
        self._site.create("4GiB", *(("--erasure", "4+2") if self._is_coded else ()))
        for volume in VOLUMES:
            self._site.pflex("volume", "create", volume, "--size", "1GiB")
        self._database.create(1 << 20)
        self._database.start_load(self._ledger)
        return "PostgreSQL runs on two attached volumes"

    def outage(self) -> str:
        self._site.kill("mdm")
        summary = self._commit_for(self._seconds)
        printed = attempt(*self._site.command, "status", "-ojson", "--timeout=2s")[1]
        reasons = [it for it in json.loads(printed or "{}").get("reasons", []) if it["code"] == "io-on-grace"]
        require(reasons, f"the status does not name the grace: {printed}")
        return f"{summary}; {reasons[0]['cause']}"

    def quorum(self) -> str:
        for name in self._site.names():
            self._site.restart(name)
        summary = self._commit_for(RETURN_SECONDS)
        self._site.wait_until_healthy()
        return f"the MDMs are back; {summary}"

    def verify(self) -> str:
        self._database.close()
        newest, acknowledged = self._database.recover(), len(self._ledger.acknowledged)
        require_data(newest == acknowledged, f"the database has {newest} of {acknowledged} acknowledged commits")
        self._database.close()
        return f"all {newest} commits are there after a restart; pg_amcheck, pg_checksums and e2fsck find nothing"

    def _commit_for(self, seconds: float) -> str:
        first, end = len(self._ledger.acknowledged) - 1, time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(1)
            self._database.wait_for_commits(self._ledger, 1)
        times = self._ledger.acknowledged[first:]
        longest, start = max((later - earlier, earlier) for earlier, later in itertools.pairwise(times))
        since = time.strftime("%H:%M:%S UTC", time.gmtime(start))
        require(longest <= MAX_PAUSE_SECONDS, f"PostgreSQL paused for {longest:.1f} s from {since}")
        return f"{len(times)} commits, with a longest pause of {longest:.2f} s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--coded", action="store_true", help="use a 4+2 pool")
    arguments = parse_arguments(parser)
    with (
        temporary_mount_root() as mount_root,
        temporary_lab("outage", lambda work: Lab(work, arguments.pflex.resolve())) as lab,
        contextlib.closing(Story(lab, mount_root, arguments)) as story,
    ):
        run_steps(lab, story.steps())


if __name__ == "__main__":
    main()
