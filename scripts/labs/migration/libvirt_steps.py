"""Follows docs/guides/libvirt.md, with a libvirtd on each node."""

import os
import signal
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path

from lab.process import require, stat_fields, wait_for
from migration import manual
from migration.fencing import recover
from migration.guest_log import BLOCK, GuestLog
from migration.image import MEMORY_MIB, kernel_arguments
from migration.node import Node
from migration.testbed import Testbed

# The node's network has no route to the outside.
DAEMON_CONFIG = 'listen_tls = 0\nlisten_tcp = 1\nauth_tcp = "none"\nauth_unix_rw = "none"\nauth_unix_ro = "none"\n'
# The nodes have no virtlogd, cgroups or AppArmor.
QEMU_CONFIG = 'stdio_handler = "file"\ncgroup_controllers = []\nsecurity_driver = "none"\n'
DOMAIN = """<domain type='qemu'>
  <name>vm1</name>
  <memory unit='MiB'>{memory}</memory>
  <os><type>hvm</type><kernel>/run/vmlinuz</kernel><initrd>/run/initrd</initrd><cmdline>{arguments}</cmdline></os>
  <features><acpi/></features>
  <on_reboot>destroy</on_reboot>
  {rest}
  <devices>
    {disk}
    <serial type='file'><source path='{serial}' append='on'><seclabel model='dac' relabel='no'/></source></serial>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>
"""


class LibvirtSteps:
    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed
        self._cluster = testbed.cluster
        self._host1, self._host2 = testbed.nodes
        self._is_started = False

    def block_disk(self) -> str:
        """libvirt, an attached device: the client is killed, the disk grows, and the guest migrates."""
        log = self._boot("block-disk", "A block disk", "vm1-root")
        self._kill_client(log)
        self._follow("Growing")
        log.current.wait_for("grew", 1)
        require(log.current.events("grew") == [(40 << 30) // BLOCK - 1], "the guest does not see 40 GiB")
        self._follow("Live migration")
        return self._finish(log, self._host2)

    def failed_host(self) -> str:
        """libvirt, an attached device: the guest is recovered from a frozen host, which then wakes."""
        heading = "Recovery after a host's failure"
        log = self._boot("failed-host", "A block disk", "vm1-root")

        def start() -> None:
            self._write_domain(self._host2, log, "A block disk")
            self._follow(heading)

        summary = recover(self._cluster, log, self._host1, None, start)
        self._follow(heading, 1)
        self._finish(log, self._host2)
        return summary

    def network_disk(self) -> str:
        """libvirt, NBD: the client is killed, and the guest migrates."""
        log = self._boot("network-disk", "A network disk", "vm1-data")
        self._kill_client(log)
        self._follow("A network disk", 1)
        return self._finish(log, self._host2)

    def vhost_user(self) -> str:
        """libvirt, qemu-storage-daemon: the client is killed, and then the daemon."""
        heading = "A vhost-user disk"
        log = self._boot("vhost-user", heading, "vm1-logs")
        self._kill_client(log)
        start = partial(self._host1.run, "sh", "-c", manual.commands(heading)[-1][1])
        self._restart(log, self._kill_storage_daemon, start)
        summary = self._finish(log, self._host1)
        self._kill_storage_daemon()
        return summary

    def _start_daemons(self) -> None:
        for node in self._testbed.nodes:
            # As in Debian's packages, QEMU does not run as root.
            node.run("sh", "-c", "id libvirt-qemu || useradd --system --user-group libvirt-qemu")
            # libvirt refuses to migrate between hosts with the same UUID.
            node.path("/etc/libvirt/libvirtd.conf").write_text(f'{DAEMON_CONFIG}host_uuid = "{uuid.uuid4()}"\n')
            node.path("/etc/libvirt/qemu.conf").write_text(QEMU_CONFIG)
            node.run("cp", self._testbed.image.kernel, self._testbed.image.initrd, "/run")
            node.daemon("libvirtd", "libvirtd", "--listen")
        for node in self._testbed.nodes:
            node.wait_for_socket("/run/libvirt/libvirt-sock")
            node.run("virsh", "version")
        self._is_started = True

    def _follow(self, heading: str, block: int = 0) -> None:
        nodes = {node.name: node for node in self._testbed.nodes}
        for host, command in manual.commands(heading, block):
            nodes[host].run("sh", "-c", f"cd /run && {command}")

    def _write_domain(self, node: Node, log: GuestLog, heading: str) -> None:
        boot = log.new_boot()
        disk, *rest = manual.blocks(heading, "xml")
        parts = {"arguments": kernel_arguments(boot.number), "serial": boot.file, "disk": disk, "rest": "".join(rest)}
        node.path("/run/vm1.xml").write_text(DOMAIN.format(memory=MEMORY_MIB, **parts))

    def _boot(self, name: str, heading: str, volume: str) -> GuestLog:
        if not self._is_started:
            self._start_daemons()
        self._cluster.pflex("volume", "create", volume, "--size", "1GiB")
        log = self._testbed.guest_log(name, volume)
        self._follow(heading)
        self._write_domain(self._host1, log, heading)
        self._host1.run("virsh", "define", "/run/vm1.xml")
        self._host1.run("virsh", "start", "vm1")
        log.current.wait_for_writes()
        return log

    def _restart(self, log: GuestLog, kill: Callable[[], object], start: Callable[[], object]) -> None:
        with self._cluster.holding_writes(self._host1.host):
            kill()
        start()
        log.current.wait_for_writes()

    def _kill_client(self, log: GuestLog) -> None:
        self._restart(log, self._host1.sdc.stop, self._host1.sdc.start)

    def _kill_storage_daemon(self) -> None:
        """After a SIGTERM, QEMU 10.0 sometimes breaks the guest's queue."""
        pid = int(self._host1.path("/var/lib/libvirt/qemu/vm1-logs.pid").read_text())
        os.kill(pid, signal.SIGKILL)

        def has_ended() -> bool:
            return all(stat_fields(task)[:1] in ([], ["Z"]) for task in Path(f"/proc/{pid}/task").glob("*"))

        wait_for("qemu-storage-daemon to end", has_ended)

    def _finish(self, log: GuestLog, node: Node) -> str:
        """Checks that the guest runs only on `node`, and removes it."""
        for other in self._testbed.nodes:
            domains = other.run("virsh", "list", "--all", "--name")
            require(domains == ("vm1" if other is node else ""), f"{other.name} has the domains `{domains}`")
        log.current.wait_for_writes()
        self._testbed.require_only_user(log.volume, node)
        node.run("virsh", "destroy", "vm1")
        node.run("virsh", "undefine", "vm1")
        verified = log.verify()
        if log.volume in node.attachments():
            node.run("pflex", "volume", "detach", log.volume)
        else:
            self._cluster.pflex("volume", "unmap", log.volume, node.client, "--yes")
        self._cluster.pflex("volume", "delete", log.volume, "--yes")
        return f"no IO failed; {verified} writes verified"
