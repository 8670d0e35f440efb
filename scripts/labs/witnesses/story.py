"""The steps. In each, the witnesses write through a fault, and are then judged on each replica alone."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from lab.process import Background, require, run, wait_for
from lab.runner import Lab
from witnesses.content import MIB
from witnesses.file_systems import Btrfs, Ext4, LayeredExt4, Xfs
from witnesses.filler import Filler
from witnesses.judge import Judge
from witnesses.load import Load, for_each
from witnesses.places import Places
from witnesses.postgresql import Postgresql
from witnesses.qcow2 import Qcow2
from witnesses.sqlite import Sqlite
from witnesses.testbed import Testbed

# A resync is under way once it has sent this much.
UNDER_WAY_BYTES = MIB
# With this much free, a server does not compact yet.
AMPLE_BYTES = 200 * MIB
# Most of this is the holes of `Qcow2.perforate`. It must still hold the cold data and a new segment of the WAL.
SCARCE_BYTES = 48 * MIB


class Story:
    def __init__(self, lab: Lab, previous: Path | None, mount_root: Path) -> None:
        self._binary = lab.binary
        self._previous = previous
        self._testbed = Testbed(lab, previous)
        lab.clusters.append(self._testbed)
        self._qcow2 = Qcow2(self._testbed, lab.work)
        self._postgresql = Postgresql(self._testbed, mount_root, lab.logs)
        self._witnesses = (
            Ext4("ext4", self._testbed, mount_root),
            LayeredExt4("layered", self._testbed, mount_root),
            Xfs("xfs", self._testbed, mount_root),
            Btrfs("btrfs", self._testbed, mount_root),
            self._qcow2,
            self._postgresql,
            Sqlite(self._testbed, mount_root),
        )
        self._judge = Judge(self._testbed, self._witnesses, lab.work, mount_root)

    def close(self) -> None:
        self._postgresql.kill()

    def start(self) -> str:
        self._testbed.set_up()
        for_each(self._witnesses, lambda witness: witness.create())
        names = ", ".join(witness.name for witness in self._witnesses)
        return f"{run(self._previous or self._binary, '--version')}; {names}"

    def upgrade(self) -> str:
        """Each release resyncs the other."""
        assert self._previous
        first, second = self._testbed.holders
        self._be_absent(first, self._binary)
        self._be_absent(second, self._previous)
        self._be_absent(second, self._binary)
        with self._judged_load() as load:
            self._testbed.releases[self._testbed.drained] = self._binary
            self._testbed.install_upgrade()
            for name in self._testbed.names():
                if name not in self._testbed.holders:
                    self._testbed.upgrade(name)
            load.write_cold()
        return f"each release has resynced the other, and all daemons run {run(self._binary, '--version')}"

    def absence(self) -> str:
        for server in self._testbed.holders:
            self._be_absent(server, self._binary)
        return f"{' and '.join(self._testbed.holders)} were away in turn"

    def power_cut(self) -> str:
        return self._cut_power_in_resync(self._testbed.holders[0], self._testbed.holders[:1])

    def blackout(self) -> str:
        return self._cut_power_in_resync(self._testbed.holders[1], self._testbed.holders)

    def drain(self) -> str:
        testbed = self._testbed
        leaving, staying = testbed.holders
        joining = testbed.drained
        with self._judged_load() as load:
            with testbed.slow_resyncs():
                sent = testbed.resynced_bytes(leaving, staying)
                testbed.pflex("sds", "drain", joining, "--cancel")
                testbed.pflex("sds", "drain", leaving)
                self._wait_for_resync(sent, leaving, staying)
                load.write_cold()
                left = sum(leaving in replicas for replicas in testbed.replicas())
                require(left, "the drain had ended before the cold data was written")
            testbed.holders = [staying, joining]
            testbed.drained = leaving
            testbed.wait_for_replicas(*testbed.holders)
        return f"{joining} has replaced {leaving}; {left} PGs were still to move after the cold writes"

    def compaction(self) -> str:
        """Writes under a snapshot share their MiB with those of other witnesses, and its deletion leaves holes."""
        testbed = self._testbed
        snapshots = [f"{volume}@holes" for witness in self._witnesses for volume in witness.volumes]
        with self._judged_load() as load:
            for snapshot in snapshots:
                testbed.pflex("snapshot", "create", snapshot)
            load.write_cold()
            load.run(self._qcow2, self._qcow2.perforate)
            testbed.pflex("snapshot", "delete", *snapshots, "--yes")
            filler = Filler(testbed)
            filler.leave(AMPLE_BYTES)
            places = [Places(testbed.device_file(server)) for server in testbed.holders]
            filling = Background("the filler", lambda: filler.leave(SCARCE_BYTES))
            load.write_cold()
            filling.result()
            wait_for("each server to move blocks", lambda: all(each.moved_blocks() for each in places), 1)
            moved = " and ".join(str(each.moved_blocks()) for each in places)
            free = filler.free_bytes()
        filler.delete()
        return f"with {free // MIB} MiB free, the servers have moved {moved} labelled blocks"

    def self_test(self) -> str:
        older = self._judge.copy("older")
        with Load(self._witnesses) as load:
            load.write_cold()
        return f"each of {self._judge.check_the_checks(older)} checks finds a flipped bit or an old image"

    @contextlib.contextmanager
    def _judged_load(self) -> Iterator[Load]:
        with Load(self._witnesses) as load:
            yield load
        self._judge.check_each_replica()

    def _be_absent(self, server: str, returns_as: Path) -> None:
        source = self._testbed.other_holder(server)
        with self._judged_load() as load:
            sent = self._testbed.resynced_bytes(source)
            self._testbed.take_away(server)
            load.write_cold()
            self._testbed.releases[server] = returns_as
            self._testbed.bring_back(server)
            self._testbed.wait_for_replicas(*self._testbed.holders)
            self._wait_for_resync(sent, source)

    def _cut_power_in_resync(self, joiner: str, victims: list[str]) -> str:
        testbed = self._testbed
        source = testbed.other_holder(joiner)
        with self._judged_load() as load:
            testbed.take_away(joiner)
            load.write_cold()
            with testbed.slow_resyncs():
                sent = testbed.resynced_bytes(source)
                testbed.bring_back(joiner)
                self._wait_for_resync(sent, source)
                wait_for(f"{joiner} to join a PG", lambda: any(joiner in replicas for replicas in testbed.replicas()))
                joined = [joiner in replicas for replicas in testbed.cut_power(*victims)]
                require(any(joined) and not all(joined), "the power cut has missed the resync")
            for server in victims:
                testbed.bring_back(server)
            testbed.wait_for_replicas(*testbed.holders)
        return f"{' and '.join(victims)} lost the page cache when {joiner} had {sum(joined)} of {len(joined)} PGs back"

    def _wait_for_resync(self, sent: float, *sources: str) -> None:
        wait_for("a resync to send data", lambda: self._testbed.resynced_bytes(*sources) >= sent + UNDER_WAY_BYTES, 0.2)
