"""Finds the loop devices of a node. They belong to the whole machine, so they outlive the node's namespaces."""

import fcntl
import os
import re
import struct
from contextlib import suppress
from pathlib import Path

LOOP_CLR_FD, LOOP_GET_STATUS64 = 0x4C01, 0x4C05
UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def backing_files() -> dict[int, str]:
    found = {}
    for file in Path("/sys/block").glob("loop*/loop/backing_file"):
        with suppress(OSError):
            found[int(file.parts[3].removeprefix("loop"))] = file.read_text().strip()
    return found


def attachment_ids(node: Path, pids: list[int]) -> set[str]:
    """Returns the ids in the attach service's records, and in the names of its holder processes' journals."""
    texts = []
    for record in node.glob("lib/pflex-csi/*/attach/state/*.json"):
        with suppress(OSError):
            texts.append(record.read_text())
    for pid in pids:
        with suppress(OSError):
            texts.append(os.readlink(f"/proc/{pid}/fd/1"))
    return set(UUID.findall(" ".join(texts)))


def owned(node: Path | None, attachments: set[str]) -> dict[int, str]:
    """Returns the backing files of a node's disks, of these attachments, and of the kubelet's devices over either."""
    files = backing_files()
    own = {
        number: file
        for number, file in files.items()
        if (node and file.startswith(f"{node}/"))
        or file.removeprefix("/pflex-").removesuffix(" (deleted)") in attachments
    }
    devices = {os.makedev(7, number) for number in own}
    # An ioctl on another program's fuse device could block.
    others = {number: file for number, file in files.items() if number not in own and not file.startswith("/pflex-")}
    return own | {number: file for number, file in others.items() if backing_device(number) in devices}


def remaining(devices: dict[int, str]) -> bool:
    return bool(devices.items() & backing_files().items())


def backing_device(number: int) -> int | None:
    with suppress(OSError), open(f"/dev/loop{number}", "rb", buffering=0) as device:
        return int(struct.unpack_from("QQQ", fcntl.ioctl(device, LOOP_GET_STATUS64, bytes(232)))[2])
    return None


def detach(node: Path, attachments: set[str]) -> bool:
    """Returns whether all devices of the node are gone. One that is in use goes when its last user closes it."""
    for number in owned(node, attachments):
        # An open device cannot be given to another program between the check and the ioctl.
        with suppress(OSError), open(f"/dev/loop{number}", "rb", buffering=0) as device:
            if number in owned(node, attachments):
                fcntl.ioctl(device, LOOP_CLR_FD)
    return not owned(node, attachments)
