"""The block devices of attached volumes."""

import contextlib
import fcntl
from collections.abc import Iterable
from pathlib import Path

LOOP_CTL_REMOVE = 0x4C81


class Device:
    def __init__(self, volume: str, path: Path) -> None:
        self.volume = volume
        self.path = path
        self.node = path.resolve(strict=True)
        self.sysfs = (Path("/sys/class/block") / self.node.name).resolve()
        self.disk = self.sysfs.parent if (self.sysfs / "partition").exists() else self.sysfs
        # The kernel reuses a device's name, but never its sequence number.
        self._sequence = (self.disk / "diskseq").read_text()

    def size(self) -> int:
        return int((self.sysfs / "size").read_text()) * 512

    def exists(self) -> bool:
        try:
            return (self.disk / "diskseq").read_text() == self._sequence and int((self.disk / "size").read_text()) > 0
        except OSError:
            return False


def remove_loop_devices(names: Iterable[str]) -> None:
    """The kernel keeps a loop device that it has created on demand. It refuses to remove one that is in use."""
    for name in names:
        if name.startswith("loop"):
            with contextlib.suppress(OSError), open("/dev/loop-control", "rb") as control:
                fcntl.ioctl(control, LOOP_CTL_REMOVE, int(name.removeprefix("loop")))
