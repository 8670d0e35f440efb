"""Generates faults of cables, switches and racks, and works out which clients must be served. Pure.

The rule is that of `pflex_testing::links`: if switching some hosts off would give a working cluster, a fault costs no
more than that would. A link counts as broken only if it is faulty on both switches.
"""

import itertools
import random
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

SWITCHES = (0, 1)
DATA, API, RAFT = 9700, 8001, 8002

Hosts = frozenset[int]
Link = tuple[int, int]


@dataclass(frozen=True)
class Fault:
    """Lost packets on one switch. Each link is a sender and a receiver."""

    place: str
    links: frozenset[Link]
    switch: int
    port: int | None = None
    loss_percent: int = 100

    def hits(self, one: int, other: int, port: int) -> bool:
        return self.port in (None, port) and not self.links.isdisjoint([(one, other), (other, one)])

    def __str__(self) -> str:
        is_two_way = all((receiver, sender) in self.links for sender, receiver in self.links)
        port = f", port {self.port}" if self.port else ""
        return f"{self.place} on switch {self.switch} ({self.loss_percent} %{port}{'' if is_two_way else ', one way'})"


@dataclass(frozen=True)
class Layout:
    """Every host has a server."""

    hosts: Hosts
    voters: Hosts
    clients: Hosts
    # The hosts with an in-sync replica, for each PG.
    replicas: frozenset[Hosts]
    min_in_sync: int

    def broken(self, faults: Sequence[Fault]) -> set[Link]:
        """Returns the pairs of hosts that cannot make all their connections."""

        def is_broken(one: int, other: int) -> bool:
            voters = len(self.voters & {one, other})
            ports = [DATA, API, RAFT][: voters + 1]
            return any({it.switch for it in faults if it.hits(one, other, port)} == set(SWITCHES) for port in ports)

        return {(one, other) for one, other in itertools.combinations(self.hosts, 2) if is_broken(one, other)}

    def suspects(self, faults: Sequence[Fault]) -> Hosts:
        """Returns the ends of broken links. If one host is an end of three or more, and of all, only that host."""
        broken = self.broken(faults)
        ends = frozenset(end for link in broken for end in link)
        return frozenset(end for end in ends if len(broken) > 2 and all(end in link for link in broken)) or ends

    def choices(self, faults: Sequence[Fault]) -> list[Hosts]:
        """Returns the sets of clients that switching hosts off can keep served, without those that others contain."""
        broken = self.broken(faults)

        def works(on: Hosts) -> bool:
            return (
                not any(on.issuperset(link) for link in broken)
                and len(on & self.voters) > len(self.voters) // 2
                and all(len(on & hosts) >= self.min_in_sync for hosts in self.replicas)
            )

        sizes = range(len(self.hosts) + 1)
        subsets = (frozenset(on) for size in sizes for on in itertools.combinations(self.hosts, size))
        served = {on & self.clients for on in subsets if works(on)}
        return [one for one in served if one and not any(one < other for other in served)]


def is_acceptable(choices: Collection[Hosts], served: Hosts) -> bool:
    return any(served >= choice for choice in choices) or all(len(served) >= len(choice) for choice in choices)


def between(senders: Iterable[int], receivers: Collection[int]) -> frozenset[Link]:
    return frozenset((sender, receiver) for sender in senders for receiver in receivers if sender != receiver)


def whole_switch(hosts: Hosts, switch: int) -> Fault:
    return Fault("everything", between(hosts, hosts), switch)


def generate(racks: Sequence[Hosts], dice: random.Random) -> list[Fault]:
    """Returns a fault on one switch, the same fault on both, or a different one on each."""
    first, second = dice.sample(SWITCHES, 2)
    kind = dice.choice(["one", "same", "same", "different"])
    fault = _draw(racks, dice, first, may_be_whole=kind != "same")
    if kind == "one":
        return [fault]
    if kind == "same":
        return [fault, Fault(fault.place, fault.links, second, fault.port, fault.loss_percent)]
    return [fault, _draw(racks, dice, second, may_be_whole=False)]


def on_one_switch(racks: Sequence[Hosts], dice: random.Random) -> Fault:
    return _draw(racks, dice, dice.choice(SWITCHES), may_be_whole=True)


def _draw(racks: Sequence[Hosts], dice: random.Random, switch: int, may_be_whole: bool) -> Fault:
    hosts = sorted(host for rack in racks for host in rack)
    (rack, other_rack), (host, *peers) = dice.sample(racks, 2), dice.sample(hosts, dice.randint(2, 4))
    places = [
        (f"the cable of h{host}", between([host], hosts)),
        (f"the uplink of the rack with h{min(rack)}", between(rack, set(hosts) - rack)),
        (f"the link between the racks with h{min(rack)} and h{min(other_rack)}", between(rack, other_rack)),
        (f"the links from h{host} to {' '.join(f'h{peer}' for peer in peers)}", between([host], peers)),
    ]
    place, links = dice.choice(places + [("everything", between(hosts, hosts))] * (2 if may_be_whole else 0))
    back = frozenset((receiver, sender) for sender, receiver in links)
    port = dice.choice([None, None, None, DATA, DATA, API, RAFT])
    loss_percent = dice.randint(10, 20) if dice.randrange(4) == 0 else 100
    return Fault(place, dice.choice([links, back, links | back, links | back]), switch, port, loss_percent)
