"""Steps that install and upgrade the chart."""

import json
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lab import ROOT
from lab.cli import Cli
from lab.process import attempt, require, run

from kubernetes.kube import Object, field, has_condition
from kubernetes.lab import OUTSIDE_ADDRESS, until
from kubernetes.release import CHART, IMAGE, SMALL, Release
from kubernetes.workload import Pod, claim

PREVIOUS_COMMIT = "c3f46c6a"
# How long to watch for something that must not happen. The operator acts within a few seconds.
WATCH_SECONDS = 20


def install(release: Release) -> str:
    """`helm install --wait` alone gives a healthy cluster on node1's disks, a pool and the classes."""
    values = release.driver_values() | {"antiAffinity": "preferred", "mdm": SMALL, "sds": SMALL, "sdc": {"replicas": 0}}
    values["nodes"] = [{"name": "node1", "devices": [disk]} for disk in release.add_disks()]
    started = time.monotonic()
    release.helm("install", values, "--wait")
    seconds = time.monotonic() - started
    release.wait_until_healthy()
    kinds = [component["kind"] for component in release.query("status")["components"]]
    require(kinds.count("mdm") == kinds.count("sds") == 3, f"the components are {kinds}")
    require([pool["name"] for pool in release.query("pool", "list")] == ["default"], "the pool is missing")
    require(release.kube.get("StorageClass", release.name), "the StorageClass is missing")
    statuses = [status for pod in release.pods() for status in pod["status"]["containerStatuses"]]
    require(not (restarted := [one["name"] for one in statuses if one["restartCount"]]), f"{restarted} restarted")
    return f"helm took {seconds:.0f} s"


def join(release: Release) -> str:
    """node2 starts, and joins by itself."""
    if not release.lab.node2.is_running():
        release.lab.node2.start()
    until("node2's plugin", lambda: field(release.kube.get("CSINode", "node2"), "spec.drivers"))
    release.wait_until_healthy()
    clients = {client["name"]: client["status"] for client in release.query("sdc", "list")}
    require(clients == {"k8s-node1": "ACTIVE", "k8s-node2": "ACTIVE"}, f"the clients are {clients}")
    until("the tokens to be removed", lambda: not release.kube.get("Secret", "pflex-join-client").get("data"))
    return "2 active clients"


@contextmanager
def held_down(release: Release, pod: str) -> Iterator[None]:
    """Deletes a pod, and keeps its successor from being scheduled."""
    release.kube.patch("Node", "node1", spec={"unschedulable": True})
    try:
        release.kube.delete("Pod", pod)
        yield
    finally:
        release.kube.patch("Node", "node1", spec={"unschedulable": False})


def running(release: Release, component: str) -> set[str]:
    pods = [pod for pod in release.pods(component) if not field(pod, "metadata.deletionTimestamp")]
    return {pod["metadata"]["uid"] for pod in pods if has_condition(pod, "ContainersReady")}


def wait_for_rollout(release: Release, old: set[str]) -> None:
    """Waits until these pods are replaced, and fails if two MDMs or two servers are down at once."""

    def is_complete() -> bool:
        for component in ("mdm", "sds"):
            require(len(running(release, component)) >= 2, f"two {component} pods are down at once")
        return not old & {pod["metadata"]["uid"] for pod in release.pods()}

    until("all pods to be replaced", is_complete)
    release.wait_until_healthy()


def upgrade(release: Release) -> str:
    """`helm upgrade` waits while an MDM is down, then replaces all pods under load, one MDM or server at a time."""
    claim(release.kube, "data")
    load = Pod.create(release.kube, "load", "node2", "data", writes=True).progresses()
    old = {pod["metadata"]["uid"] for pod in release.pods()}
    with held_down(release, "pflex-mdm-1"):
        others = running(release, "mdm")
        old |= {until("the pending MDM", lambda: release.kube.get("Pod", "pflex-mdm-1"))["metadata"]["uid"]}
        release.helm("upgrade", {"env": {"TEST_REVISION": secrets.token_hex(4)}}, "--reuse-values")
        time.sleep(WATCH_SECONDS)
        require(len(others) == 2 and running(release, "mdm") == others, "an MDM was restarted while another was down")
        load.progresses()
    started = time.monotonic()
    wait_for_rollout(release, old)
    seconds = time.monotonic() - started
    return f"all pods replaced in {seconds:.0f} s, longest pause {load.progresses().longest_pause():.1f} s"


