"""Two servers that each have a replica of everything, and a third that is drained. Each has a disk of its own."""

import contextlib
import tomllib
from collections.abc import Iterator
from pathlib import Path

from lab.network import Host
from lab.process import best_effort, run, wait_for
from lab.runner import Lab
from lab.sites import Site
from witnesses.disk import Disk

SERVERS = ("sds1", "sds2", "sds3")
DEVICE_SIZE = "1GiB"


class Testbed(Site):
    def __init__(self, lab: Lab, previous: Path | None) -> None:
        super().__init__(Host("witnesses", 1), lab.binary, lab.work, lab.logs, len(SERVERS), previous=previous)
        *self.holders, self.drained = SERVERS
        self.releases = dict.fromkeys(SERVERS, previous or lab.binary)
        self._newest_install = previous or lab.binary
        self._disks = {server: Disk(self._directory / server) for server in SERVERS}

    def set_up(self) -> None:
        self.create(DEVICE_SIZE)
        # A scrub could repair what the lab looks for. Only the lab may take servers away, and they return at once.
        settings = ("scrub.interval_s=0", "liveness.silence_ms=60000", "liveness.device_stall_ms=120000")
        self.pflex("settings", "set", *settings, "readmission.most_ms=0", "lead.return_ms=0")
        self.pflex("sds", "drain", self.drained, "--wait")
        self.wait_for_replicas(*self.holders)
        # The witnesses attach their volumes at the same time, and only one may start the service.
        self._attachd.start()

    def wait_for_replicas(self, *servers: str) -> None:
        def has_them() -> bool:
            self.check()
            return all(replicas == set(servers) for replicas in self.replicas())

        wait_for(f"exactly {' and '.join(servers)} to be in sync", has_them, 0.2)

    def replicas(self) -> list[set[str]]:
        """Returns the servers that are in sync, for each PG."""
        return [{device.partition("/")[0] for device in pg["in_sync"]} for pg in self.query("pg", "list")]

    def other_holder(self, server: str) -> str:
        return next(holder for holder in self.holders if holder != server)

    def take_away(self, server: str) -> None:
        self.stop(server)
        self.wait_for_replicas(self.other_holder(server))

    def bring_back(self, server: str) -> None:
        """Does not wait for the resync."""
        if self.releases[server] != self._newest_install:
            self.install(self.releases[server])
        self.restart(server)
        # The next server may need another binary under the same name.
        wait_for(f"{server} to start", lambda: self._daemons[server].runs_binary(self._installed))

    def install(self, binary: Path) -> None:
        super().install(binary)
        self._newest_install = binary

    @contextlib.contextmanager
    def alone(self, server: str) -> Iterator[None]:
        """Stops the other servers, so that no feature of pflex chooses the replica that is read."""
        self.stop(self.drained)
        self.take_away(self.other_holder(server))
        yield
        self.bring_back(self.drained)
        self.bring_back(self.other_holder(server))
        self.wait_for_replicas(*self.holders)

    @contextlib.contextmanager
    def slow_resyncs(self) -> Iterator[None]:
        self.pflex("rebuild", "policy", "limit", "--rate=1MiB", "--concurrency=1")
        yield
        self.pflex("rebuild", "policy", "favor-app-io", "--rate=32MiB", "--concurrency=1")

    def cut_power(self, *servers: str) -> list[set[str]]:
        """Returns the replicas as they were at the cut: the MDMs do not take a paused server for dead so soon."""
        for server in servers:
            self._daemons[server].pause()
        for server in servers:
            self._disks[server].power_off()
        replicas = self.replicas()
        self.kill(*servers)
        for server in servers:
            self._disks[server].power_on()
        return replicas

    def resynced_bytes(self, *sources: str) -> float:
        """Returns what these servers have sent to resyncing replicas since they started."""
        configs = (tomllib.loads((self._directory / source / "config.toml").read_text()) for source in sources)
        urls = (f"http://{config['management']}/metrics" for config in configs)
        lines = run(*self.host.prefix, "curl", "--silent", "--noproxy", "*", *urls).splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("pflex_sds_resync_sent_bytes_total"))

    def device_file(self, server: str) -> Path:
        return self._directory / server / "device0"

    def close(self) -> None:
        super().close()
        for disk in self._disks.values():
            best_effort(disk.close)

    def _initialize(self, sdcs: int, *options: object) -> None:
        super()._initialize(sdcs, *options)
        for disk in self._disks.values():
            disk.create()
