"""One site: a cluster with one client, and an attach service, on a host of their own."""

import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any

from lab.cli import JOB_SECONDS
from lab.cluster import Cluster
from lab.devices import Device, remove_loop_devices
from lab.network import Host
from lab.process import Daemon, accepts_connections, attempt, best_effort, require, run, wait_for

CLIENT = "sdc1"


class Site(Cluster):
    def __init__(
        self, host: Host, binary: Path, work: Path, logs: Path, servers: int = 3, *, previous: Path | None = None
    ) -> None:
        self.name = host.name
        self.host = host
        self._work = work / self.name
        self._attach_root = self._work / "attach"
        prefix = (*host.prefix, "env", f"PFLEX_ATTACH_ROOT={self._attach_root}")
        label = f"{self.name}-"
        super().__init__(self._work, logs, binary, previous=previous, sdss=servers, prefix=prefix, label=label)
        self._attachd = Daemon(f"{self.name}-attachd", logs, *self._program, "attachd")
        self._devices: dict[str, Device] = {}
        self._mounts: dict[str, Path] = {}
        self._earlier_disks = set(os.listdir("/sys/block"))
        self._used_disks: set[str] = set()

    def create(self, device_size: str = "16GiB", *options: str) -> None:
        self._initialize(1, "--device-size", device_size, *options)
        # A peer reaches a worker at the host of its control address.
        config = self._directory / CLIENT / "config.toml"
        config.write_text(config.read_text().replace('control = "127.0.0.1:', f'control = "{self.host.address}:'))
        self.start()

    def erase_server(self, server: str) -> None:
        """Deletes the device and all other files of a server that is not running."""
        shutil.rmtree(self._directory / server)

    def status(self) -> str:
        """Returns the output of `pflex status`, healthy or not."""
        return attempt(*self.command, "status")[1]

    def check(self) -> None:
        super().check()
        self._attachd.check()

    def job(self, *arguments: object) -> Any:
        """Runs `pflex backup ARGUMENTS` until its job has succeeded, and returns the job."""
        job = json.loads(run(*self.command, "backup", *arguments, "--wait", "-ojson", timeout=JOB_SECONDS))
        require(job["state"] == "succeeded", f"`backup {arguments[0]} --wait` has status 0, but its job is {job}")
        return job

    def replicate(self, name: str, objective_seconds: int, *volumes: str) -> None:
        """Creates a replication, and waits until its lag is within the objective."""
        create = ("replication", "create", name, *volumes, "--rpo", f"{objective_seconds}s", "--wait")
        run(*self.command, *create, timeout=JOB_SECONDS)
        self.wait_for_replication(name, role="primary", state="replicating")

    def wait_for_replication(self, name: str, **expected: str) -> Any:
        """Returns the replication once it has these fields."""
        shown: dict[str, Any] = {}

        def reached() -> bool:
            self.check()
            rows = [row for row in self.query("replication", "list") if row["name"] == name]
            shown.update(self.query("replication", "show", name) if rows else {})
            return expected.items() <= shown.items()

        wait_for(f"replication {name} on {self.name} to have {expected}", reached, 0.5)
        return shown

    def pair(self, other: "Site") -> None:
        token = self._work / "token"
        token.touch(0o600)
        token.write_text(other.pflex("peer", "invite", self.name, "-oname"))
        self.pflex("peer", "add", other.name, "--token-file", token, "--wait")

    def export(self, volume: str, *options: str) -> str:
        """Maps a volume, and returns its NBD URI, which is valid on this site's host."""
        self.pflex("volume", "map", volume, CLIENT, "--wait", *options)
        uri = f"nbd://127.0.0.1:8005/{volume}"
        wait_for(f"the export {volume}", lambda: attempt(*self.host.prefix, "nbdinfo", "--size", uri)[0] == 0)
        return uri

    def unmap(self, volume: str) -> None:
        """Does nothing if the volume is not mapped."""
        if any(row["name"] == volume and row["mapped_to"] for row in self.query("volume", "list")):
            self.pflex("volume", "unmap", volume, CLIENT, "--yes")

    def attach(self, volume: str) -> Device:
        """Returns the volume's device if it is attached already."""
        if volume in self._devices:
            return self._devices[volume]
        self._attachd.start()
        wait_for("attachd to listen", lambda: accepts_connections(self._attach_root / "run" / "service.sock"))
        path = self.pflex("volume", "attach", volume, "--client-dir", self._directory / CLIENT / "data")
        device = self._devices[volume] = Device(volume, Path(path))
        self._used_disks.add(device.disk.name)
        return device

    def mount(self, device: Device, directory: Path, *options: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        run("mount", *options, device.path, directory)
        self._mounts[device.volume] = directory

    def unmount(self, volume: str) -> None:
        """Retries, because a process that another thread is starting has the lab's open files for a moment."""
        wait_for(f"{self._mounts[volume]} to be unmounted", lambda: attempt("umount", self._mounts[volume])[0] == 0)
        del self._mounts[volume]

    def detach(self, volume: str) -> None:
        """Unmounts the volume, and checks its file system first."""
        self.unmount(volume)
        run("e2fsck", "-fn", self._devices[volume].path)
        self.pflex("volume", "detach", volume)
        del self._devices[volume]

    def drop_devices(self) -> None:
        """Removes all devices without writing to them, even if the cluster is dead."""
        for volume in self._devices:
            # The device goes away even if the command then cannot reach the MDMs.
            best_effort(attempt, *self.command, "volume", "detach", volume, "--force", "--timeout=5s")
        while self._mounts:
            best_effort(attempt, "umount", "--lazy", "--no-canonicalize", self._mounts.popitem()[1])
        self._devices.clear()

    def close(self) -> None:
        self.drop_devices()
        best_effort(self._attachd.stop, signal.SIGTERM)
        super().close()
        remove_loop_devices(self._used_disks - self._earlier_disks)

    def _is_serving(self) -> bool:
        return super()._is_serving() and accepts_connections(self._directory / CLIENT / "data" / "attach.sock")
