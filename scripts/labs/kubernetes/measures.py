"""The time from a claim to its running pod, and the memory of a node's pods. The figures never decide the result."""

import os
import re
import statistics
import time
import urllib.request
from collections import Counter
from contextlib import suppress
from pathlib import Path

from lab.process import kibibytes, require

from kubernetes.kube import TEST_LABEL, field
from kubernetes.lab import until
from kubernetes.release import Release
from kubernetes.workload import Pod, claim

CALLS = ("CreateVolume", "ControllerPublishVolume", "NodeStageVolume", "NodePublishVolume")
ROUNDS = 5
MANY = 50
STATUS_PERIOD_SECONDS = 10


def call_seconds(release: Release) -> dict[str, float]:
    """Returns the total time that the plugins have spent in each of CALLS."""
    totals = dict.fromkeys(CALLS, 0.0)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for pod in release.pods("csi-controller") + release.pods("csi-node", "node2"):
        plugin = next(container for container in pod["spec"]["containers"] if container["name"] == "plugin")
        url = f"http://{pod['status']['podIP']}:{plugin['ports'][0]['containerPort']}/metrics"
        with opener.open(url, timeout=60) as response:
            text = response.read().decode()
        for method, value in re.findall(r'^rpc_server_call_duration_seconds_sum\{.*/(\w+)".*\} (\S+)$', text, re.M):
            if method in CALLS:
                totals[method] += float(value)
    return totals


def memory(release: Release) -> str:
    """Returns the proportional set size of the processes of node2's client and plugin pods."""
    sizes: Counter[str] = Counter()
    for pid in release.lab.node2.cgroup.pids():
        with suppress(OSError, StopIteration):
            program, *arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
            if os.readlink(f"/proc/{pid}/fd/1").startswith("/memfd:pflex-"):
                name = "holders"
            elif Path(program).name in ("pflex", "pflex-csi"):
                name = arguments[0]
            elif program.endswith("registrar"):
                name = "registrar"
            else:
                continue
            sizes[name] += kibibytes(Path(f"/proc/{pid}/smaps_rollup"), "Pss")
    require({"sdc", "attachd", "node"} <= set(sizes), f"found only the processes {list(sizes)}")
    parts = ", ".join(f"{name} {size >> 10}" for name, size in sorted(sizes.items()))
    return f"{sizes.total() >> 10} MiB ({parts})"


def start(release: Release, names: list[str]) -> tuple[list[float], dict[str, float]]:
    """Returns each pod's time from the first claim until it runs, and the driver's time in each call."""
    before, started = call_seconds(release), time.monotonic()
    for name in names:
        claim(release.kube, name)
        Pod.create(release.kube, name, "node2", name)
    seconds: dict[str, float] = {}

    def all_run() -> bool:
        for pod in release.kube.find("Pod", f"{TEST_LABEL}&fieldSelector=status.phase=Running"):
            if (name := field(pod, "metadata.name")) in names:
                seconds.setdefault(name, time.monotonic() - started)
        return len(seconds) == len(names)

    until("the pods to run", all_run, 0.1 if len(names) == 1 else 1)
    calls = {call: total - before[call] for call, total in call_seconds(release).items()}
    require(all(calls.values()), f"the plugins' metrics lack calls: {calls}")
    return list(seconds.values()), calls


def one(release: Release) -> str:
    """Measures the time from one claim to its running pod, and the driver's share."""
    rounds = []
    for index in range(ROUNDS):
        rounds.append(start(release, [f"one{index}"]))
        # The kubelet mounts a volume only after its next status report, so the rounds are spread over that period.
        time.sleep(index * STATUS_PERIOD_SECONDS / ROUNDS)
    totals = sorted(seconds[0] for seconds, _ in rounds)
    share = statistics.median(sum(calls.values()) for _, calls in rounds)
    parts = ", ".join(f"{call} {statistics.median(calls[call] for _, calls in rounds):.3f}" for call in CALLS)
    spread = f"{totals[0]:.1f} to {totals[-1]:.1f}"
    return f"median of {ROUNDS}: {statistics.median(totals):.1f} s ({spread}), the driver {share:.2f} s ({parts})"


def many(release: Release) -> str:
    """Measures the time to start 50 claims at once on one node, and the memory of that node's pods."""
    for component in ("client", "csi-node"):
        release.kube.delete("Pod", release.pods(component, "node2")[0]["metadata"]["name"])
    release.wait_until_healthy()
    at_rest = memory(release)
    seconds, calls = start(release, [f"many{index}" for index in range(MANY)])
    require(len(release.lab.node2.volume_mounts()) == 2 * MANY, "not every volume is staged and published")
    parts = ", ".join(f"{call} {calls[call] / MANY:.2f}" for call in CALLS)
    return (
        f"median {statistics.median(seconds):.0f} s, last {max(seconds):.0f} s, "
        f"the driver {sum(calls.values()) / MANY:.1f} s per claim ({parts}); "
        f"memory at rest {at_rest}, with {MANY} volumes {memory(release)}"
    )
