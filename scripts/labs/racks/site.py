"""Hosts on two switches, set up with `pflex setup`. It needs network and process namespaces of its own."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from lab.cli import Cli
from lab.process import Failure, attempt, require, run, wait_for
from lab.runner import Lab
from racks.faults import SWITCHES, Fault, Hosts

DEVICE_BYTES = 512 << 20
# One spare is enough, and two cores have no time for more.
WITHOUT_MDM = (3, 6, 7, 11)
# The lab itself, which receives the alerts.
OWN_ADDRESS = "10.79.0.254"


class Host(Cli):
    def __init__(self, lab: Lab, number: int, rack: str) -> None:
        self.number, self.name, self.rack = number, f"h{number}", rack
        self.home = lab.work / self.name
        self.home.mkdir()
        self.disk = lab.work / "disks" / self.name
        self.disk.parent.mkdir(exist_ok=True)
        self.is_on = True
        self._holder = subprocess.Popen(["unshare", "--net", "--uts", "sleep", "infinity"], start_new_session=True)
        self.namespace = Path(f"/proc/{self._holder.pid}/ns/net")
        wait_for("a namespace", lambda: Path(f"/proc/{self._holder.pid}/comm").read_text() == "sleep\n")
        self._inside = ("nsenter", "--net", "--uts", f"--target={self._holder.pid}")
        super().__init__(*self._inside, "env", "-i", f"HOME={self.home}", "PATH=/usr/bin:/usr/sbin", lab.binary)
        run(*self._inside, "sh", "-c", f"hostname {self.name}; ip link set lo up")
        for switch in SWITCHES:
            peer = f"type veth peer name eth{switch} netns {self._holder.pid}"
            run("ip", *f"link add {self.name}-{switch} up master switch{switch} {peer}".split())
        self.renumber(number)

    def renumber(self, last_byte: int) -> None:
        self.addresses = [f"10.79.{switch}.{last_byte}" for switch in SWITCHES]
        for switch, address in enumerate(self.addresses):
            card = f"dev eth{switch}"
            script = f"ip address flush {card}; ip address add {address}/24 {card}; ip link set {card} up"
            run(*self._inside, "sh", "-ec", script)

    def install(self, *words: object) -> str:
        """Runs `pflex setup init` or `join` with this host's addresses and disk."""
        size = [] if self.disk.exists() else [f"--device-size={DEVICE_BYTES}"]
        return self.pflex("setup", *words, *(f"--address={it}" for it in self.addresses), "--device", self.disk, *size)

    def use_raw_disk(self) -> None:
        """The loop device is detached while it is open, so it ends with the lab."""
        self.disk.touch()
        os.truncate(self.disk, DEVICE_BYTES)
        self.disk = Path(run("losetup", "--find", "--show", self.disk))
        os.open(self.disk, os.O_RDONLY)
        run("losetup", "--detach", self.disk)

    def daemon_dirs(self) -> list[Path]:
        return sorted(self.home.glob(".local/share/pflex/host/*"))

    def power_off(self) -> None:
        """The cables go first, so that no peer sees a connection close."""
        self.is_on = False
        for switch in SWITCHES:
            run("ip", "link", "set", f"{self.name}-{switch}", "nomaster")
        killed = []
        for directory in self.daemon_dirs():
            with suppress(OSError, ValueError):
                process = Path("/proc", (directory / "pid").read_text().strip())
                # The file of a daemon that has ended may name another process.
                if (process / "ns/net").samefile(self.namespace):
                    os.kill(int(process.name), signal.SIGKILL)
                    killed.append(process)
        wait_for("the daemons to end", lambda: not any(process.exists() for process in killed))

    def power_on(self) -> None:
        for switch in SWITCHES:
            run("ip", "link", "set", f"{self.name}-{switch}", "master", f"switch{switch}")
        if self.daemon_dirs():
            self.pflex("setup", "start")
        self.is_on = True

    def erase_boot_disk(self) -> None:
        shutil.rmtree(self.home)
        self.home.mkdir()


