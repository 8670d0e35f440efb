"""The steps of the disaster test. Each builds on the ones before, and returns a summary."""

import json
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from disaster.database import Database
from disaster.ledger import Ledger, WrongData, require_data
from lab.process import Failure, attempt, require, run, wait_for
from lab.sites import Site
from lab.world import World

GROUP = "db"
VOLUMES = ("db-data", "db-wal")
OBJECTIVE_SECONDS = 15
MIB = 1 << 20
# Larger than all that the load changes, so a transfer of fewer bytes cannot have been a full copy.
BALLAST_BYTES = 64 * MIB
# The CLI may round a time down to whole seconds.
TIME_RESOLUTION = 1.0


@dataclass
class Backup:
    id: str
    started: float
    ended: float


class Story:
    def __init__(self, world: World, mount_root: Path) -> None:
        self.world = world
        self.east, self.west, self.spare = world.east, world.west, world.spare
        self._mount_root = mount_root
        self._databases: list[Database] = []
        self._backups: list[Backup] = []
        # The commits on the first primary, and those of the history that continues after the failover.
        self._ledger = Ledger()
        self._new_ledger = Ledger()
        self._disaster_at = math.inf
        self._original = self._database("original", self.east, VOLUMES)
        self._promoted = self._database("promoted", self.west, VOLUMES)

    def steps(self) -> list[Callable[[], str]]:
        before = [self.start, self.replicate, self.back_up, self.planted_bugs]
        return [*before, self.failover, self.restore, self.split_brain, self.demote, self.failback]

    def close(self) -> None:
        for database in self._databases:
            database.kill()

    def start(self) -> str:
        self.world.s3.daemon.start()
        self.world.link.start()
        for site in (self.east, self.west):
            site.create()
        self.world.s3.wait_until_ready()
        for volume in VOLUMES:
            self.east.pflex("volume", "create", volume, "--size", "512MiB")
        self._original.create(BALLAST_BYTES)
        self._original.start_load(self._ledger)
        return f"{run(self.world.binary, '--version')}; PostgreSQL runs on two volumes of east"

    def replicate(self) -> str:
        self.east.pair(self.west)
        self.east.replicate(GROUP, OBJECTIVE_SECONDS, *VOLUMES)
        self.west.wait_for_replication(GROUP, role="standby", state="replicating")
        sent = self.world.link.sent_bytes(self.east.host)
        require(sent > BALLAST_BYTES, f"the link counted only {sent} bytes for the first recovery point")
        return f"the standby is within the objective after {sent // MIB} MiB on the link"

    def back_up(self) -> str:
        self.east.pflex("backup", "target", "add", "bucket", *self.world.s3.location("east"))
        stored = []
        for _ in range(2):
            started = time.time()
            job = self.east.job("create", *VOLUMES)
            self._backups.append(Backup(job["backup"], started, time.time()))
            stored.append(job["stored_bytes"])
            self._original.wait_for_commits(self._ledger)
        require(stored[1] < BALLAST_BYTES < stored[0], f"the second backup is not incremental: {stored} bytes")
        # Restoring the second backup will show that it does not need the first.
        self.east.job("delete", self._backups.pop(0).id, "--yes")
        self.east.wait_until_healthy()
        return f"two backups under load stored {stored[0] // MIB} and {stored[1] // MIB} MiB; the first is deleted"

    def planted_bugs(self) -> str:
        """Tests a failover on clones while replication goes on, and shows that the checks fail on wrong data."""
        early_at = self._clone_standby("-early", after=time.time())
        self._original.sql("checkpoint")
        self._original.wait_for_commits(self._ledger)
        late_at = self._clone_standby("-late", after=time.time())
        self.west.pflex("volume", "clone", "db-wal-early", "db-wal-stale")

        early = self._database("early", self.west, ("db-data-early", "db-wal-early"))
        newest = early.recover()
        self._ledger.require_point(newest, early_at, late_at, "the recovery point of the clones")
        stale = caught("an old point", lambda: self._ledger.require_point(newest, late_at, math.inf, "the point"))
        early.sql("update pgbench_accounts set abalance = abalance + 1 where aid = 7")
        unbalanced = caught("half of a transaction", early.require_equal_sums)
        early.close()

        mixed = self._database("mixed", self.west, ("db-data-late", "db-wal-stale"))
        torn = caught("data and WAL of different points", mixed.recover)
        mixed.kill()
        self.west.drop_devices()
        return "\n".join(["clones of the standby are consistent", stale, unbalanced, torn])

    def failover(self) -> str:
        self._original.wait_for_commits(self._ledger)
        self._disaster_at = time.time()
        self.east.kill()
        self._original.kill()
        self.east.drop_devices()

        asked = time.time()
        reply = self.west.query("replication", "failover", GROUP, "--yes")
        answered = time.time()
        age, point = reply["age_ms"] / 1000, parse_time(reply["recovery_point_at"])
        agrees = asked - TIME_RESOLUTION <= point + age <= answered + TIME_RESOLUTION
        require(agrees, f"the age and the time of the recovery point disagree: {reply}")

        newest = self._promoted.recover()
        self._ledger.require_point(newest, self._disaster_at - OBJECTIVE_SECONDS, math.inf, "the objective's limit")
        # The data may be newer than reported by the duration of the snapshot barrier, but never older.
        earliest = max(point, asked - age)
        self._ledger.require_point(newest, earliest, point + OBJECTIVE_SECONDS, "the reported recovery point")
        self._new_ledger = self._ledger.up_to(newest)
        self._promoted.start_load(self._new_ledger)
        lost = self._ledger.lost_seconds(newest, self._disaster_at)
        return (
            f"east is killed; west is consistent, with {newest} of {len(self._ledger.acknowledged)} commits\n"
            f"the last {lost:.1f} s are lost; reported: a point {self._disaster_at - earliest:.1f} s before the kill"
        )

    def restore(self) -> str:
        backup, location = self._backups[0], self.world.s3.location("east")
        image = self.world.work / "restored.img"
        to_file = ("backup", "restore", backup.id, "--file", image, "--volume", VOLUMES[0], "--url", *location)
        run(*self.spare.command, *to_file)

        self.spare.create()
        self.spare.pflex("backup", "target", "add", "bucket", *location)
        listed = [row["id"] for row in self.spare.query("backup", "list")]
        require(listed == [backup.id], f"the new cluster lists the backups {listed}, and not only {backup.id}")
        self.spare.job("verify", backup.id)
        self.spare.job("restore", backup.id)
        uri = self.spare.export(VOLUMES[0])
        run(*self.spare.host.prefix, "qemu-img", "compare", "-f", "raw", "-F", "raw", image, uri)
        image.unlink()

        restored = self._database("restored", self.spare, VOLUMES)
        newest = restored.recover()
        self._ledger.require_point(newest, backup.started, backup.ended, "the backup")
        restored.close()
        self.spare.kill()
        return f"a new cluster has all {newest} commits up to the backup; a file restored without a cluster is the same"

    def split_brain(self) -> str:
        self.east.start()
        written = []
        for site in (self.east, self.west):
            site.wait_for_replication(GROUP, role="primary", state="split-brain")
            written.append(f"{site.name} {diverged_bytes(site) / MIB:.1f} MiB")
            status, output, _ = attempt(*site.command, "status", "--check", "-ojson")
            objects = [reason["object"] for reason in json.loads(output)["reasons"]]
            require(status != 0 and f"replication {GROUP}" in objects, f"the status of {site.name} hides it: {objects}")
        self._promoted.wait_for_commits(self._new_ledger)
        return f"east is back; both sides report a split brain; written since the common point: {', '.join(written)}"

    def demote(self) -> str:
        for volume in VOLUMES:
            self.east.unmap(volume)
        status, _, _ = attempt(*self.east.command, "replication", "demote", GROUP, "--yes")
        require(status != 0, "east was demoted without --discard-changes, although it has writes that west lacks")
        before = self.world.link.sent_bytes(self.west.host)
        reply = self.east.query("replication", "demote", GROUP, "--discard-changes", "--yes")
        self.west.wait_for_replication(GROUP, role="primary", state="replicating")
        self.east.wait_for_replication(GROUP, role="standby", state="replicating")
        sent = self.world.link.sent_bytes(self.west.host) - before
        require(sent < BALLAST_BYTES, f"west sent {sent // MIB} MiB, which is more than the differences")

        for snapshot in reply["safety_snapshots"]:
            self.east.pflex("volume", "clone", snapshot, f"{snapshot.partition('@')[0]}-safety")
        safety = self._database("safety", self.east, ("db-data-safety", "db-wal-safety"))
        self._ledger.require_point(safety.recover(), math.inf, math.inf, "the disaster")
        safety.close()
        return f"east is the standby after {sent // MIB} MiB on the link; its safety snapshots have all of its commits"

    def failback(self) -> str:
        self._promoted.wait_for_commits(self._new_ledger)
        self._promoted.close()
        self.west.pflex("replication", "switchover", GROUP, "--wait")
        self.east.wait_for_replication(GROUP, role="primary")
        returned = self._database("returned", self.east, VOLUMES)
        newest, expected = returned.recover(), len(self._new_ledger.acknowledged)
        require_data(newest == expected, f"east has {newest} commits after the switchover, and west had {expected}")
        returned.start_load(self._new_ledger)
        self._wait_for_point(after=time.time())
        for site in (self.east, self.west):
            site.wait_until_healthy()
        returned.close()
        return f"east is the primary again with all {newest} commits, and replicates to west; both are healthy"

    def _database(self, name: str, site: Site, volumes: tuple[str, str]) -> Database:
        self._databases.append(Database(name, site, volumes, self._mount_root, self.world.logs))
        return self._databases[-1]

    def _wait_for_point(self, after: float) -> None:
        def arrived() -> bool:
            return parse_time(self.west.query("replication", "show", GROUP)["recovery_point_at"]) > after

        wait_for("a new recovery point on west", arrived, 0.5)

    def _clone_standby(self, suffix: str, after: float) -> float:
        """Clones a recovery point that is newer than `after`, and returns that time."""
        self._wait_for_point(after)
        self.west.pflex("replication", "test", GROUP, f"--suffix={suffix}")
        return after


def caught(bug: str, check: Callable[[], object]) -> str:
    try:
        check()
    except WrongData as error:
        return f"caught {bug}: {error}"
    raise Failure(f"the checks missed a planted bug: {bug}")


def diverged_bytes(site: Site) -> int:
    """Waits until a site shows writes on both sides, and returns the size of its own."""

    def written(side: str) -> int:
        return (site.query("replication", "show", GROUP).get("divergence") or {}).get(f"{side}_bytes") or 0

    wait_for(f"{site.name} to show the writes of both sides", lambda: written("local") and written("peer"), 0.5)
    return written("local")


def parse_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
