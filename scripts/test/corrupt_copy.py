#!/usr/bin/env python3
"""A fault for test-alerts.sh: changes a block on the disk of a test's storage server, and its checksum in the server's memory.

usage: corrupt_copy.py FILE PID DEVICE      FILE has the data of one chunk, whose first block is changed.
"""
import ctypes, mmap, os, struct, sys

BLOCK = 4096


def checksum(block):
    """The low half of XXH3-64, as the server has it in memory. apt depends on this library."""
    xxh3 = ctypes.CDLL("libxxhash.so.0").XXH3_64bits
    xxh3.restype = ctypes.c_uint64
    return struct.pack("=I", xxh3(block, ctypes.c_size_t(len(block))) & 0xFFFFFFFF)


def addresses(pid, memory, pattern):
    """Where the anonymous memory of a process has these bytes."""
    with open(f"/proc/{pid}/maps") as maps:
        regions = [fields[0] for fields in map(str.split, maps) if fields[1] == "rw-p" and len(fields) == 5]
    for region in regions:
        start, end = (int(address, 16) for address in region.split("-"))
        content = os.pread(memory, end - start, start)
        found = content.find(pattern)
        while found >= 0:
            yield start + found
            found = content.find(pattern, found + 1)


def main(path, pid, device):
    with open(path, "rb") as file:
        blocks = [file.read(BLOCK) for _ in range(4)]
    with open(device, "r+b") as file:
        disk = mmap.mmap(file.fileno(), 0)
    offset = disk.rfind(blocks[0])
    if offset < 0:
        sys.exit("the block is not on this disk")
    memory = os.open(f"/proc/{pid}/mem", os.O_RDWR)
    # Four checksums in a row appear nowhere by chance.
    tables = list(addresses(pid, memory, b"".join(map(checksum, blocks))))
    if not tables:
        sys.exit("the checksums of the chunk are not in the server's memory")
    changed = bytes([blocks[0][0] ^ 1]) + blocks[0][1:]
    disk[offset : offset + BLOCK] = changed
    disk.flush()
    for address in tables:
        os.pwrite(memory, checksum(changed), address)


main(*sys.argv[1:])
