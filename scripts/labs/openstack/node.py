"""A compute node: os-brick, called as Nova's libvirt driver calls it."""

import uuid
from pathlib import Path
from typing import Any

import manual
import os_brick.privileged
from lab.process import run
from os_brick import initiator
from os_brick.initiator.connector import InitiatorConnector

IDENTITY = Path("/etc/nvme")


def prepare_machine() -> None:
    for line in manual.block("Nodes").splitlines():
        run("sh", "-c", line.removeprefix("$ ").removeprefix("sudo "))
    run("mount", "-t", "tmpfs", "tmpfs", IDENTITY)
    # The lab is root, so os-brick needs no privileged helper.
    os_brick.privileged.default.set_client_mode(False)


class Node:
    def __init__(self, name: str) -> None:
        self._id = str(uuid.uuid4())
        multipath = manual.settings("Nova").getboolean("libvirt", "volume_use_multipath")
        self._brick = InitiatorConnector.factory(initiator.NVME, None, use_multipath=multipath)
        self.nqn = f"nqn.2014-08.org.nvmexpress:uuid:{self._id}"
        self.connector = {"host": name, "nqn": self.nqn}

    def boot(self) -> None:
        """Gives the guest this node's identity. One kernel can be only one node at a time."""
        (IDENTITY / "hostid").write_text(self._id)
        (IDENTITY / "hostnqn").write_text(self.nqn)
        self.connector |= self._brick.get_connector_properties(None)

    def connect(self, connection: dict[str, Any]) -> Path:
        connection["device_path"] = self._brick.connect_volume(connection)["path"]
        return Path(connection["device_path"])

    def extend(self, connection: dict[str, Any]) -> int:
        return self._brick.extend_volume(connection)

    def disconnect(self, connection: dict[str, Any]) -> None:
        self._brick.disconnect_volume(connection, None)
