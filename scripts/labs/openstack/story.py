"""The steps in the guest. Each continues from the state that the one before has left."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import backend
import node
from backend import Backend
from cinder.exception import VolumeDriverException
from cluster import CERTIFICATE, NETWORK, OUTSIDER, Cluster
from disk import GIB, Disk
from lab.load import BLOCK, FILE_BLOCKS, Writer
from lab.nvme import GATEWAYS, LOGS, Initiator
from lab.process import Failure, require, run, wait_for
from node import Node
from os_brick.exception import VolumeDeviceNotFound


def require_error(kind: type[Exception], text: str, action: Callable[[], object]) -> None:
    try:
        action()
    except kind as error:
        require(text in str(error), f"expected an error with '{text}', but got: {error}")
    else:
        raise Failure(f"expected an error with '{text}', but there was none")


def controllers() -> list[Path]:
    return sorted(Path("/sys/class/nvme").iterdir())


class Story(Initiator):
    cluster: Cluster

    def run(self) -> None:
        # QEMU's router leads to the host's loopback, which has the cluster's addresses.
        run("ip", "route", "add", NETWORK, "via", "10.0.2.2")
        backend.configure(Path("/run/cinder"), LOGS / CERTIFICATE)
        backend.wait_for_console(LOGS / CERTIFICATE)
        node.prepare_machine()
        # The driver shortens the first name, and a client already has the second.
        self.node, self.other_node = Node("compute1.region-one.cloud.example.com"), Node("gateway2")
        self.node.boot()
        steps = [self.opt_in, self.attach, self.kill, self.kill, self.grow, self.second_volume, self.snapshot]
        steps += [self.volume_from_snapshot, self.clone, self.revert, self.planted_fault, self.move, self.missed_path]
        self.run_steps([*steps, self.detach, self.outsider, self.delete])

    def opt_in(self) -> str:
        require_error(VolumeDriverException, "does not support NVMe-TCP", Backend)
        self.cluster.opt_in()
        self.cinder = Backend()
        require(self.cinder.pool["free_capacity_gb"] > 0, f"the pool has no room: {self.cinder.pool}")
        return f"the driver starts only afterwards, and reports {self.cinder.pool['free_capacity_gb']} GiB free"

    def attach(self) -> str:
        self.first = Disk(self.cinder.create(1), "first")
        require(self.first.volume.size == 8, f"1 GiB was rounded to {self.first.volume.size}")
        self.connect(self.first)
        require(len(controllers()) == len(GATEWAYS), f"os-brick has connected only {controllers()}")
        self.wait_for_paths_of(1)
        host = self.host()
        require(host["networks"] == [NETWORK] and not host["requires_authentication"], f"`host list` shows {host}")
        path = f"/dev/disk/by-id/nvme-{self.identifiers()[0]}"
        require(host["namespaces"][0]["path"] == path, f"udev would link {path}, but `host list` shows {host}")
        self.load.writers.append(Writer(self.first.link, os.O_DIRECT, self.load.rest, self.load.seed))
        self.first.file = self.load.writers[0].file
        self.first.fill()
        self.load.make_progress()
        return run("nvme", "list-subsys", self.first.link.resolve())

    def grow(self) -> str:
        self.cinder.extend(self.first.volume, 16)
        size = self.node.extend(self.first.connection)
        require(size == 16 * GIB, f"os-brick reports {size} bytes")
        self.first.verify_size()
        self.first.fill()
        self.load.make_progress()
        return "from 8 to 16 GiB under load"

    def second_volume(self) -> str:
        self.second = Disk(self.cinder.create(8), "second")
        self.connect(self.second)
        self.wait_for_paths_of(2)
        self.second.fill()
        self.second.verify()
        self.disconnect(self.second)
        self.wait_for_paths_of(1)
        self.load.make_progress()
        self.load.finish()
        self.first.verify()
        return f"it came and went; the load on the first has verified {self.load.writers[0].rounds} rounds"

    def snapshot(self) -> str:
        self.saved = self.first.copy_as(self.cinder.snapshot(self.first.volume))
        self.first.overwrite(0)
        self.first.verify()
        return "taken while attached, and the volume overwritten"

    def volume_from_snapshot(self) -> str:
        self.restored = self.saved.copy_as(self.cinder.create_from(self.saved.volume))
        self.verify_independent(self.restored)
        return "it has the old data"

    def clone(self) -> str:
        self.cloned = self.first.copy_as(self.cinder.clone(self.first.volume))
        self.verify_independent(self.cloned)
        return "it has the new data"

    def verify_independent(self, copy: Disk) -> None:
        self.connect(copy)
        copy.verify()
        copy.overwrite(FILE_BLOCKS // 2)
        self.first.verify()
        self.first.overwrite(0)
        copy.verify()
        self.disconnect(copy)

    def revert(self) -> str:
        """The second volume keeps the controllers, so the namespace returns on connections that have seen it."""
        self.connect(self.second)
        self.disconnect(self.first)
        self.cinder.driver.revert_to_snapshot(self.cinder.context, self.first.volume, self.saved.volume)
        self.connect(self.first)
        require_error(Failure, "is stale", self.first.verify)
        self.first.expect_content_of(self.saved)
        self.first.verify()
        self.second.verify()
        self.disconnect(self.second)
        return "the volume has the snapshot's data, and the verifier misses the later writes"

    def planted_fault(self) -> str:
        self.cluster.overwrite_byte(self.first.volume.provider_id, 100 * BLOCK + 1000)
        require_error(Failure, f"block 100 of {self.first.link} is corrupt", self.first.verify)
        self.first.overwrite(0)
        self.first.verify()
        return "the verifier finds one byte that another client has changed"

    def move(self) -> str:
        """Cinder's calls of a live migration: the volume is mapped to both nodes, and then unmapped from the first."""
        connection = self.cinder.driver.initialize_connection(self.first.volume, self.other_node.connector)["data"]
        self.first.overwrite(FILE_BLOCKS // 2)
        self.disconnect(self.first)
        self.require_nothing_attached()
        self.node = self.other_node
        self.node.boot()
        self.first.connection = connection
        self.first.link.symlink_to(self.node.connect(connection))
        self.wait_for_paths_of(1)
        self.first.verify()
        return "a second node reads what the first wrote while both had the volume"

    def missed_path(self) -> str:
        self.disconnect(self.first)
        self.cluster.kill("gateway1")
        self.connect(self.first)
        self.first.verify()
        require(len(controllers()) == 1, f"expected one controller, but there are {controllers()}")
        self.cluster.restart("gateway1")
        wait_for("the status to name the host", lambda: "only path is gateway" in self.cluster.pflex("status"), 1)
        self.connect(self.second)
        self.wait_for_paths_of(2)
        return "attached while a gateway was down; the next attach added its path"

    def detach(self) -> str:
        for disk in (self.first, self.second):
            disk.verify()
            self.disconnect(disk)
        self.require_nothing_attached()
        wait_for("a healthy cluster", self.cluster.is_healthy, 1)
        return "no device, controller or mapping is left, and the cluster is healthy"

    def outsider(self) -> str:
        """The same node with the same NQN, so that only its address can be the reason."""
        self.cluster.connect_from_outside(True)
        require_error(VolumeDeviceNotFound, "not found", lambda: self.connect(self.cloned))
        require(not controllers(), f"the outsider has {controllers()}")
        wait_for("the host's problem to name the address", lambda: OUTSIDER in str(self.host()["problem"]), 1)
        problem = self.host()["problem"]
        self.cluster.connect_from_outside(False)
        self.connect(self.cloned)
        self.cloned.verify()
        self.disconnect(self.cloned)
        return f"refused: {problem}"

    def delete(self) -> str:
        """The copies outlive their sources."""
        self.cinder.driver.delete_snapshot(self.saved.volume)
        self.cinder.driver.delete_volume(self.first.volume)
        for disk in (self.restored, self.cloned, self.second):
            self.connect(disk)
            disk.verify()
            self.disconnect(disk)
            self.cinder.driver.delete_volume(disk.volume)
        self.require_nothing_attached()
        require(not (left := self.cluster.volumes()), f"volumes or snapshots are left: {left}")
        return "no volume or snapshot is left"

    def connect(self, disk: Disk) -> None:
        disk.connection = self.cinder.driver.initialize_connection(disk.volume, self.node.connector)["data"]
        disk.link.symlink_to(self.node.connect(disk.connection))

    def disconnect(self, disk: Disk) -> None:
        device = disk.link.resolve()
        disk.link.unlink()
        self.node.disconnect(disk.connection)
        self.cinder.driver.terminate_connection(disk.volume, self.node.connector)
        wait_for(f"{device} to go", lambda: not device.exists())

    def wait_for_paths_of(self, volumes: int) -> None:
        self.wait_for_both_paths()
        wait_for("two paths for each volume", lambda: self.namespace_paths() == volumes * len(GATEWAYS), 0.2)
        require(len(self.identifiers()) == volumes, f"expected {volumes} devices: {self.identifiers()}")

    def require_nothing_attached(self) -> None:
        require(not controllers() and not self.identifiers(), f"left: {controllers()}, {self.identifiers()}")
        require(not self.host()["namespaces"], f"the host still has mappings: {self.host()}")
        wait_for("the gateways to lose the host", lambda: not self.host()["connected_gateways"], 0.5)

    def host(self) -> dict[str, Any]:
        hosts = json.loads(self.cluster.pflex("host", "list", "-o", "json"))
        (host,) = (host for host in hosts if host["nqn"] == self.node.nqn)
        return host
