"""Copies of the volumes in files, which the checks use without pflex."""

import contextlib
import mmap
from collections.abc import Iterator
from pathlib import Path

from lab.devices import Device
from lab.process import attempt, best_effort, run
from witnesses.content import BLOCK


class Images:
    def __init__(self, name: str, work: Path, mount_root: Path) -> None:
        self.name = name
        self._work = work
        self._mount_root = mount_root
        self._devices: dict[str, Device] = {}
        self._mounts: dict[str, Path] = {}

    def path(self, volume: str) -> Path:
        return self._work / f"{self.name}-{volume}.img"

    def attach(self, volume: str) -> Device:
        self._devices[volume] = Device(volume, Path(run("losetup", "--find", "--show", self.path(volume))))
        return self._devices[volume]

    def mount(self, device: Device, directory: Path, *options: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        run("mount", *options, device.path, directory)
        self._mounts[device.volume] = directory

    def detach(self, volume: str) -> None:
        """Does nothing if the image is not attached. A device that is still in use goes with its last user."""
        if directory := self._mounts.pop(volume, None):
            best_effort(run, "umount", "--lazy", directory)
        if device := self._devices.pop(volume, None):
            run("losetup", "--detach", device.path)

    @contextlib.contextmanager
    def mounted(self, volume: str) -> Iterator[Path]:
        directory = self._mount_root / f"{self.name}-{volume}"
        try:
            self.mount(self.attach(volume), directory, "--read-only")
            yield directory
        finally:
            self.detach(volume)

    def differences(self, other: "Images", volume: str) -> list[int]:
        """Returns the numbers of the blocks that differ."""
        if attempt("cmp", self.path(volume), other.path(volume))[0] == 0:
            return []
        size = max(images.path(volume).stat().st_size for images in (self, other))
        with self.path(volume).open("rb") as one, other.path(volume).open("rb") as two:
            return [number for number in range(size // BLOCK) if one.read(BLOCK) != two.read(BLOCK)]

    def damage(self, volume: str, target: bytes) -> None:
        """Flips a bit wherever these bytes begin."""
        with self.path(volume).open("r+b") as file, mmap.mmap(file.fileno(), 0) as image:
            position = 0
            while (position := image.find(target, position)) >= 0:
                image[position] ^= 1
                position += len(target)
