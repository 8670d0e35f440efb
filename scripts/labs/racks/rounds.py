"""Rounds of faults. Each ends with a healthy cluster, and returns a summary."""

import time
from collections.abc import Sequence
from typing import Any

from lab.process import Background, require, wait_for
from racks.faults import DATA, Fault, Hosts, Layout, is_acceptable
from racks.testbed import CLIENTS, Testbed

# The promise of docs/troubleshooting/network.md.
MAX_WAIT_SECONDS = 10.0
# A client must get through all its chunks once a fault is this old.
SETTLED_SECONDS = 8.0
PASS_SECONDS = 6.0
CAUSES = {"path-avoided", "link-down", "link-lossy", "server-unreachable", "server-down"}


def break_network(testbed: Testbed, faults: Sequence[Fault]) -> str:
    site, layout = testbed.site, testbed.layout()
    what, choices, before = "; ".join(map(str, faults)), layout.choices(faults), site.status()
    epochs, connections = _epochs(testbed), testbed.connections()
    testbed.reset_waits()
    site.set_faults(faults)
    served = _served(testbed, choices)
    waits = {number: round(testbed.longest_wait(frozenset({number})), 1) for number in sorted(CLIENTS)}
    due = [sorted(choice) for choice in choices]
    require(is_acceptable(choices, served), f"{what}: any of {due} must be served, but the waits are {waits}")
    summary = f"{what}: {sorted(served)} served, of {due}; IO waited {testbed.longest_wait(served):.1f} s"
    if choices:
        _check_status(testbed, layout, faults, served)
    if len(faults) == 1:
        _check_calm(testbed, what, before, epochs)
    site.set_faults([])
    testbed.recover()
    require(testbed.connections() == connections, f"{what}: an application lost its connection")
    return summary


def cut_power(testbed: Testbed, rack: Hosts) -> str:
    hosts = [testbed.site.hosts[number] for number in sorted(rack)]
    summary = testbed.power_off(hosts)
    require(testbed.longest_wait(CLIENTS - rack) <= MAX_WAIT_SECONDS, f"without {hosts[0].rack}: {summary}")
    for job in [Background("a start", host.power_on) for host in hosts]:
        job.result()
    testbed.recover()
    return f"{hosts[0].rack} loses its power: {summary}"


def _epochs(testbed: Testbed) -> dict[str, int]:
    return {pg["id"]: pg["epoch"] for pg in testbed.site.admin().query("pg", "list")}


def _check_calm(testbed: Testbed, what: str, before: Any, epochs: dict[str, int]) -> None:
    """Only the balancing of primaries may change a PG while one switch works. Each pass explains one epoch."""
    most = max(new - epochs[pg] for pg, new in _epochs(testbed).items())
    events, status = testbed.site.admin().query("event", "list", "--limit=200"), testbed.site.status()
    passes = sum(event["kind"] == "pg.lead" and event["revision"] > before["revision"] for event in events)
    require(status["term"] == before["term"], f"{what}: the MDMs held an election")
    require(most <= passes and not status["pgs_degraded"], f"{what}: a replica was evicted")


def _served(testbed: Testbed, choices: Sequence[Hosts]) -> Hosts:
    time.sleep(SETTLED_SECONDS)
    marks, deadline = testbed.marks(), time.monotonic() + MAX_WAIT_SECONDS + PASS_SECONDS
    while True:
        time.sleep(0.25)
        passed = testbed.passed_since(marks)
        served = frozenset(it for it in passed if testbed.applications[it].longest_wait() <= MAX_WAIT_SECONDS)
        if is_acceptable(choices, served) or time.monotonic() > deadline:
            return served


def _check_status(testbed: Testbed, layout: Layout, faults: Sequence[Fault], served: Hosts) -> None:
    """A fault between two servers of a PG must be named, and only a suspect may be down."""
    pairs = {(one, other) for hosts in layout.replicas for one in hosts for other in hosts}
    is_felt = any(fault.hits(one, other, DATA) for fault in faults for one, other in pairs)
    cut = {f"sds h{end}" for end in layout.suspects(faults)}

    def is_named() -> bool:
        reasons = [it for it in testbed.site.status(served)["reasons"] if it["severity"] != "info"]
        blamed = {reason["object"] for reason in reasons if reason["code"] == "server-down"}
        require(blamed <= cut, f"{'; '.join(map(str, faults))}: status blames {sorted(blamed - cut)}")
        return not is_felt or any(reason["code"] in CAUSES for reason in reasons)

    wait_for(f"status to name {'; '.join(map(str, faults))}", is_named, 0.5)
