#!/usr/bin/env -S python3 -B
"""PostgreSQL on a 4+2 pool loses two of eight servers for good, and after the pool has healed two more. Needs root."""

import argparse
import contextlib
import hashlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from disaster.database import Database
from disaster.ledger import Ledger, require_data
from lab.network import Host
from lab.process import Failure, require, run, wait_for
from lab.runner import Lab, parse_arguments, run_steps, temporary_lab, temporary_mount_root
from lab.sites import Site

VOLUMES = ("db-data", "db-wal")
LOST = ("sds2", "sds5")
STOPPED = ("sds3", "sds8")
MIB = 1 << 20
BALLAST_BYTES = 16 * MIB
# Less than a new database and its tables, so that the ballast alone cannot account for it.
MIN_CODED_BYTES = BALLAST_BYTES + 32 * MIB


class Story:
    """Each step builds on the ones before, and returns a summary. PostgreSQL commits throughout."""

    def __init__(self, lab: Lab, mount_root: Path) -> None:
        self._binary = lab.binary
        self._site = Site(Host("coded", 1), lab.binary, lab.work, lab.logs, servers=8)
        lab.clusters.append(self._site)
        self._database = Database("coded", self._site, VOLUMES, mount_root, lab.logs)
        self._ledger = Ledger()
        self._ballast_hash = b""

    def steps(self) -> list[Callable[[], str]]:
        return [self.start, self.seal, self.lose_two, self.heal, self.stop_two, self.verify]

    def close(self) -> None:
        self._database.kill()

    def start(self) -> str:
        self._site.create("2GiB", "--erasure", "4+2")
        self._wait_for_pool("survive two failures", lambda pool: pool["failures_survived"] == 2 and pool["can_heal"])
        for volume in VOLUMES:
            self._site.pflex("volume", "create", volume, "--size", "512MiB")
        self._database.create(BALLAST_BYTES)
        self._ballast_hash = self._hash_ballast()
        self._database.start_load(self._ledger)
        return f"{run(self._binary, '--version')}; PostgreSQL runs on two volumes of a 4+2 pool of eight servers"

    def seal(self) -> str:
        self._database.sql("checkpoint")
        return self._wait_until_sealed()

    def lose_two(self) -> str:
        self._site.kill(*LOST)
        for server in LOST:
            self._site.erase_server(server)
        pool = self._wait_for_pool("report the loss", lambda pool: pool["failures_survived"] in (0, 1))
        return f"{' and '.join(LOST)} are killed and erased; failures survived: {pool['failures_survived']}"

    def heal(self) -> str:
        self._site.pflex("settings", "set", "rebuild.delay_ms=1000")
        self._wait_for_pool("survive two failures again", lambda pool: pool["failures_survived"] == 2)
        status = self._site.status()
        require("survives 2 more failures" in status, f"the status does not say that the pool has healed: {status}")
        self._database.wait_for_commits(self._ledger)
        return f"the pool survives two failures again; {self._wait_until_sealed()}"

    def stop_two(self) -> str:
        self._site.kill(*STOPPED)
        self._wait_for_pool("survive no further failure", lambda pool: pool["failures_survived"] == 0)
        # Some PGs have one replica left, so their writes wait for this decision of the operator (S29).
        self._site.pflex("pool", "set-min-in-sync", "default", 1)
        self._database.wait_for_commits(self._ledger)
        return f"{' and '.join(STOPPED)} are killed too; PostgreSQL commits on the last four servers"

    def verify(self) -> str:
        """Detaching the volumes empties the caches, so all data comes from the four servers."""
        self._database.close()
        newest, acknowledged = self._database.recover(), len(self._ledger.acknowledged)
        require_data(newest == acknowledged, f"the database has {newest} of {acknowledged} acknowledged commits")
        require_data(self._hash_ballast() == self._ballast_hash, "a file that was never written again has changed")
        self._database.close()
        return f"all {newest} commits are there after a restart; pg_amcheck, pg_checksums and e2fsck find nothing"

    def _wait_until_sealed(self) -> str:
        def is_sealed(pool: Any) -> bool:
            coded = pool["coded_bytes"] or 0
            return coded >= MIN_CODED_BYTES and pool["unsealed_bytes"] < coded / 4

        pool = self._wait_for_pool("seal most of its data", is_sealed)
        return f"{pool['coded_bytes'] // MIB} MiB are coded, and {pool['unsealed_bytes'] // MIB} MiB unsealed"

    def _wait_for_pool(self, goal: str, condition: Callable[[Any], object]) -> Any:
        pool: dict[str, Any] = {}

        def reached() -> object:
            self._site.check()
            pool.update(self._site.query("pool", "show", "default"))
            return condition(pool)

        try:
            wait_for(f"the pool to {goal}", reached, 0.5)
        except Failure as failure:
            keys = ("failures_survived", "can_heal", "pgs_degraded", "coded_bytes", "unsealed_bytes")
            raise Failure(f"{failure}; the pool has {', '.join(f'{key} {pool.get(key)}' for key in keys)}") from None
        return pool

    def _hash_ballast(self) -> bytes:
        return hashlib.sha256(self._database.ballast.read_bytes()).digest()


def main() -> None:
    arguments = parse_arguments(argparse.ArgumentParser(description=__doc__))
    os.environ.setdefault("PFLEX_SEAL_AGE_MS", "500")
    with (
        temporary_mount_root() as mount_root,
        temporary_lab("erasure", lambda work: Lab(work, arguments.pflex.resolve())) as lab,
        contextlib.closing(Story(lab, mount_root)) as story,
    ):
        run_steps(lab, story.steps())


if __name__ == "__main__":
    main()
