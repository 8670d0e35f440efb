"""The chores of docs/guides/nodes.md, with its commands, under load and during a fault of the network."""

import functools
import random
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace

from lab.process import Background, Failure, attempt, require, run, wait_for
from racks import faults
from racks.site import Host
from racks.testbed import Testbed


class Chores:
    def __init__(self, testbed: Testbed, dice: random.Random) -> None:
        self._testbed, self._site = testbed, testbed.site
        self._dice = dice

    def while_running(self) -> list[Callable[[], str]]:
        chores = [self.reboot_all, self.replace_dead, self.reinstall, self.renumber, self.remove_and_wipe]
        return [self._during_a_fault(chore) for chore in chores]

    def _during_a_fault(self, chore: Callable[[], str]) -> Callable[[], str]:
        """The fault is on one switch, so the cluster must stay whole. It lasts as long as the chore's commands."""

        @functools.wraps(chore)
        def step() -> str:
            fault = faults.on_one_switch(self._site.racks(), self._dice)
            print(f"during {fault}", flush=True)
            self._site.set_faults([fault])
            return chore()

        return step

    def reboot_all(self) -> str:
        layout, admin = self._testbed.layout(), self._site.admin()
        turns: set[int] = set()

        def reboot(host: Host) -> None:
            admin.pflex("node", "maintenance", "enter", host.name, "--wait")
            turns.add(host.number)
            host.pflex("setup", "stop")
            host.pflex("setup", "start")
            turns.remove(host.number)
            admin.pflex("node", "maintenance", "exit", host.name, "--wait")

        jobs = [Background(f"rebooting {it.name}", functools.partial(reboot, it)) for it in self._site.hosts.values()]
        while any(job.running() for job in jobs):
            stopped = frozenset(turns)
            require(
                replace(layout, hosts=layout.hosts - stopped, clients=layout.hosts).choices([]),
                f"the hosts {sorted(stopped)} had their turns together",
            )
            time.sleep(0.1)
        for job in jobs:
            job.result()
        return self._finish("all hosts asked for their turn at once, and restarted")

    def replace_dead(self) -> str:
        dead = self._site.hosts[2]
        summary = self._testbed.power_off([dead])
        new = self._site.add_host(10, dead.rack)
        self._site.join(new, f"--fault-set={new.rack}")
        command = [*map(str, self._site.admin().command), "node", "remove", dead.name, "--yes"]
        with subprocess.Popen(command, stderr=subprocess.PIPE) as removal:
            wait_for("the removal to begin", lambda: self._states().get(dead.name) in ("being removed", None))
            removal.kill()
        leader = self._leader()
        leader.power_off()
        leader.power_on()
        wait_for("the next leader to finish the removal", lambda: dead.name not in self._states(), 1.0)
        del self._site.hosts[dead.number]
        return self._finish(f"{dead.name} died ({summary}); its removal outlived its command, and the leader")

    def reinstall(self) -> str:
        host = self._site.hosts[5]
        summary = self._testbed.power_off([host])
        host.erase_boot_disk()
        wait_for("its client to be down", lambda: self._state(host) == "down", 1.0)
        host.power_on()
        self._site.join(host)
        return self._finish(f"{host.name} died ({summary}), and joined again with its disk and its volume")

    def renumber(self) -> str:
        host = self._site.hosts[9]
        host.renumber(109)
        run(*host.command, "setup", "set-address", *host.addresses)
        return self._finish(f"{host.name} is at {' and '.join(host.addresses)}")

    def remove_and_wipe(self) -> str:
        host = self._site.add_host(11, "rack3")
        host.use_raw_disk()
        self._site.join(host, f"--fault-set={host.rack}")
        admin = self._site.admin()
        wait_for("replicas to move there", lambda: admin.query("sds", "show", host.name)["pgs_in_sync"], 1.0)
        host.pflex("setup", "stop")
        refused = attempt(*admin.command, "setup", "wipe-disk", host.disk, "--yes")
        require(refused[0] == 4, f"wiping a disk that the cluster needs gave {refused}")
        host.pflex("setup", "start")
        admin.pflex("node", "remove", host.name, "--yes")
        host.pflex("setup", "stop")
        admin.pflex("setup", "wipe-disk", host.disk, "--yes")
        del self._site.hosts[host.number]
        return self._finish(f"{host.name} joined and was removed, and only then could its disk be wiped")

    def reinstall_all(self) -> str:
        first, *others = self._site.hosts.values()
        for host in (first, *others):
            host.power_off()
            host.erase_boot_disk()
        for host in (first, *others):
            host.power_on()
        try:
            first.install("init")
        except Failure as refusal:
            require("--restore" in str(refusal), f"the restore is not offered: {refusal}")
        else:
            raise Failure("a new cluster was created on a disk with data")
        first.install("init", "--restore")
        for host in others:
            self._site.join(host)
        first.pflex("cluster", "end-recovery")
        return self._finish("every boot disk was erased; the hosts have their names and their data again")

    def _state(self, host: Host) -> object:
        return self._site.admin().query("node", "show", host.name)["state"]

    def _states(self) -> dict[str, str]:
        return {node["name"]: node["state"] for node in self._site.admin().query("node", "list")}

    def _leader(self) -> Host:
        nodes = self._site.admin().query("node", "list")
        name = next(node["name"] for node in nodes if any(it["role"] == "leader" for it in node["daemons"]))
        return next(host for host in self._site.hosts.values() if host.name == name)

    def _finish(self, summary: str) -> str:
        self._site.set_faults([])
        self._testbed.recover()
        wait_for("all nodes to be active", lambda: all(self._state(it) == "active" for it in self._site.hosts.values()))
        self._site.require_names()
        return summary
