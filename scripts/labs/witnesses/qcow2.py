"""A qcow2 image on a volume as a witness. Its record is a raw file."""

import random
from collections.abc import Sequence
from pathlib import Path

from lab.process import require, run
from lab.sites import Site
from witnesses.content import BLOCK, MIB, ZEROS, block, blocks
from witnesses.images import Images
from witnesses.witness import Check, Witness

# The parts of the virtual disk, in blocks.
HOT = range(0, 512)
SETTLED = range(512, 2560)
SIEVE = range(2560, 2560 + 48 * MIB // BLOCK)
COLD_BLOCKS = 128
# Of so many blocks, `perforate` keeps a quarter.
MESH = 32
# A row of reference counts of 1, from the low byte of the first.
REFERENCE_COUNTS = b"\1\0" * 16


class Qcow2(Witness):
    name = "qcow2"
    volumes = (name,)

    def __init__(self, site: Site, work: Path) -> None:
        self._site = site
        self._record = work / "qcow2.record"
        self._buffers = work / "qcow2-buffers"
        self._hot = list(HOT)
        self._unchanged = random.sample(SETTLED, len(SETTLED))

    def create(self) -> None:
        """Small clusters need many tables."""
        self._buffers.mkdir()
        self._site.pflex("volume", "create", self.name, "--size", "80MiB")
        self._device = self._site.attach(self.name).path
        run("qemu-img", "create", "-fqcow2", f"-ocluster_size={BLOCK}", self._device, SIEVE.stop * BLOCK)
        run("truncate", "--size", SIEVE.stop * BLOCK, self._record)
        self._write([(SETTLED.start, blocks(len(SETTLED) // 2))])

    def open(self) -> None:
        """Each write opens the image itself."""

    def close(self) -> None:
        pass

    def write_hot(self) -> None:
        zeroed, *written = random.sample(self._hot, 32)
        self._write([(zeroed, ZEROS), *((number, block()) for number in written)])

    def write_cold(self) -> None:
        self._write([(self._unchanged.pop(), block()) for _ in range(COLD_BLOCKS)])

    def perforate(self) -> None:
        """Writes much and discards most of it, as a guest that deletes files. The rest becomes hot data."""
        kept = MESH // 4
        self._write([(SIEVE.start, blocks(len(SIEVE)))])
        self._write([(number + kept, ZEROS * (MESH - kept)) for number in SIEVE[::MESH]])
        self._hot += [number for number in SIEVE if (number - SIEVE.start) % MESH < kept]

    def checks(self) -> list[Check]:
        def check(images: Images) -> None:
            run("qemu-img", "check", "-fqcow2", images.path(self.name))

        def compare(images: Images) -> None:
            run("qemu-img", "compare", "-fqcow2", "-Fraw", images.path(self.name), self._record)

        return [Check("qemu-img check", check, REFERENCE_COUNTS), Check("record", compare)]

    def _write(self, pieces: Sequence[tuple[int, bytes]]) -> None:
        """Writes each piece at its block number. Zeros are discarded instead."""
        commands = []
        with self._record.open("r+b") as record:
            for index, (number, data) in enumerate(pieces):
                record.seek(number * BLOCK)
                record.write(data)
                verb = "discard"
                if any(data):
                    (self._buffers / str(index)).write_bytes(data)
                    verb = f"write -s {self._buffers / str(index)}"
                commands.append(f"--cmd={verb} -q {number * BLOCK} {len(data)}")
        output = run("qemu-io", "-fqcow2", "--cache=none", "--discard=unmap", *commands, "--cmd=flush", self._device)
        require(not output, f"qemu-io: {output[:400]}")
