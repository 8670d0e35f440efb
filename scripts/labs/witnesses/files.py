"""Changes the files of a directory durably, and keeps a record of them."""

import os
from pathlib import Path

from lab.process import require
from witnesses.content import BLOCK, ZEROS, block

Record = dict[str, bytes]


class Files:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.record: Record = {}

    def write(self, name: str, pieces: dict[int, bytes]) -> None:
        """Writes each piece at its block number. Creates the file if necessary."""
        content = bytearray(self.record.get(name, b""))
        with open(os.open(self._directory / name, os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as file:
            for number, data in pieces.items():
                require(os.pwrite(file.fileno(), data, number * BLOCK) == len(data), f"a write to {name} was short")
                content += ZEROS * (number - len(content) // BLOCK)
                content[number * BLOCK : number * BLOCK + len(data)] = data
            os.fsync(file.fileno())
        self.record[name] = bytes(content)

    def append_extents(self, name: str, count: int) -> None:
        """Leaves a hole before each block, so that the file's extent tree needs blocks of its own."""
        end = len(self.record.get(name, b"")) // BLOCK
        self.write(name, {end + 2 * index + 1: block() for index in range(count)})

    def rename(self, name: str, new_name: str) -> None:
        (self._directory / name).replace(self._directory / new_name)
        self.record[new_name] = self.record.pop(name)


def require_files(directory: Path, record: Record) -> None:
    names = set(os.listdir(directory)) - {"lost+found"}
    require(names == record.keys(), f"these files are missing or unexpected: {sorted(names ^ record.keys())[:5]}")
    wrong = [name for name, content in record.items() if (directory / name).read_bytes() != content]
    require(not wrong, f"these files are not as written: {wrong[:5]}")
