"""Two Kubernetes nodes on a bridge in a private network namespace.

All state is in one directory, and every process is in one cgroup, so any later run can use the lab or remove it.
"""

import ctypes
import os
import shutil
import signal
import subprocess
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from lab import loops
from lab.process import attempt, children, require, run

T = TypeVar("T")
HERE = Path(__file__).resolve().parent
CLONE_NEWNET = 0x40000000
# The test's own address, on the bridge.
OUTSIDE_ADDRESS = "10.88.0.254"
# A wait of this length is a hang. Kubernetes retries failed operations after up to two minutes.
TIMEOUT_SECONDS = 420.0


def until(what: str, condition: Callable[[], T | None], interval: float = 0.5) -> T:
    """Returns the first true value of `condition`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (value := condition()):
        require(time.monotonic() < deadline, f"timed out after {TIMEOUT_SECONDS:.0f} s waiting for {what}")
        time.sleep(interval)
    return value


class Cgroup:
    """A cgroup of the same name in each hierarchy."""

    def __init__(self, directories: list[Path]) -> None:
        self.directories = directories

    @staticmethod
    def of_lab(name: str, record: Path) -> "Cgroup":
        """With cgroup v1 the lab stays below the test's own cgroup, whose limits may matter."""
        if record.exists():
            return Cgroup([Path(line) for line in record.read_text().splitlines()])
        root = Path("/sys/fs/cgroup")
        if (root / "cgroup.controllers").exists():
            return Cgroup([root / name])
        lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
        return Cgroup([root / (kind.removeprefix("name=") or "unified") / own[1:] / name for _, kind, own in lines])

    def child(self, name: str) -> "Cgroup":
        return Cgroup([directory / name for directory in self.directories])

    def create(self) -> None:
        for directory in self.directories:
            if (available := directory.parent / "cgroup.controllers").exists():
                enabled = " ".join(f"+{controller}" for controller in available.read_text().split())
                if enabled:
                    (directory.parent / "cgroup.subtree_control").write_text(enabled)
            directory.mkdir(exist_ok=True)
            if directory.parts[4] == "cpuset":
                for file in ("cpuset.cpus", "cpuset.mems"):
                    (directory / file).write_text((directory.parent / file).read_text())

    def spawn(self, log: Path, *command: object) -> int:
        """Starts a process that outlives the test, and returns its pid."""
        self.create()

        def join() -> None:
            for directory in self.directories:
                (directory / "cgroup.procs").write_text("0")

        with log.open("ab") as output:
            words = [str(word) for word in command]
            return subprocess.Popen(
                words, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True, preexec_fn=join
            ).pid

    def pids(self) -> list[int]:
        pids = []
        for directory, _, _ in os.walk(self.directories[0]):
            with suppress(OSError):
                pids += [int(pid) for pid in Path(directory, "cgroup.procs").read_text().split()]
        return pids

    def remove(self) -> None:
        """Kills the cgroup's processes, and removes it."""

        def is_gone() -> bool:
            for pid in self.pids():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            for top in self.directories:
                for directory, _, _ in os.walk(top, topdown=False):
                    with suppress(OSError):
                        os.rmdir(directory)
            return not any(directory.exists() for directory in self.directories)

        until(f"the processes of {self.directories[0]} to end", is_gone, 0.2)


