"""Runs the client's side of the test in a virtual machine, and lets it control the servers on the host."""

import os
import signal
import socketserver
import subprocess
import sys
import threading
import time
import xmlrpc.client
import xmlrpc.server
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lab import ROOT
from lab.cluster import Cluster
from lab.process import HANG_SECONDS, Failure, require

HEARTBEAT_SECONDS = 10


class ControlServer(socketserver.ThreadingMixIn, xmlrpc.server.SimpleXMLRPCServer):
    daemon_threads = True


class RemoteCluster:
    """The guest's stand-in for `Cluster`."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}"
        threading.Thread(target=self._send_heartbeats, daemon=True).start()

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(*arguments: object) -> Any:
            try:
                with xmlrpc.client.ServerProxy(self._url) as proxy:
                    return getattr(proxy, method)(*arguments)
            except xmlrpc.client.Fault as fault:
                raise Failure(fault.faultString.partition(":")[2]) from None

        return call

    def _send_heartbeats(self) -> None:
        while True:
            self.heartbeat()
            time.sleep(HEARTBEAT_SECONDS)


def run_in_guest(servers: Cluster, kernel: Path, memory: int, cpus: int, logs: Path, command: list[str]) -> bool:
    """Runs the command with `--control-port PORT` added, and returns whether it succeeded."""
    last_heartbeat = time.monotonic()

    def heartbeat() -> None:
        nonlocal last_heartbeat
        last_heartbeat = time.monotonic()

    control = ControlServer(("127.0.0.1", 0), logRequests=False, allow_none=True)
    control.register_instance(servers)
    control.register_function(heartbeat)
    threading.Thread(target=control.serve_forever, daemon=True).start()
    port = control.server_address[1]
    options = ["--cpus", cpus, "--memory", memory, "--output", logs]
    options += ["--forward", ",".join(map(str, [port, *servers.ports()]))]
    with_kernel = ROOT / "scripts" / "test" / "with-kernel.sh"
    words = [with_kernel, *options, kernel, sys.executable, "-B", *command, "--control-port", port]
    guest = subprocess.Popen([str(word) for word in words], start_new_session=True)
    try:
        while guest.poll() is None:
            # A deadlock under memory pressure can stop the guest's own time limits too.
            require(time.monotonic() - last_heartbeat < 2 * HANG_SECONDS, "the guest has stopped responding")
            time.sleep(0.5)
        return guest.returncode == 0
    finally:
        if guest.poll() is None:
            os.killpg(guest.pid, signal.SIGTERM)
            guest.wait()
