"""A server's directory on an ext4 of its own, which can lose its power."""

import fcntl
import os
import struct
from pathlib import Path

from lab.process import require, run, wait_for

EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_JOURNAL_COMMIT = struct.pack("I", 2)
# A power cut keeps whatever has reached the loop device, so barriers would only slow the host's disk. Without
# `noauto_da_alloc`, ext4 syncs a file that a program renames without syncing it.
MOUNT_OPTIONS = "loop,barrier=0,noauto_da_alloc"


class Disk:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._image = directory.with_suffix(".img")
        self._canary = directory / "canary"

    def create(self) -> None:
        """Keeps the files of the directory."""
        run("mkfs.ext4", "-q", "-b4096", "-Elazy_journal_init=1", "-d", self.directory, self._image, "2G")
        run("rm", "--recursive", self.directory)
        self._mount()

    def power_off(self) -> None:
        """Discards all that is only in memory. Nothing works until `power_on`."""
        with self._canary.open("wb", buffering=0) as canary:
            is_own = os.fstat(canary.fileno()).st_dev != self.directory.parent.stat().st_dev
            require(is_own, f"{self.directory} is not mounted")
            canary.write(b"not synced")
            fcntl.ioctl(canary, EXT4_IOC_SHUTDOWN, WITHOUT_JOURNAL_COMMIT)

    def power_on(self) -> None:
        self.close()
        wait_for(f"the loop device of {self._image} to go", lambda: not run("losetup", "--associated", self._image))
        self._mount()
        require(not self._canary.exists() or not self._canary.read_bytes(), "the power cut has kept the page cache")

    def close(self) -> None:
        """Removing the mount point also detaches the copies of the mount in other namespaces."""
        if str(self.directory) in Path("/proc/mounts").read_text().split():
            run("umount", "--lazy", self.directory)
            self.directory.rmdir()

    def _mount(self) -> None:
        self.directory.mkdir()
        run("mount", "-text4", "-o", MOUNT_OPTIONS, self._image, self.directory)