def eviction(release: Release) -> str:
    """No server can be evicted while data is degraded, although all pods run, and no MDM while another is down."""
    kube = release.kube
    claim(kube, "data")
    load = Pod.create(kube, "load", "node2", "data", writes=True).progresses()
    until("an eviction to be allowed", lambda: kube.evict("pflex-sds-1", dry_run=True))
    release.query("rebuild", "pause")
    try:
        with held_down(release, "pflex-sds-0"):
            load.run("dd if=/dev/urandom of=/data/file bs=1M count=32 conv=fsync")
        until("all servers to run", lambda: len(running(release, "sds")) == 3)
        for _ in range(WATCH_SECONDS):
            require(not kube.evict("pflex-sds-1", dry_run=True), "a server can be evicted while data is degraded")
            time.sleep(1)
        require(degraded := release.query("status")["pgs_degraded"], "no data is degraded")
    finally:
        release.query("rebuild", "resume")
    until("the eviction of a server", lambda: kube.evict("pflex-sds-1"))
    require(not kube.evict("pflex-sds-2"), "two servers were evicted at once")
    release.wait_until_healthy()
    with held_down(release, "pflex-mdm-2"):
        until("the MDM to be pending", lambda: field(kube.get("Pod", "pflex-mdm-2"), "status.phase") == "Pending")
        load.progresses()
        require(not kube.evict("pflex-mdm-0"), "an MDM was evicted while another was down")
    release.wait_until_healthy()
    load.progresses()
    return f"refused while {degraded} placement groups were degraded"


def use_once(release: Release) -> None:
    """Writes to a claim of a second release on one node, and reads it on the other."""
    claim(release.kube, "data", release.name)
    pod = Pod.create(release.kube, "load", "node2", "data", writes=True).progresses()
    acked = pod.acked()
    pod.delete()
    require(Pod.create(release.kube, "reader", "node1", "data").running().check() >= acked, "writes are missing")
    release.delete_workloads()


def add_local_volumes(release: Release) -> None:
    """Stands in for the StorageClass that the previous chart needs."""
    node = release.lab.node1
    directories = [f"/var/lib/pflex-csi/{release.name}/state{index}" for index in range(7)]
    node.run("mkdir", "-p", *directories)
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}]}
    for index, path in enumerate(directories + release.add_disks()):
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "volumeMode": "Filesystem" if path in directories else "Block",
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        }
        release.kube.create(
            "PersistentVolume", f"local{index}", {"app.kubernetes.io/instance": release.name}, spec=spec
        )


def old_chart(main: Release) -> str:
    """A cluster of the previous release's chart, set up by hand, is upgraded, keeps its volume and serves claims."""
    kube, release = main.kube, Release(main.kube, "old")
    release.uninstall()
    add_local_volumes(release)
    local = {"storageClass": "local"}
    values: Object = {role: SMALL | {"state": local} for role in ("mdm", "sds", "sdc")}
    values |= {"image": IMAGE, "antiAffinity": "preferred", "mgmt": {"replicas": 0}}
    values["sds"]["devices"] = local
    with tempfile.TemporaryDirectory() as directory:
        run("git", "-C", ROOT, "archive", f"--output={directory}/chart.tar", f"{PREVIOUS_COMMIT}:deploy/helm/pflex")
        run("tar", "-xf", f"{directory}/chart.tar", "-C", directory)
        by_hand: Object = {"operator": {"enabled": False}, "csi": {"enabled": False}}
        release.helm("install", values | by_hand, chart=Path(directory))
    kube.wait_ready("Pod", "old-mdm-0")
    members = ["mdm:old-mdm-1", "mdm:old-mdm-2", "sdc:old-sdc-0", *(f"sds:old-sds-{index}" for index in range(3))]
    script = 'kubectl exec old-mdm-0 -- pflex-container secret old-join "$@" | kubectl apply -f -'
    run("bash", "-o", "pipefail", "-c", script, "-", *members)
    kube.patch("Secret", "old-join", metadata={"labels": {"app.kubernetes.io/instance": release.name}})
    for member in members:
        # A change of the pod makes the kubelet read the Secret now, and not within a minute or two.
        kube.patch("Pod", member.partition(":")[2], metadata={"annotations": {"test": "refresh"}})
    release.wait_until_ready()
    release.query("pool", "create", "mine", "--domain", "default")
    release.query("volume", "create", "kept", "--size", "1GiB", "--pool", "mine")
    release.wait_until_healthy()
    cluster = release.query("status")["cluster_id"]

    old = running(release, "mdm") | running(release, "sds")
    release.helm("upgrade", values | release.driver_values())
    # As the chart's notes say: the first new MDM pod brings the operator.
    kube.delete("Pod", "old-mdm-2")
    wait_for_rollout(release, old)
    require(release.query("status")["cluster_id"] == cluster, "the upgrade has made a new cluster")
    use_once(release)
    require([volume["name"] for volume in release.query("volume", "list")] == ["kept"], "the volumes have changed")
    require([pool["name"] for pool in release.query("pool", "list")] == ["mine"], "the pools have changed")
    release.uninstall()
    return f"from {PREVIOUS_COMMIT}"


