"""Steps in which pods and nodes fail under a verifying load."""

import time
from collections.abc import Callable

from lab import loops
from lab.process import require

from kubernetes.kube import field
from kubernetes.lab import until
from kubernetes.release import Release
from kubernetes.workload import CLAIM, Pod, claim, expand, snapshot, storage_class

OUT_OF_SERVICE = {"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"}


def scenario(release: Release) -> str:
    """A load on XFS survives a snapshot, a restore, an expansion, and the deletion of each kind of pod."""
    kube = release.kube
    claim(kube, "data", storage_class(kube, "xfs", {"csi.storage.k8s.io/fstype": "xfs"}))
    load = Pod.create(kube, "load", "node2", "data", writes=True).progresses()
    require(load.mount()[0] == "xfs", "the file system is not XFS")

    before = load.acked()
    source = snapshot(kube, "snapshot", "data")
    # One more write may be complete, but not yet in the log.
    after = load.acked() + 1
    load.progresses()
    claim(kube, "restored", "xfs", "2Gi", dataSource=source)
    restored = Pod.create(kube, "restored", "node2", "restored").running()
    require(
        before <= (newest := restored.check()) <= after, f"the snapshot has record {newest}, not {before} to {after}"
    )
    require((size := restored.mebibytes()) > 1800, f"the restored file system has {size} MiB")

    expand(kube, "data", "3Gi")
    kube.wait(CLAIM, "data", "status.capacity.storage", "3Gi")
    require((size := load.progresses().mebibytes()) > 2800, f"the expanded file system has {size} MiB")

    for component, node in (
        ("mdm", ""),
        ("sds", ""),
        ("client", "node2"),
        ("csi-node", "node2"),
        ("csi-controller", ""),
    ):
        victim = release.leader() if component == "mdm" else release.pods(component, node)[0]["metadata"]["name"]
        kube.delete("Pod", victim)
        load.progresses()
        release.wait_until_healthy()
        load.progresses()
    require(restored.check() == newest, "the restored claim has changed")
    return f"{load.acked()} writes, longest pause {load.longest_pause():.1f} s"


def lose_node(release: Release, cut: Callable[[], None], keeps_writing: bool) -> str:
    kube, node = release.kube, release.lab.node2
    claim(kube, "data")
    old = Pod.of_stateful_set(kube, "load", "data", node.name).progresses()
    require(node.volume_mounts(), "the pod is not on node2")
    devices = release.attached_devices()
    cut()
    try:
        kube.wait_ready("Node", node.name, False)
        if keeps_writing:
            old.progresses()
        taints = kube.get("Node", node.name)["spec"].get("taints", [])
        kube.patch("Node", node.name, spec={"taints": [*taints, OUT_OF_SERVICE]})
        tainted = time.monotonic()
        until("a new pod", lambda: field(kube.get("Pod", old.name), "metadata.uid") not in (None, old.uid))
        replaced = time.monotonic() - tainted
        new = Pod(kube, kube.get("Pod", old.name)).running()
        seconds = time.monotonic() - tainted
        resumed = new.progresses().numbers("resumed")[0]
        require(release.volume("data")["mapped_to"] == ["k8s-node1"], "the volume is still mapped to node2")
        require(old.acked() <= resumed, f"node2 wrote record {old.acked()} after node1 had resumed at {resumed}")
        if keeps_writing:
            until("the old pod's IO to fail", lambda: any(line.startswith("FAILED") for line in old.output()))
    finally:
        node.connect()
        kube.wait_ready("Node", node.name)
        kube.patch("Node", node.name, spec={"taints": None})
    until("node2 to clear its mounts", lambda: not node.volume_mounts())
    until("node2 to clear its devices", lambda: not node.attachment_ids() and not loops.remaining(devices))
    release.wait_until_healthy()

    # The new pod's page cache could hide a late write to the file system's metadata, so node2 mounts it afresh.
    acked = new.progresses().acked()
    kube.delete("StatefulSet", "load")
    new.delete()
    reader = Pod.create(kube, "reader", node.name, "data").running()
    newest, writer = reader.run("load check /data/load").split()
    require(int(newest) >= acked and writer == "node1", f"the last record is {newest} by {writer}, not {acked}")
    return f"running {seconds:.1f} s after the taint, of which Kubernetes took {replaced:.1f} s to replace the pod"


def node_loss(release: Release) -> str:
    """node2 loses the API server but keeps writing. The out-of-service taint fences it, and it later cleans up."""
    return lose_node(release, release.lab.node2.disconnect_from_kubernetes, keeps_writing=True)


def node_cut(release: Release) -> str:
    """Like node-loss, with node2's whole network down, so that its last IO is still pending when it returns."""
    return lose_node(release, release.lab.node2.disconnect, keeps_writing=False)


def reboot(release: Release) -> str:
    """node2 loses power under load. After its start the pod continues, with every acknowledged write."""
    kube, node = release.kube, release.lab.node2
    claim(kube, "data")
    claim(kube, "raw", volumeMode="Block")
    pods = [Pod.create(kube, name, node.name, name, writes=True, block=name == "raw") for name in ("data", "raw")]
    for pod in pods:
        pod.progresses()
    node.power_off()
    acked = [pod.acked() for pod in pods]
    node.start()
    started = time.monotonic()
    for pod, newest in zip(pods, acked, strict=True):
        require(pod.progresses(restarts=1).numbers("resumed")[-1] >= newest, f"{pod.name} has lost writes")
    seconds = time.monotonic() - started
    release.wait_until_healthy()
    return f"writing again {seconds:.0f} s after the start"
