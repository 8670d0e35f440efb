"""Forwards packets between the TUN interfaces of two network namespaces, each after a fixed delay.

usage: delay_line.py MILLISECONDS INTERFACE NAMESPACE-FILE NAMESPACE-FILE
"""

import contextlib
import ctypes
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
TUNSETOFFLOAD = 0x400454D0
IFF_TUN_NO_PI_VNET_HDR = 0x0001 | 0x1000 | 0x4000
# With segmentation offload one read carries up to 64 KiB, which is what makes Python fast enough.
TUN_F_CSUM_TSO4 = 0x01 | 0x02
MAX_PACKET_BYTES = 66_000
# Far more than TCP keeps in flight. Further packets are dropped, as by a router.
MAX_QUEUED_PACKETS = 20_000


def open_interface(namespace: str, interface: str) -> int:
    with open(namespace, "rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", interface.encode(), IFF_TUN_NO_PI_VNET_HDR))
    fcntl.ioctl(tun, TUNSETOFFLOAD, TUN_F_CSUM_TSO4)
    return tun


def forward(one: int, other: int, delay: float) -> None:
    queue: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select([one, other], [], [], timeout)[0]:
            packet = os.read(source, MAX_PACKET_BYTES)
            if len(queue) < MAX_QUEUED_PACKETS:
                queue.append((time.monotonic() + delay, other if source == one else one, packet))
        while queue and queue[0][0] <= time.monotonic():
            _, destination, packet = queue.popleft()
            with contextlib.suppress(BlockingIOError):
                os.write(destination, packet)


if __name__ == "__main__":
    milliseconds, name, *namespaces = sys.argv[1:]
    first, second = (open_interface(namespace, name) for namespace in namespaces)
    print("ready", flush=True)
    forward(first, second, float(milliseconds) / 1000)
