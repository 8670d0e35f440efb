"""Hosts in network namespaces, and the links between them. None has a route to the machine's own network.

The namespaces have no names: they end with the last process that uses them, however the test ends.
"""

import ctypes
import json
import os
import sys
from pathlib import Path

from lab.process import Background, Daemon, require, run, wait_for

CLONE_NEWNET = 0x40000000
WAN = "wan"


class Host:
    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.address = f"10.78.{number}.1"
        self.namespace = f"/proc/{os.getpid()}/fd/{Background('creating a namespace', _new_namespace).result()}"
        self.prefix = ("nsenter", f"--net={self.namespace}", "--")
        self.ip("link set lo up")
        self.ip(f"address add {self.address}/32 dev lo")

    def ip(self, words: str) -> str:
        return run(*self.prefix, "ip", *words.split())

    def route(self, other: "Host", interface: str) -> None:
        self.ip(f"link set {interface} up")
        self.ip(f"route add {other.address}/32 dev {interface} src {self.address}")


def connect(one: Host, other: Host) -> None:
    """Joins two hosts without a delay."""
    one.ip(f"link add {other.name} type veth peer name {one.name} netns {other.namespace}")
    one.route(other, other.name)
    other.route(one, one.name)


class DelayedLink:
    """Delays each packet between two hosts, so that TCP sees the round trip. Many kernels lack netem."""

    def __init__(self, one: Host, other: Host, delay_ms: float, logs: Path) -> None:
        for host, peer in ((one, other), (other, one)):
            host.ip(f"tuntap add {WAN} mode tun vnet_hdr")
            host.ip(f"link set {WAN} txqueuelen 10000")
            host.route(peer, WAN)
        program = Path(__file__).with_name("delay_line.py")
        self.daemon = Daemon("link", logs, sys.executable, "-B", program, delay_ms, WAN, one.namespace, other.namespace)

    def start(self) -> None:
        def forwarding() -> bool:
            self.daemon.check()
            return "ready" in self.daemon.log.read_text()

        self.daemon.start()
        wait_for("the link to come up", forwarding)

    @staticmethod
    def sent_bytes(host: Host) -> int:
        return int(json.loads(host.ip(f"-json -statistics link show {WAN}"))[0]["stats64"]["tx"]["bytes"])


def _new_namespace() -> int:
    """Moves the calling thread to a new namespace, and returns a descriptor that keeps the namespace alive."""
    libc = ctypes.CDLL(None, use_errno=True)
    require(libc.unshare(CLONE_NEWNET) == 0, f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)
