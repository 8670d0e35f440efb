"""The data that the witnesses store. Most blocks share their CRC32C with others, which random bytes never do."""

import itertools
import os
import random
import struct

BLOCK = 4096
MIB = 1 << 20
ZEROS = bytes(BLOCK)
# A label is this mark and a serial number. It is just before the last four bytes of a block.
MARK = b"witness:"
LABEL = slice(BLOCK - 20, BLOCK - 4)


def _crc32c(data: bytes, state: int) -> int:
    """Neither inverts its input nor its output, so that it can continue from a state."""
    for byte in data:
        state ^= byte
        for _ in range(8):
            state = (state >> 1) ^ (0x82F63B78 if state & 1 else 0)
    return state


_serials = itertools.count()
# Python is too slow to checksum whole blocks, so these begin alike.
_STARTS = [(start, _crc32c(start, 0xFFFFFFFF)) for start in (bytes(LABEL.start), os.urandom(LABEL.start))]
_STATE_OF_ZEROS = _crc32c(bytes(BLOCK - 4), 0xFFFFFFFF)


def block() -> bytes:
    """Returns a new block: one of noise, one that ends in its own CRC32C, or one that has the CRC32C of zeros."""
    label = MARK + struct.pack("<Q", next(_serials))
    if random.random() < 0.25:
        return os.urandom(LABEL.start) + label + os.urandom(4)
    start, state = random.choice(_STARTS)
    ending = _crc32c(label, state) ^ random.choice((0xFFFFFFFF, 0xFFFFFFFF, _STATE_OF_ZEROS))
    return start + label + struct.pack("<I", ending)


def blocks(count: int) -> bytes:
    return b"".join(block() for _ in range(count))