class Node:
    def __init__(self, lab: "Lab", number: int) -> None:
        self.lab = lab
        self.number = number
        self.name = f"node{number}"
        self.address = f"10.88.0.{number}"
        self.directory = lab.directory / self.name
        self.cgroup = lab.cgroup.child(self.name)

    def is_running(self) -> bool:
        return bool(self.cgroup.pids())

    def start(self) -> None:
        self.directory.mkdir(exist_ok=True)
        namespaces = ("--net", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--fork", "--kill-child")
        command = ("unshare", *namespaces, "--mount-proc", HERE / "node.sh", self.lab.directory, self.number)
        parent = self.cgroup.spawn(self.lab.logs / f"{self.name}.log", *command)
        pid = until(f"{self.name}'s first process", lambda: children([parent]), 0.05)[0]
        (self.directory / "pid").write_text(str(pid))
        run("ip", "link", "add", self.name, "type", "veth", "peer", "name", "eth0", "netns", pid)
        run("ip", "link", "set", self.name, "master", "lan", "up")

    def power_off(self) -> None:
        """Nothing is flushed or unmounted, and the node's disk stays."""
        if self.lab.is_entered:
            attempt("ip", "link", "delete", self.name)
        attachments = self.attachment_ids()
        self.cgroup.remove()
        until(f"{self.name}'s loop devices to go", lambda: loops.detach(self.directory, attachments))

    def connect(self) -> None:
        run("ip", "link", "set", self.name, "master", "lan")
        self.run("nft", "flush ruleset inet")

    def disconnect(self) -> None:
        run("ip", "link", "set", self.name, "nomaster")

    def disconnect_from_kubernetes(self) -> None:
        """The node still reaches the storage."""
        chain = "chain output { type filter hook output priority 0; tcp dport 6443 drop; }"
        self.run("nft", f"table inet cut {{ {chain}; }}")

    def add_disk(self, size: int) -> str:
        file = self.directory / f"disk{len(list(self.directory.glob('disk*')))}"
        with file.open("wb") as disk:
            disk.truncate(size)
        return run("losetup", "--find", "--show", "--direct-io=on", file)

    def enter(self) -> list[str]:
        """Returns the command prefix that runs a command on the node."""
        pid = (self.directory / "pid").read_text()
        return ["nsenter", "--target", pid, "--net", "--mount", "--uts", "--ipc", "--pid", "--cgroup"]

    def run(self, *command: object) -> str:
        return run(*self.enter(), *command)

    def attachment_ids(self) -> set[str]:
        return loops.attachment_ids(self.directory, self.cgroup.pids())

    def volume_mounts(self) -> list[str]:
        mounts = Path("/proc", (self.directory / "pid").read_text(), "mounts").read_text().splitlines()
        return [line for line in mounts if "kubernetes.io/csi/" in line or "kubernetes.io~csi/" in line]


class Lab:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.logs = directory / "logs"
        self.images = directory / "images"
        self.sidecars = directory / "sidecars"
        self.cgroup = Cgroup.of_lab(f"pflex-kubernetes-{zlib.crc32(bytes(directory)):08x}", directory / "cgroups")
        self.node1, self.node2 = self.nodes = Node(self, 1), Node(self, 2)
        self.is_entered = False
        os.environ["KUBECONFIG"] = str(directory / "kubeconfig")
        os.environ["PATH"] = f"{directory}/bin:{os.environ['PATH']}:/usr/sbin:/sbin"

    def is_up(self) -> bool:
        return bool(self.cgroup.child("network").pids())

    def up(self, programs: Path, sidecars: Path | None) -> None:
        """Starts node 1. The caller starts node 2."""
        self.down()
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)
        (self.directory / "bin").symlink_to(programs)
        if sidecars:
            self.sidecars.symlink_to(sidecars)
        (self.directory / "cgroups").write_text("\n".join(map(str, self.cgroup.directories)))
        self.cgroup.create()
        # By default the scheduler would give the whole lab as much time as one busy thread outside it.
        for directory in self.cgroup.directories:
            if (shares := directory / "cpu.shares").exists():
                shares.write_text("8192")
        pid = self.cgroup.child("network").spawn(self.logs / "network.log", "unshare", "--net", "sleep", "infinity")
        until("the network namespace", lambda: Path(f"/proc/{pid}/comm").read_text() == "sleep\n", 0.05)
        self.enter()
        run("ip", "link", "set", "lo", "up")
        # Without a fixed address the bridge would take that of a port, and change it when the port goes.
        run("ip", "link", "add", "lan", "address", "02:00:00:00:00:fe", "up", "type", "bridge")
        run("ip", "address", "add", f"{OUTSIDE_ADDRESS}/24", "dev", "lan")
        for node in self.nodes:
            run("ip", "route", "add", f"10.89.{node.number}.0/24", "via", node.address)
        self.node1.start()

    def enter(self) -> None:
        """Moves this thread, and the threads and processes that it starts later, into the lab's network."""
        with open(f"/proc/{self.cgroup.child('network').pids()[0]}/ns/net") as namespace:
            require(ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0, "cannot enter the lab's network")
        self.is_entered = True

    def down(self) -> None:
        """Keeps only the images and the logs."""
        for node in reversed(self.nodes):
            node.power_off()
        self.cgroup.remove()
        self.is_entered = False
        for name in ("node1", "node2", "outside"):
            shutil.rmtree(self.directory / name, ignore_errors=True)
        for name in ("bin", "sidecars", "cgroups", "kubeconfig"):
            (self.directory / name).unlink(missing_ok=True)
