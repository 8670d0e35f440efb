"""A cluster and two hypervisors, each on a host of its own."""

from pathlib import Path

from lab.network import Host, connect
from lab.process import best_effort, install, require
from lab.runner import Lab
from migration.cluster import Storage
from migration.guest_log import GuestLog
from migration.image import Image
from migration.node import Node


class Testbed(Lab):
    def __init__(self, work: Path, binary: Path) -> None:
        super().__init__(work, work / "bin" / "pflex")
        # A build may replace the binary meanwhile.
        install(binary, self.binary)
        self.cluster = Storage(Host("storage", 9), self.binary, work, self.logs)
        self.clusters.append(self.cluster)
        self.nodes = [Node(number, self.cluster, self.binary, self.logs) for number in (1, 2)]

    def start(self) -> str:
        self.image = Image(self.work / "image")
        connect(self.nodes[0].host, self.nodes[1].host)
        self.cluster.create()
        for node in self.nodes:
            connect(node.host, self.cluster.host)
            node.start()
            hosts = "".join(f"{other.host.address} {other.name}\n" for other in self.nodes)
            # A link would lead to the machine's own file.
            node.path("/etc/hosts").unlink(missing_ok=True)
            node.path("/etc/hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        self.cluster.wait_until_healthy()
        versions = (self.nodes[0].run(program, "--version") for program in ("pflex", "qemu-system-x86_64", "libvirtd"))
        return "; ".join(version.splitlines()[0] for version in versions)

    def guest_log(self, name: str, volume: str) -> GuestLog:
        return GuestLog(self.cluster, volume, self.logs / name)

    def require_only_user(self, volume: str, user: Node) -> None:
        clients = self.cluster.clients_of(volume)
        require(clients == [user.client], f"{volume} is mapped to {clients} instead of only {user.client}")
        for node in self.nodes:
            require(node is user or volume not in node.attachments(), f"{volume} is still attached on {node.name}")

    def check(self) -> None:
        super().check()
        for node in self.nodes:
            node.check()

    def close(self) -> None:
        for node in self.nodes:
            best_effort(node.close)
        super().close()
