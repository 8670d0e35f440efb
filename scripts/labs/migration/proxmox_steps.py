"""Calls the Proxmox VE plugin in the order in which qemu-server and the HA manager call it."""

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lab import ROOT
from lab.process import Failure, require
from migration.fencing import recover
from migration.guest_log import BLOCK, WrongData
from migration.node import Node
from migration.qemu import Qemu
from migration.testbed import Testbed

CALL = ROOT / "tests" / "proxmox" / "call.pl"
SIZE = 64 << 20
VMID = 100


class Guest:
    """A running guest with one disk. It belongs to the node that has its configuration."""

    def __init__(self, testbed: Testbed, name: str) -> None:
        self._testbed = testbed
        self._state = testbed.work / "pve"
        self._owner = testbed.nodes[0]
        for node in testbed.nodes:
            self._config(node).parent.mkdir(parents=True, exist_ok=True)
        self._config(self._owner).touch()
        self.volid = self._call(self._owner, "vdisk_alloc", "pve", VMID, "raw", "null", SIZE >> 10)
        self._config(self._owner).write_text(f"virtio0: {self.volid}\n")
        self.log = testbed.guest_log(name, self.volid.replace(":", "."))
        self._boot(self._owner)
        self.log.current.wait_for_writes()

    def migrate(self, before: Callable[[str], object] = lambda _: None) -> None:
        """Calls `before` with the name of each phase."""
        source, target = self.qemu, self._other_node()
        before("activation")
        destination = self._start_migration(target)
        before("switch-over")
        source.finish_migration()
        destination.wait_for_migration("completed")
        self._move_config(target)
        destination.call("cont")
        self.qemu = destination
        before("deactivation")
        self.stop(source)
        self._set_lock(False)
        self.require_running()

    def cancel_migration(self) -> None:
        destination = self._start_migration(self._other_node())
        self.stop(destination)
        self.qemu.call("migrate_cancel")
        self._set_lock(False)
        self.require_running()

    def grow(self, size: int) -> None:
        grown = len(self.log.current.events("grew"))
        self._call(self._owner, "activate_volumes", [self.volid])
        self._call(self._owner, "volume_resize", self.volid, size, 1)
        self.qemu.call("block_resize", {"node-name": "disk", "size": size})
        self.log.current.wait_for("grew", grown + 1)
        require(self.log.current.events("grew")[-1] == size // BLOCK - 1, "the guest sees another size")

    def recover(self, only_qemu: bool, takes_over: bool = True) -> str:
        """Leaves the woken source running."""
        source, target = self.qemu, self._other_node()

        def start() -> None:
            if takes_over:
                self._move_config(target)
            else:
                # The plugin takes this for a migration, and attaches with `--shared`.
                self._set_lock(True)
            self._boot(target)

        return recover(self._testbed.cluster, self.log, source.node, source.daemon.pid if only_qemu else None, start)

    def require_running(self) -> None:
        self.log.current.wait_for_writes()
        self._testbed.require_only_user(self.log.volume, self._owner)

    def require_refused(self, node: Node) -> None:
        """A task that was frozen with the node may still try to activate the disk."""
        with contextlib.suppress(Failure):
            self._call(node, "activate_volumes", [self.volid])
        clients = self._testbed.cluster.clients_of(self.log.volume)
        require(node.client not in clients, f"{node.name} has attached the volume again")

    def stop(self, qemu: Qemu) -> None:
        qemu.kill()
        self._call(qemu.node, "deactivate_volumes", [self.volid])

    def remove(self) -> None:
        self._call(self._owner, "vdisk_free", self.volid)
        self._config(self._owner).unlink()

    def _boot(self, node: Node) -> None:
        self.log.new_boot()
        self.qemu = self._start_qemu(node, incoming=False)

    def _start_migration(self, target: Node) -> Qemu:
        self._set_lock(True)
        destination = self._start_qemu(target, incoming=True)
        self.qemu.start_migration(target)
        # The source still writes, although the destination has attached the volume.
        self.log.current.wait_for_writes()
        return destination

    def _start_qemu(self, node: Node, incoming: bool) -> Qemu:
        self._call(node, "activate_volumes", [self.volid])
        path = self._call(node, "path", self.volid)[0]
        require(path == f"/dev/pflex/{self.log.volume}", f"the disk's path is {path}")
        return Qemu(node, self._testbed.image, self.log.current, path, incoming)

    def _other_node(self) -> Node:
        return next(node for node in self._testbed.nodes if node is not self._owner)

    def _config(self, node: Node) -> Path:
        return self._state / "nodes" / node.name / "qemu-server" / f"{VMID}.conf"

    def _move_config(self, node: Node) -> None:
        self._config(self._owner).rename(self._config(node))
        self._owner = node

    def _set_lock(self, is_locked: bool) -> None:
        self._config(self._owner).write_text(("lock: migrate\n" if is_locked else "") + f"virtio0: {self.volid}\n")

    def _call(self, node: Node, function: str, *arguments: object) -> Any:
        words = (json.dumps(it) if isinstance(it, list) else it for it in arguments)
        options = ("--pflex", "/usr/bin/pflex", "--state", self._state, "--node", node.name)
        # An empty root stands for the paths of the package.
        return json.loads(node.run("env", "PFLEX_ATTACH_ROOT=", "perl", "-T", CALL, *options, function, *words))


class ProxmoxSteps:
    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed

    def migration(self) -> str:
        """The plugin: a cancelled migration, then three with the MDM leader killed in another phase each; growth."""
        cluster, guest = self._testbed.cluster, Guest(self._testbed, "migration")
        guest.cancel_migration()
        for count, phase in enumerate(("activation", "switch-over", "deactivation"), 2):
            guest.migrate(lambda next_phase, phase=phase: next_phase == phase and cluster.kill_leader())
            guest.grow(count * SIZE)
            cluster.start()
        return f"3 migrations, 3 killed leaders and 3 resizes failed no IO; {self._finish(guest)} writes verified"

    def frozen_node(self) -> str:
        """The plugin: HA recovers the guest from a frozen node, which wakes, cleans up and takes the guest back."""
        return self._recover_and_return("frozen-node", only_qemu=False)

    def frozen_qemu(self) -> str:
        """The same, but only QEMU is frozen, and its client answers."""
        return self._recover_and_return("frozen-qemu", only_qemu=True)

    def planted(self) -> str:
        """The checker must fail if the recovery attaches with --shared instead of taking over."""
        guest = Guest(self._testbed, "planted")
        source = guest.qemu
        try:
            guest.recover(only_qemu=False, takes_over=False)
        except WrongData as wrong:
            guest.stop(guest.qemu)
            guest.stop(source)
            guest.remove()
            return f"the checker found that {wrong}"
        raise Failure("the planted bug went unnoticed")

    def _recover_and_return(self, name: str, only_qemu: bool) -> str:
        guest = Guest(self._testbed, name)
        source = guest.qemu
        summary = guest.recover(only_qemu)
        guest.require_refused(source.node)
        guest.stop(source)
        guest.require_running()
        guest.migrate()
        return f"{summary}\nafter a migration back, {self._finish(guest)} writes verified"

    def _finish(self, guest: Guest) -> int:
        self._testbed.cluster.wait_until_healthy()
        guest.stop(guest.qemu)
        verified = guest.log.verify()
        guest.remove()
        return verified