class Site(Lab):
    def __init__(self, work: Path, binary: Path) -> None:
        super().__init__(work, binary)
        self.hosts: dict[int, Host] = {}
        run("ip", "link", "set", "lo", "up")
        for switch in SWITCHES:
            run("ip", "link", "add", f"switch{switch}", "address", f"02:00:00:00:00:0{switch}", "up", "type", "bridge")
        run("ip", "address", "add", f"{OWN_ADDRESS}/24", "dev", "switch0")
        run("nft", "add table bridge lab; add chain bridge lab faults { type filter hook forward priority 0; }")

    def add_host(self, number: int, rack: str) -> Host:
        self.hosts[number] = Host(self, number, rack)
        return self.hosts[number]

    def racks(self) -> list[Hosts]:
        names = sorted({host.rack for host in self.hosts.values()})
        return [frozenset(number for number, host in self.hosts.items() if host.rack == name) for name in names]

    def admin(self, among: Iterable[int] = ()) -> Host:
        """Returns a host on which commands need no login."""
        hosts = [self.hosts[number] for number in sorted(among or self.hosts)]
        return next(host for host in hosts if host.is_on and any(it.name == "mdm" for it in host.daemon_dirs()))

    def join(self, host: Host, *invite_flags: str) -> None:
        invitation = self.admin().pflex("setup", "invite", "--hosts=1", *invite_flags)
        host.install("join", invitation, *(["--no-mdm"] if host.number in WITHOUT_MDM else []))

    def status(self, among: Iterable[int] = ()) -> Any:
        """Has no reasons if no leader answers."""
        printed = attempt(*self.admin(among).command, "status", "-ojson", "--timeout=10s")[1]
        return {"reasons": [], "health": None} | json.loads(printed or "{}")

    def wait_until_healthy(self) -> None:
        """A repaired path may still be avoided, for up to five minutes."""
        try:
            wait_for("the cluster to become healthy", lambda: self.status()["health"] == "ok", 1.0)
        except Failure as failure:
            raise Failure(f"{failure}: {[reason['why'] for reason in self.status()['reasons']]}") from None

    def set_faults(self, faults: Sequence[Fault]) -> None:
        rules = ["flush chain bridge lab faults"]
        for fault in faults:
            ends = (" . ".join(self.hosts[end].addresses[fault.switch] for end in link) for link in fault.links)
            links = f"ip saddr . ip daddr {{ {', '.join(ends)} }}"
            loss = f"numgen random mod 100 < {fault.loss_percent}" if fault.loss_percent < 100 else ""
            for port in (f"tcp sport {fault.port}", f"tcp dport {fault.port}") if fault.port else ("",):
                rules.append(f"add rule bridge lab faults {links} {port} {loss} drop")
        run("nft", "; ".join(rules))

    def check(self) -> None:
        """Also keeps the logs, which a reinstallation would erase."""
        for host in self.hosts.values():
            for log in (directory / "log" for directory in host.daemon_dirs()):
                with suppress(OSError):
                    os.link(log, self.logs / f"{host.name}-{log.parent.name}-{log.stat().st_ino}.log")

    def save_status(self) -> None:
        self.check()
        with suppress(Failure, StopIteration):
            commands = (["status"], ["mdm", "list"], ["links"], ["event", "list", "--limit=300"])
            printed = ("".join(attempt(*self.admin().command, *words)[1:]) for words in commands)
            (self.logs / "status.txt").write_text("\n".join(printed))

    def close(self) -> None:
        for host in self.hosts.values():
            host.power_off()

    def require_names(self) -> None:
        found = {(node["name"], node["address"], node["state"]) for node in self.admin().query("node", "list")}
        wanted = {(host.name, host.addresses[0], "active") for host in self.hosts.values()}
        require(found == wanted, f"the nodes differ from the hosts in {sorted(found ^ wanted)}")
