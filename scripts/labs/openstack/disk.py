"""A Cinder volume, and the content that it must have."""

import copy
import os
from pathlib import Path
from typing import Any, Self

from lab.load import FILE_BLOCKS, StampedFile, verify_samples, write_samples
from lab.process import require, run

GIB = 1 << 30
LINKS = Path("/run/disks")


class Disk:
    """Its first blocks are a `StampedFile`, and samples cover the rest."""

    def __init__(self, volume: Any, name: str) -> None:
        self.volume = volume
        # Leads to the device while it is attached. Every block has the link's name, so copies keep that.
        self.link = LINKS / volume.id / name
        self.link.parent.mkdir(parents=True)
        self.connection: dict[str, Any] = {}
        self.file: StampedFile | None = None
        self._sampled_sizes: list[int] = []

    def copy_as(self, volume: Any) -> Self:
        """Returns the disk for a snapshot or a copy of the current content."""
        disk = type(self)(volume, self.link.name)
        disk.expect_content_of(self)
        return disk

    def expect_content_of(self, other: Self) -> None:
        self.file, self._sampled_sizes = copy.deepcopy(other.file), list(other._sampled_sizes)
        self.file.path = self.link

    def fill(self) -> None:
        self.file = self.file or StampedFile(self.link)
        write_samples(self.link, self.volume.size * GIB)
        self._sampled_sizes.append(self.volume.size * GIB)

    def overwrite(self, first: int) -> None:
        self.file.write(first, FILE_BLOCKS // 2, os.O_DIRECT)

    def verify(self) -> None:
        self.verify_size()
        self.file.verify()
        for size in self._sampled_sizes:
            verify_samples(self.link, size)

    def verify_size(self) -> None:
        size = int(run("blockdev", "--getsize64", self.link))
        require(size == self.volume.size * GIB, f"{self.link.resolve()} has {size} bytes, not {self.volume.size} GiB")
