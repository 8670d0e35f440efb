"""A hypervisor: its own network, files and /dev/pflex, with a client and an attach service at the package's paths."""

import contextlib
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lab import CACHE, loops
from lab.network import Host
from lab.process import Daemon, accepts_connections, require, run, stat_fields, wait_for
from migration.cluster import Storage

LIBVIRT = CACHE / "libvirt"


class Node:
    def __init__(self, number: int, cluster: Storage, binary: Path, logs: Path) -> None:
        self.name = f"host{number}"
        self.client = f"sdc{number}"
        self.host = Host(self.name, number)
        self.logs = logs
        self._cluster = cluster
        script = (Path(__file__).with_name("node.sh"), self.name, binary, LIBVIRT, logs)
        self._namespaces = Daemon(self.name, logs, *self.host.prefix, "unshare", "--mount", "--uts", *script)
        self._uts = ""
        self._daemons = [self._namespaces]

    def start(self) -> None:
        def is_ready() -> bool:
            self.check()
            return self._namespaces.process is not None and self.path("/run/ready").exists()

        require(LIBVIRT.is_dir(), f"{LIBVIRT} is missing: run `scripts/build/setup.sh migration`")
        self._namespaces.start()
        wait_for(f"{self.name} to start", is_ready)
        pid = self._namespaces.pid
        self._uts = os.readlink(f"/proc/{pid}/ns/uts")
        variables = ("PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/run")
        self.prefix = ("nsenter", f"--target={pid}", "--net", "--mount", "--uts", "env", "-i", *variables)
        contexts = self.path("/run/.config/pflex/config.toml")
        contexts.parent.mkdir(parents=True)
        contexts.write_text(f'current = "local"\n[contexts.local]\nmdm = {self._cluster.mdm_addresses()}\n')
        config = self._cluster.add_client(self.client, self.host.address)
        self.path("/etc/pflex/sdc.toml").write_text(f'data_dir = "/var/lib/pflex/sdc"\n{config}')
        self.daemon("attachd", "pflex", "attachd")
        self.sdc = self.daemon("sdc", "pflex", "sdc", "--config", "/etc/pflex/sdc.toml")
        self.wait_for_socket("/run/pflex-attach/service.sock")
        self.wait_for_socket("/var/lib/pflex/sdc/attach.sock")

    def path(self, path: str) -> Path:
        """Returns the path at which the test sees a file of the node."""
        return Path(f"/proc/{self._namespaces.pid}/root{path}")

    def run(self, *command: object) -> str:
        return run(*self.prefix, *command)

    def daemon(self, name: str, *command: object) -> Daemon:
        daemon = Daemon(f"{self.name}-{name}", self.logs, *self.prefix, *command)
        self._daemons.append(daemon)
        daemon.start()
        return daemon

    def wait_for_socket(self, path: str) -> None:
        def is_listening() -> bool:
            self.check()
            return accepts_connections(self.path(path))

        wait_for(f"{path} on {self.name}", is_listening)

    def attachments(self) -> dict[str, dict[str, Any]]:
        return {row["volume"]: row for row in json.loads(self.run("pflex", "volume", "attachments", "-ojson"))}

    def pids(self) -> list[int]:
        """Includes the processes that have left their parents, such as libvirt's QEMU."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(process / "ns" / "uts") == self._uts:
                    found.append(int(process.name))
        return found

    def check(self) -> None:
        for daemon in self._daemons:
            daemon.check()

    def close(self) -> None:
        def is_off() -> bool:
            send(pids := self.pids(), signal.SIGKILL)
            return not pids

        if not self._uts:
            self._namespaces.stop()
            return
        # While the namespace is open, no other can get its number.
        with open(f"/proc/{self._namespaces.pid}/ns/uts"):
            attachments = loops.attachment_ids(self.logs, self.pids())
            wait_for(f"the processes of {self.name} to end", is_off)
        wait_for(f"the loop devices of {self.name} to go", lambda: loops.detach(self.logs, attachments))


def send(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@contextlib.contextmanager
def frozen(pids: list[int]) -> Iterator[None]:
    def have_stopped() -> bool:
        # A thread that waits for a device stops before it runs another instruction.
        tasks = (task for pid in pids for task in Path(f"/proc/{pid}/task").glob("*"))
        return not any(stat_fields(task)[:1] in (["R"], ["S"]) for task in tasks)

    send(pids, signal.SIGSTOP)
    try:
        wait_for("the processes to stop", have_stopped)
        yield
    finally:
        send(pids, signal.SIGCONT)
