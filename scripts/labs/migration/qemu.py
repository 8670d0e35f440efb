"""A QEMU process on a node, driven through its monitor."""

import json
import socket
from typing import Any

from lab.process import HANG_SECONDS, require, wait_for
from migration.guest_log import Boot
from migration.image import MEMORY_MIB, Image, kernel_arguments
from migration.node import Node

MONITOR = "/run/qemu.sock"
MIGRATION_PORT = 60000
# In bytes per second. At the first rate a migration takes hours.
SLOW, FAST = 4096, 1 << 30


class Qemu:
    def __init__(self, node: Node, image: Image, boot: Boot, device: str, incoming: bool) -> None:
        """The caching and `aio` are Proxmox's defaults."""
        self.node = node
        file = {"driver": "host_device", "filename": device, "aio": "io_uring"}
        self.daemon = node.daemon(
            "qemu",
            *("qemu-system-x86_64", "-accel", "tcg", "-m", MEMORY_MIB, "-nodefaults", "-display", "none", "-no-reboot"),
            *("-kernel", image.kernel, "-initrd", image.initrd, "-append", kernel_arguments(boot.number)),
            *("-chardev", f"file,id=serial,path={boot.file},append=on", "-serial", "chardev:serial"),
            *("-blockdev", json.dumps({"driver": "raw", "node-name": "disk", "cache": {"direct": True}, "file": file})),
            *("-device", "virtio-blk-pci,drive=disk", "-qmp", f"unix:{MONITOR},server=on,wait=off"),
            *(("-S", "-incoming", f"tcp:{node.host.address}:{MIGRATION_PORT}") if incoming else ()),
        )
        node.wait_for_socket(MONITOR)
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(HANG_SECONDS)
            connection.connect(str(node.path(MONITOR)))
            self._monitor = connection.makefile("rw")
        self.call("qmp_capabilities")

    def call(self, command: str, arguments: dict[str, Any] | None = None) -> Any:
        print(json.dumps({"execute": command, "arguments": arguments or {}}), file=self._monitor, flush=True)
        reply: dict[str, Any] = {}
        while "return" not in reply:
            line = self._monitor.readline()
            require(line, f"QEMU on {self.node.name} has ended: {self.daemon.log.read_text()[-400:]}")
            reply = json.loads(line)
            require("error" not in reply, f"QEMU on {self.node.name} refused {command}: {reply}")
        return reply["return"]

    def start_migration(self, destination: Node) -> None:
        """The migration stays active until it is finished or cancelled."""
        self.call("migrate-set-parameters", {"max-bandwidth": SLOW})
        self.call("migrate", {"uri": f"tcp:{destination.host.address}:{MIGRATION_PORT}"})
        self.wait_for_migration("active")

    def finish_migration(self) -> None:
        status = self.call("query-migrate")["status"]
        require(status == "active", f"the migration is {status} too early")
        self.call("migrate-set-parameters", {"max-bandwidth": FAST})
        self.wait_for_migration("completed")

    def wait_for_migration(self, status: str) -> None:
        def reached() -> bool:
            migration = self.call("query-migrate")
            require(migration.get("status") != "failed", f"the migration has failed: {migration.get('error-desc')}")
            return migration.get("status") == status

        wait_for(f"the migration to be {status} on {self.node.name}", reached)

    def kill(self) -> None:
        self._monitor.close()
        self.daemon.stop()