def external(main: Release) -> str:
    """The driver alone serves claims from a cluster outside Kubernetes."""
    lab, release = main.lab, Release(main.kube, "external")
    directory, cgroup, binary = lab.directory / "outside", lab.cgroup.child("outside"), os.environ["PFLEX"]
    mdm, tls = f"{OUTSIDE_ADDRESS}:8001", directory / "mdm" / "tls"
    pflex = Cli("env", f"PFLEX_TLS={tls}", f"PFLEX_MDM={mdm}", binary).pflex

    release.uninstall()
    cgroup.remove()
    shutil.rmtree(directory, ignore_errors=True)
    run(binary, "cluster", "init", "--for-service", "--address", OUTSIDE_ADDRESS, "--data-dir", directory / "mdm")
    cgroup.spawn(lab.logs / "outside-mdm.log", binary, "mdm", "--config", directory / "mdm" / "mdm.toml")
    token = pflex("cluster", "join-token", "create", "--role=sds", "--name=sds1", "-o", "name")
    options = ("--address", OUTSIDE_ADDRESS, "--data-dir", directory / "sds", "--device", directory / "disk")
    cgroup.spawn(lab.logs / "outside-sds.log", binary, "sds", "--join", token, *options, "--device-size=16GiB")
    until("the server's device", lambda: pflex("device", "list", "-o", "name"))
    pflex("pool", "create", "default", "--domain=default", "--copies=1")
    for role in ("operator", "admin"):
        key = json.loads(pflex("key", "create", role, "--role", role, "-o", "json"))["key"]
        entries = {"api-key": key, "ca-cert.pem": (tls / "ca-cert.pem").read_text()}
        labels = {"app.kubernetes.io/instance": release.name}
        main.kube.create("Secret", f"external-{role}", labels, stringData=entries)

    values = {"external": {"mdm": [mdm], "secret": "external-operator", "adminSecret": "external-admin"}}
    release.helm("install", release.driver_values() | values, "--wait")
    require(not release.pods("mdm") and not release.pods("sds"), "the chart has started a cluster")
    use_once(release)
    require(len(pflex("sdc", "list", "-o", "name").split()) == 2, "not both nodes have joined")
    require(not pflex("volume", "list", "-o", "name"), "a volume is left")
    release.uninstall()
    cgroup.remove()
    return "2 nodes joined"


def platforms(release: Release) -> str:
    """The API server accepts the chart's quota for GKE and its SELinux options."""
    render = ("helm", "template", "platforms", CHART, "--set=csi.driverName=platforms.pflex.io")
    require("ResourceQuota" not in run(*render), "the chart has a quota outside GKE")
    text = run(*render, "--kube-version=v1.34.1-gke.1", "--set=seLinuxOptions.type=spc_t")
    require("ResourceQuota" in text and text.count("spc_t") == 5, "the quota or the SELinux options are missing")
    (file := release.lab.logs / "platforms.yaml").write_text(text)
    run("kubectl", "create", "--dry-run=server", "--validate=strict", "--filename", file)
    return "in a dry run"


def sanity(release: Release) -> str:
    """csi-sanity passes for ext4, XFS and raw block volumes."""
    status, stdout, stderr = attempt(ROOT / "scripts" / "test" / "csi-sanity.sh", timeout=3600)
    (release.lab.logs / "csi-sanity.log").write_text(stdout + stderr)
    require(status == 0, (stdout + stderr)[-1500:])
    return "; ".join(line for line in stdout.splitlines() if not line.startswith(" "))
