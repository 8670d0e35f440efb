#!/usr/bin/env -S python3 -B
"""Two mounted ext4 go through a restart of each server in turn. Each replica is then read alone. Needs root.

With PREVIOUS=BINARY the cluster begins on that release, and each release resyncs the other during the upgrade.
"""

import argparse
import contextlib
import filecmp
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from lab.network import Host
from lab.process import Background, attempt, require, run, wait_for
from lab.runner import Lab, parse_arguments, run_steps, temporary_lab, temporary_mount_root
from lab.sites import Site

SERVERS = ("sds1", "sds2")
BLOCK = 4096
MIB = 1 << 20


class FileSystem:
    """An ext4 whose files have an extent for each block, so that their extent trees need blocks of their own."""

    def __init__(self, site: Site, volume: str, mount_root: Path, work: Path) -> None:
        self.volume = volume
        self._site = site
        self._mount = mount_root / volume
        self._reference = work / f"{volume}.reference"
        self._reference.mkdir()
        site.pflex("volume", "create", volume, "--size", "128MiB")
        self._device = site.attach(volume)
        run("mkfs.ext4", "-q", "-b", BLOCK, "-O", "metadata_csum", self._device.path)
        site.mount(self._device, self._mount)

    def append(self, name: str, extents: int) -> None:
        with (self._mount / name).open("ab") as file, (self._reference / name).open("ab") as reference:
            for _ in range(extents):
                data = os.urandom(BLOCK)
                for each in (file, reference):
                    each.truncate(each.seek(0, os.SEEK_END) + BLOCK)
                    each.write(data)
                    each.flush()
            os.fsync(file.fileno())

    def grow(self) -> None:
        """Unmounts first, because resizing online needs a capability that root may lack in a container."""
        run("umount", self._mount)
        size = self._device.size() + 16 * MIB
        self._site.pflex("volume", "resize", self.volume, "--size", f"{size // MIB}MiB")
        wait_for(f"the device of {self.volume} to grow", lambda: self._device.size() == size)
        run("resize2fs", "-f", self._device.path)
        self._site.mount(self._device, self._mount)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Freezing also writes the journal's blocks to their places."""
        run("fsfreeze", "--freeze", self._mount)
        try:
            yield
        finally:
            run("fsfreeze", "--unfreeze", self._mount)

    def check(self, image: Path) -> None:
        run("e2fsck", "-fn", image)
        for reference in self._reference.iterdir():
            copy = image.with_suffix(".file")
            copy.unlink(missing_ok=True)
            run("debugfs", "-R", f"dump /{reference.name} {copy}", image)
            require(copy.read_bytes() == reference.read_bytes(), f"{reference.name} in {image.name} is not as written")


class Story:
    def __init__(self, lab: Lab, previous: Path | None, mount_root: Path) -> None:
        self._lab = lab
        self._previous = previous
        self._mount_root = mount_root
        self._site = Site(Host("restarts", 1), lab.binary, lab.work, lab.logs, servers=2, previous=previous)
        lab.clusters.append(self._site)
        self._file_systems: list[FileSystem] = []
        self._releases = dict.fromkeys(SERVERS, previous or lab.binary)

    def steps(self) -> list[Callable[[], str]]:
        if self._previous:
            return [self.start, self.restart_first, self.old_joiner, self.restart_second, self.upgrade_the_rest]
        return [self.start, self.restart_first, self.restart_second]

    def start(self) -> str:
        self._site.create("2GiB")
        for volume in ("plain", "layered"):
            self._file_systems.append(FileSystem(self._site, volume, self._mount_root, self._lab.work))
        for snapshot in ("first", "second"):
            for file_system in self._file_systems:
                file_system.append("cold", 20)
                file_system.append("busy", 200)
                with file_system.frozen():
                    if file_system.volume == "layered":
                        self._site.pflex("snapshot", "create", f"layered@{snapshot}")
        return f"{run(self._releases['sds1'], '--version')}; one volume has two snapshots"

    def restart_first(self) -> str:
        return self._restart("sds1", self._lab.binary)

    def old_joiner(self) -> str:
        assert self._previous
        return self._restart("sds2", self._previous)

    def restart_second(self) -> str:
        return self._restart("sds2", self._lab.binary)

    def upgrade_the_rest(self) -> str:
        for name in self._site.names():
            if name not in SERVERS:
                self._site.upgrade(name)
        self._site.wait_until_healthy()
        return self._restart("sds1", self._lab.binary)

    def _restart(self, server: str, binary: Path) -> str:
        """`cold` is written only during the absence, so that no later write can repair it."""
        self._site.stop(server)
        self._releases[server] = binary
        for file_system in self._file_systems:
            file_system.append("cold", 60)
            file_system.grow()
        in_sync = threading.Event()
        writer = Background("the writer", lambda: self._write_until(in_sync))
        try:
            self._start(server)
        finally:
            in_sync.set()
        writer.result()
        self._check_each_replica()
        return f"{server} returned as {run(binary, '--version')}; each replica has the same bytes and a clean ext4"

    def _write_until(self, done: threading.Event) -> None:
        while not done.wait(0.05):
            for file_system in self._file_systems:
                file_system.append("busy", 2)

    def _start(self, server: str) -> None:
        if self._previous:
            self._site.install(self._releases[server])
        self._site.start()

    def _check_each_replica(self) -> None:
        with contextlib.ExitStack() as stack:
            for file_system in self._file_systems:
                stack.enter_context(file_system.frozen())
            for server, other in (SERVERS, SERVERS[::-1]):
                self._site.stop(other)
                wait_for(f"{other} to be down", lambda: attempt(*self._site.command, "cluster", "upgrade-check")[0])
                for file_system in self._file_systems:
                    uri = f"nbd://127.0.0.1:8005/{file_system.volume}"
                    run(*self._site.host.prefix, "nbdcopy", uri, self._image(file_system, server))
                self._start(other)
        for file_system in self._file_systems:
            first, second = (self._image(file_system, server) for server in SERVERS)
            require(filecmp.cmp(first, second, shallow=False), f"the replicas of {file_system.volume} differ")
            file_system.check(first)

    def _image(self, file_system: FileSystem, server: str) -> Path:
        return self._lab.work / f"{file_system.volume}-{server}.img"


def main() -> None:
    arguments = parse_arguments(argparse.ArgumentParser(description=__doc__))
    previous = Path(os.environ["PREVIOUS"]).resolve() if os.environ.get("PREVIOUS") else None
    with (
        temporary_mount_root() as mount_root,
        temporary_lab("restarts", lambda work: Lab(work, arguments.pflex.resolve())) as lab,
    ):
        run_steps(lab, Story(lab, previous, mount_root).steps())


if __name__ == "__main__":
    main()
