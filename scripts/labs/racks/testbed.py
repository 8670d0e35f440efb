"""Nine hosts in three racks, with an application in each rack."""

import time
from collections.abc import Collection

from lab.process import Background, require, wait_for
from racks.application import CHUNKS, Application
from racks.faults import Hosts, Layout
from racks.site import OWN_ADDRESS, Host, Site
from racks.webhook import Webhook

CLIENTS = frozenset({1, 5, 9})
MIN_IN_SYNC = 2


class Testbed:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.webhook = Webhook(OWN_ADDRESS)
        self.applications: dict[int, Application] = {}

    def set_up(self) -> str:
        """The racks join one after the other, as in docs/guides/nodes.md."""
        first, *others = (self.site.add_host(number, f"rack{(number + 2) // 3}") for number in range(1, 10))
        first.install("init", f"--fault-set={first.rack}")
        for host in others:
            self.site.join(host, f"--fault-set={host.rack}")
        first.pflex("pool", "set-copies", "default", 3, "--wait")
        first.pflex("pool", "set-min-in-sync", "default", MIN_IN_SYNC)
        # Each round repeats a fault, for which a server would otherwise be kept out for minutes.
        first.pflex("settings", "set", "readmission.most_ms=10000")
        first.pflex("alert", "webhook", self.webhook.url)
        for number in CLIENTS:
            application = self.applications[number] = Application(self.site.hosts[number])
            first.pflex("volume", "create", application.volume, f"--size={CHUNKS}MiB")
            first.pflex("volume", "map", application.volume, f"h{number}", "--wait")
            application.start()
        self.recover()
        votes = [len(rack & self.layout().voters) for rack in self.site.racks()]
        require(sorted(votes) == [1, 2, 2], f"the racks have {votes} votes")
        return f"nine hosts run, and the racks have {votes} votes"

    def close(self) -> None:
        for application in self.applications.values():
            application.stop()

    def layout(self) -> Layout:
        admin, hosts = self.site.admin(), self.site.hosts.values()
        members = (it for it in admin.query("mdm", "list") if it["role"] in ("leader", "follower"))
        addresses = {member["address"].partition(":")[0] for member in members}
        voters = frozenset(host.number for host in hosts if host.addresses[0] in addresses)
        servers = ({device.partition("/")[0] for device in pg["in_sync"]} for pg in admin.query("pg", "list"))
        replicas = frozenset(frozenset(host.number for host in hosts if host.name in names) for names in servers)
        return Layout(frozenset(self.site.hosts), voters, CLIENTS, replicas, MIN_IN_SYNC)

    def marks(self) -> dict[int, int]:
        return {number: application.writes for number, application in self.applications.items()}

    def connections(self) -> int:
        return sum(application.connections for application in self.applications.values())

    def passed_since(self, marks: dict[int, int]) -> Hosts:
        """Returns the clients that have since read and written all their chunks."""
        for application in self.applications.values():
            application.check()
        return frozenset(number for number, writes in self.marks().items() if writes > marks[number] + CHUNKS)

    def wait_for_pass(self, clients: Hosts = CLIENTS) -> None:
        marks = self.marks()
        wait_for(f"IO on the hosts {sorted(clients)}", lambda: self.passed_since(marks) >= clients, 0.2)

    def reset_waits(self) -> None:
        for application in self.applications.values():
            application.reset_wait()

    def longest_wait(self, clients: Hosts) -> float:
        return max((self.applications[number].longest_wait() for number in clients), default=0.0)

    def recover(self) -> None:
        self.site.wait_until_healthy()
        self.wait_for_pass()
        self.site.check()

    def power_off(self, hosts: Collection[Host]) -> str:
        """Returns once the webhook has heard of each host, and the other hosts' IO has continued."""
        before, began = self.webhook.deaths.copy(), time.monotonic()
        self.site.check()
        self.reset_waits()
        for job in [Background("a power cut", host.power_off) for host in hosts]:
            job.result()
        names = [host.name for host in hosts]
        wait_for(f"alerts about {names}", lambda: all((self.webhook.deaths - before)[name] for name in names), 0.2)
        alerted, others = time.monotonic() - began, CLIENTS - {host.number for host in hosts}
        self.wait_for_pass(others)
        counts = [(self.webhook.deaths - before)[name] for name in names]
        require(max(counts) <= 2, f"the deaths of {names} were reported {counts} times")
        return f"alerts within {alerted:.0f} s; IO waited {self.longest_wait(others):.1f} s"
