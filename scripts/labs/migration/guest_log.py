"""What a guest's load has reported, and the checker that compares it with the volume."""

import re
import struct
from pathlib import Path

from lab.process import Failure, require, wait_for
from migration.cluster import Storage

BLOCK = 4096
# The load takes over ten minutes to fill this part of a volume.
CHECKED_BYTES = 64 << 20
ERRORS = ("write-failed", "read-failed", "wrong-data")


class WrongData(Failure):
    """The volume does not hold what the guest has written."""


class Boot:
    """The serial line of one boot. Every QEMU that the guest migrates to appends to the same file."""

    def __init__(self, number: int, file: Path) -> None:
        self.number = number
        self.file = file
        file.touch()

    def events(self, *names: str) -> list[int]:
        """Returns the blocks that these events were about."""
        text = self.file.read_text(errors="replace")
        require("Kernel panic" not in text, f"the guest has crashed: {text[-400:]}")
        return [int(block) for name, block in re.findall(r"load: ([a-z-]+) (\d+)\n", text) if name in names]

    def require_no_error(self) -> None:
        for error in ERRORS:
            require(not (blocks := self.events(error)), f"the guest reports {error} for the blocks {blocks[:5]}")

    def wait_for(self, event: str, count: int) -> None:
        def reached() -> bool:
            self.require_no_error()
            return len(self.events(event)) >= count

        wait_for(f"the guest to report `{event}` {count} times in {self.file.name}", reached, 0.1)

    def wait_for_writes(self) -> None:
        self.wait_for("acked", len(self.events("acked")) + 20)


class GuestLog:
    """The boots of a guest on one volume. Each continues after the last record that it finds."""

    def __init__(self, cluster: Storage, volume: str, prefix: Path) -> None:
        self.volume = volume
        self.boots: list[Boot] = []
        self._cluster = cluster
        self._prefix = prefix

    @property
    def current(self) -> Boot:
        return self.boots[-1]

    def new_boot(self) -> Boot:
        number = len(self.boots) + 1
        self.boots.append(Boot(number, Path(f"{self._prefix}-boot{number}.log")))
        return self.current

    def verify(self) -> int:
        """Reads the volume through a third client, and returns the number of acknowledged writes."""
        # The guest may still run, so its reports are read first.
        acked = [(boot.number, block) for boot in self.boots for block in boot.events("acked")]
        grown = [(boot.number, block) for boot in self.boots for block in boot.events("grew")]
        resumed = [boot.events("resumed")[0] for boot in self.boots]
        newest = self.current.events("acked")[-1]
        require(newest < CHECKED_BYTES // BLOCK, "the guest has written beyond the part that is checked")
        ranges = [(0, CHECKED_BYTES), *((block * BLOCK, BLOCK) for _, block in grown)]
        data, *ends = self._cluster.read(self.volume, ranges)

        for block in range(CHECKED_BYTES // BLOCK):
            # A block belongs to the last boot that found it blank.
            owner = max((number for number, last in enumerate(resumed, 1) if last < block), default=0)
            found = data[block * BLOCK : (block + 1) * BLOCK]
            if block <= newest or found != bytes(BLOCK):
                check_block(block, found, owner)
        for boot, block in acked:
            check_block(block, data[block * BLOCK : (block + 1) * BLOCK], boot)
        for (boot, block), found in zip(grown, ends, strict=True):
            check_block(block, found, boot)
        self.current.require_no_error()
        return len(acked) + len(grown)


def record(boot: int, block: int) -> bytes:
    first = boot << 48 | block << 16
    return struct.pack(f"<{BLOCK // 8}Q", *range(first, first + BLOCK // 8)) if boot else bytes(BLOCK)


def check_block(block: int, found: bytes, boot: int) -> None:
    if found != record(boot, block):
        writer = int.from_bytes(found[6:8], "little")
        held = f"a write of boot {writer}" if writer else "nothing"
        held = held if found == record(writer, block) else "damaged data"
        raise WrongData(f"block {block} holds {held} instead of the write of boot {boot}")
