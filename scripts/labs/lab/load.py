"""A load that knows the exact content of every block, and direct IO for single checks.

Each block holds its file's name, its own index and the number of its last write. A file has one writer, which reads
a range past the page cache before it overwrites it. A lost, torn, misdirected or late write is therefore noticed before
the next write can hide it.
"""

import mmap
import os
import random
import struct
import threading
import time
from pathlib import Path

from lab.process import Background, Failure, require, wait_for

BLOCK = 4096
STAMP = struct.Struct("<16sQQ")
FILE_BLOCKS = 512
# Half of the writes go to these first blocks, so that a write that lands late is likely to hit a newer one.
HOT_BLOCKS = 8


def stamp(name: str, index: int, sequence: int) -> bytes:
    return STAMP.pack(name.encode(), index, sequence) * (BLOCK // STAMP.size)


def read_direct(path: Path, offset: int, length: int) -> bytes:
    with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file, mmap.mmap(-1, length) as buffer:
        return buffer[: os.preadv(file.fileno(), [buffer], offset)]


def write(path: Path, offset: int, data: bytes, flags: int = os.O_DIRECT) -> None:
    """Returns once the data is durable."""
    with open(os.open(path, os.O_WRONLY | flags), "wb", buffering=0) as file, mmap.mmap(-1, len(data)) as buffer:
        buffer[:] = data
        require(os.pwrite(file.fileno(), buffer, offset) == len(data), f"a short write to {path}")
        if not flags & os.O_DSYNC:
            os.fsync(file.fileno())


def write_samples(path: Path, size: int, count: int = 16) -> None:
    """Writes blocks that are spread evenly over a file or device."""
    for offset in range(size - BLOCK, 0, -size // count):
        write(path, offset, stamp(path.name, offset // BLOCK, 1))


def verify_samples(path: Path, size: int, count: int = 16) -> None:
    for offset in range(size - BLOCK, 0, -size // count):
        expected = stamp(path.name, offset // BLOCK, 1)
        require(read_direct(path, offset, BLOCK) == expected, f"{path} has wrong data at offset {offset}")


class StampedFile:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.sequences = [0] * FILE_BLOCKS
        self.writes = 0
        path.touch()
        self.write(0, FILE_BLOCKS, 0)

    def write(self, first: int, count: int, flags: int) -> None:
        self.writes += 1
        blocks = (stamp(self.path.name, index, self.writes) for index in range(first, first + count))
        write(self.path, first * BLOCK, b"".join(blocks), flags)
        self.sequences[first : first + count] = [self.writes] * count

    def verify(self, first: int = 0, count: int = FILE_BLOCKS) -> None:
        data = read_direct(self.path, first * BLOCK, count * BLOCK)
        require(len(data) == count * BLOCK, f"{self.path} is truncated")
        for index in range(first, first + count):
            block = data[(index - first) * BLOCK :][:BLOCK]
            expected = self.sequences[index]
            if block == stamp(self.path.name, index, expected):
                continue
            found = STAMP.unpack_from(block)[2]
            if block == stamp(self.path.name, index, found):
                raise Failure(f"block {index} of {self.path} is stale: it has write {found}, not {expected}")
            raise Failure(f"block {index} of {self.path} is corrupt: it starts with {block[: STAMP.size].hex()}")


class Writer:
    """Overwrites random ranges of one file until it is stopped."""

    def __init__(self, path: Path, flags: int, rest: float, seed: int) -> None:
        self.file = Background(f"the creation of {path}", lambda: StampedFile(path)).result()
        self.rounds = 0
        self.longest_pause = 0.0
        self.last_completion = time.monotonic()
        self._stop = threading.Event()
        choices = random.Random(f"{seed} {path.name}")
        self.thread = Background(f"the load on {path}", lambda: self._run(flags, rest, choices))

    def _run(self, flags: int, rest: float, choices: random.Random) -> None:
        while not self._stop.wait(rest):
            count = choices.choice((1, 1, 1, 2, 4, 16, 40))
            first = choices.randrange(choices.choice((HOT_BLOCKS, FILE_BLOCKS - count + 1)))
            self.file.verify(first, count)
            self._completed()
            self.file.write(first, count, flags)
            self._completed()
            if not flags & os.O_DIRECT:
                self._change_directory()
            self.rounds += 1

    def _change_directory(self) -> None:
        """Allocates and frees inodes and blocks, so that fsck has something to check."""
        staged = self.file.path.with_suffix(".new")
        staged.write_bytes(bytes(BLOCK))
        staged.rename(self.file.path.with_suffix(f".{self.rounds % 16}"))

    def _completed(self) -> None:
        now = time.monotonic()
        self.longest_pause = max(self.longest_pause, now - self.last_completion)
        self.last_completion = now

    def check(self) -> None:
        if not self.thread.running():
            self.thread.result()

    def stop(self) -> None:
        self._stop.set()


class Load:
    def __init__(self, rest: float, seed: int) -> None:
        self.rest = rest
        self.seed = seed
        self.writers: list[Writer] = []

    def add(self, directory: Path) -> None:
        for name, flags in (("buffered", 0), ("direct", os.O_DIRECT), ("dsync", os.O_DIRECT | os.O_DSYNC)):
            self.writers.append(Writer(directory / name, flags, self.rest, self.seed))

    def check(self) -> None:
        for writer in self.writers:
            writer.check()

    def seconds_until_io(self, since: float) -> float:
        """Returns how long after `since` every writer had completed a request."""
        waiting = set(self.writers)
        latest = since

        def resumed() -> bool:
            nonlocal latest
            self.check()
            for writer in [writer for writer in waiting if writer.last_completion > since]:
                latest = max(latest, writer.last_completion)
                waiting.remove(writer)
            return not waiting

        wait_for("the load to continue", resumed, 0.02)
        return latest - since

    def make_progress(self) -> None:
        """Waits until every writer has begun and completed a round of reading and writing."""
        targets = {writer: writer.rounds + 2 for writer in self.writers}

        def reached() -> bool:
            self.check()
            return all(writer.rounds >= target for writer, target in targets.items())

        wait_for("the load to make progress", reached)

    def stop(self) -> None:
        for writer in self.writers:
            writer.stop()

    def finish(self) -> None:
        self.stop()
        for writer in self.writers:
            writer.thread.result()

    def verify(self) -> None:
        for writer in self.writers:
            Background(f"the verification of {writer.file.path}", writer.file.verify).result()
