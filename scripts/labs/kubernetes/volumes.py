"""Steps that use the features of claims, without faults."""

import json
import secrets

from lab.process import require

from kubernetes.kube import TEST_LABEL, field, has_condition
from kubernetes.lab import until
from kubernetes.release import Release
from kubernetes.workload import CLAIM, Pod, claim, expand, snapshot, snapshot_source, storage_class


def checker(release: Release) -> str:
    """The load notices a flipped byte, a lost write and another writer."""
    pod = Pod.create(release.kube, "checker", "node1").running()
    pod.run("load write /old a 100 && cp /old /good && load write /good a 600")
    require(pod.check("/good") == 700, "the load miscounts its records")
    for plant, finding in {
        "printf planted | dd of=/bad bs=1 seek=9000 conv=notrunc; load check /bad": "wrong checksum",
        "dd if=/old of=/bad bs=4096 skip=7 seek=7 count=1 conv=notrunc; load check /bad": "lost write",
        "load write /bad a >/log & until grep -q acked /log; do sleep 0.1; done; "
        "load write /other b 1300 && dd if=/other of=/bad conv=notrunc; wait $! || ! cat /log": "FAILED",
    }.items():
        status, output = release.kube.shell(pod.name, f"cp /good /bad; {plant}")
        require(status and finding in output, f"`{plant}` went unnoticed: {output[-300:]}")
    return "3 planted faults found"


def ext4(release: Release) -> str:
    """ext4 with fsGroup, mount options, labels and statistics; it grows while no pod uses it."""
    kube = release.kube
    claim(kube, "ext4", storage_class(kube, "options", {}, mountOptions=["noatime", "commit=7"]))
    user = {"runAsUser": 1234, "runAsGroup": 1234, "fsGroup": 4321}
    pod = Pod.create(kube, "ext4", "node2", "ext4", writes=True, securityContext=user).progresses()
    kind, options = pod.mount()
    require(kind == "ext4" and {"noatime", "commit=7"} <= set(options), f"mounted as {kind} with {options}")
    require((owner := pod.run("stat -c %u:%g /data/load")) == "1234:4321", f"the file belongs to {owner}")

    labels = release.query("label", "list", "volume", release.volume("ext4")["name"])
    found = {label["key"]: label["value"] for label in labels}
    require(found.items() >= {"namespace": "default", "claim": "ext4"}.items(), f"the labels are {found}")

    def capacity() -> int | None:
        pods = json.loads(kube.request("GET", "/api/v1/nodes/node2/proxy/stats/summary")[1])["pods"]
        volumes = [volume for one in pods if one["podRef"]["uid"] == pod.uid for volume in one.get("volume", [])]
        return next((volume["capacityBytes"] >> 20 for volume in volumes), None)

    require(until("the kubelet's statistics", capacity, 3) == pod.mebibytes(), "the kubelet reports another size")

    acked = pod.acked()
    pod.delete()
    until("the volume to be unmapped", lambda: not release.volume("ext4")["mappings"], 2)
    expand(kube, "ext4", "2Gi")
    until("the volume to grow", lambda: has_condition(kube.get(CLAIM, "ext4"), "FileSystemResizePending"))
    pod = Pod.create(kube, "ext4", "node1", "ext4").running()
    require(pod.check() >= acked, "acknowledged writes are missing on the other node")
    kube.wait(CLAIM, "ext4", "status.capacity.storage", "2Gi")
    require((size := pod.mebibytes()) > 1800, f"the file system has {size} MiB")
    return f"grew to {size} MiB"


def clone(release: Release) -> str:
    """A larger clone of a claim that is in use has its data and the new size, and outlives it."""
    kube = release.kube
    claim(kube, "source")
    source = Pod.create(kube, "source", "node2", "source", writes=True).progresses()
    acked = source.acked()
    claim(kube, "clone", size="2Gi", dataSource={"kind": CLAIM, "name": "source"})
    pod = Pod.create(kube, "clone", "node2", "clone").running()
    require((newest := pod.check()) >= acked, f"the clone ends at record {newest}, before {acked}")
    require((size := pod.mebibytes()) > 1800, f"the clone's file system has {size} MiB")
    name = release.volume("source")["name"]
    source.progresses().delete()
    kube.delete(CLAIM, "source")
    until("the source to go", lambda: not kube.get("PersistentVolume", name))
    require(pod.check() == newest, "the clone has changed with its source")
    return f"{newest} records, {size} MiB"


def block(release: Release) -> str:
    """Two nodes take turns on a raw ReadWriteMany volume, which then grows."""
    kube = release.kube
    claim(kube, "shared", mode="ReadWriteMany", volumeMode="Block")
    pods = [Pod.create(kube, node.name, node.name, "shared", block=True) for node in release.lab.nodes]
    for turn, pod in enumerate([pod.running() for pod in pods] * 2):
        require(pod.check("/dev/data") == turn * 50, f"{pod.name} does not see the other node's writes")
        pod.run(f"load write /dev/data {pod.name} 50")
    expand(kube, "shared", "2Gi")
    until("the new size", lambda: all(int(pod.run("blockdev --getsize64 /dev/data")) == 2 << 30 for pod in pods), 2)
    pods[0].delete()
    until("one mapping to go", lambda: release.volume("shared")["mapped_to"] == ["k8s-node2"], 2)
    pods[1].run("load write /dev/data node2 50")
    return f"{pods[1].check('/dev/data')} records"


def read_only(release: Release) -> str:
    """Two nodes read a ReadOnlyMany claim, and neither can write. One whose journal needs a replay is refused."""
    kube = release.kube
    claim(kube, "source")
    source = Pod.create(kube, "source", "node1", "source", writes=True).progresses()
    claim(kube, "dirty", mode="ReadOnlyMany", dataSource=snapshot(kube, "mounted", "source"))
    Pod.create(kube, "dirty", "node2", "dirty")
    kube.warning("Pod", "dirty", "MountDevice", "journal")
    acked = source.acked()
    source.delete()
    until("the source to be unmapped", lambda: not release.volume("source")["mappings"], 2)
    claim(kube, "readers", mode="ReadOnlyMany", dataSource=snapshot(kube, "unmounted", "source"))
    for pod in [Pod.create(kube, node.name, node.name, "readers") for node in release.lab.nodes]:
        require(pod.running().check() >= acked, f"{pod.name} lacks acknowledged writes")
        require("Read-only file system" in kube.shell(pod.name, "touch /data/new")[1], f"{pod.name} can write")
    access = [mapping["access"] for mapping in release.volume("readers")["mappings"]]
    require(access == ["ro", "ro"], f"the mappings are {access}")
    return "2 read-only mappings"


def single_pod(release: Release) -> str:
    """Two pods of a node share a ReadWriteOnce claim. With ReadWriteOncePod the second waits for the first."""
    kube = release.kube
    claim(kube, "node")
    claim(kube, "pod", mode="ReadWriteOncePod")
    first = Pod.create(kube, "first", "node2", "pod", "node", writes=True).progresses()
    first.run("load write /data1/load first 9")
    require(Pod.create(kube, "beside", "node2", "node").running().check() == 9, "the pods see different data")
    second = Pod.create(kube, "second", "node2", "pod", writes=True)
    kube.warning("Pod", "second", "ReadWriteOncePod")
    acked = first.progresses().acked()
    first.delete()
    require(second.progresses().numbers("resumed")[0] >= acked, "acknowledged writes are missing")
    return "the second pod waited"


def group_snapshot(release: Release) -> str:
    """A group snapshot of two claims under dependent writes shows one instant."""
    kube = release.kube
    for name in ("first", "second"):
        claim(kube, name)
    pod = Pod.create(kube, "writer", "node2", "first", "second").running()
    pod.run("(while load write /data/load a 1 && load write /data1/load a 1; do :; done) >/log 2>&1 &")
    until("some writes", lambda: "acked 3" in pod.run("cat /log"))
    spec = {"volumeGroupSnapshotClassName": "pflex", "source": {"selector": {"matchLabels": {TEST_LABEL: "true"}}}}
    kube.create("VolumeGroupSnapshot", "group", spec=spec)
    kube.wait("VolumeGroupSnapshot", "group", "status.readyToUse", True)
    require("FAILED" not in pod.run("cat /log"), "the load has failed")
    pod.delete()
    for member in kube.find("VolumeSnapshot"):
        source = snapshot_source(kube, member["metadata"]["name"])
        claim(kube, f"{field(member, 'spec.source.persistentVolumeClaimName')}-copy", dataSource=source)
    pod = Pod.create(kube, "reader", "node2", "first-copy", "second-copy").running()
    first, second = pod.check("/data/load"), pod.check("/data1/load")
    require(second >= 2 and first - second in (0, 1), f"the copies end at records {first} and {second}")
    return f"records {first} and {second}"


def limits(release: Release) -> str:
    """The limits of a StorageClass, and then of a VolumeAttributesClass, reach the mapping of a running pod."""
    kube = release.kube

    def mapped() -> tuple[int, int]:
        mapping = release.volume("limited")["mappings"][0]
        return mapping["iops_limit"], mapping["bandwidth_limit_bytes"]

    claim(kube, "limited", storage_class(kube, "limited", {"iopsLimit": "900", "bandwidthLimit": "50MiB"}))
    pod = Pod.create(kube, "limited", "node2", "limited", writes=True).progresses()
    require(mapped() == (900, 50 << 20), f"the limits are {mapped()}")
    parameters = {"iopsLimit": "2000", "bandwidthLimit": "80MiB"}
    kube.create("VolumeAttributesClass", "faster", driverName="csi.pflex.io", parameters=parameters)
    kube.patch(CLAIM, "limited", spec={"volumeAttributesClassName": "faster"})
    kube.wait(CLAIM, "limited", "status.currentVolumeAttributesClassName", "faster")
    require(mapped() == (2000, 80 << 20), f"the changed limits are {mapped()}")
    pod.progresses().delete()
    Pod.create(kube, "limited", "node1", "limited", writes=True).progresses()
    require(mapped() == (2000, 80 << 20), f"on the other node the limits are {mapped()}")
    return "900 IOPS, then 2000"


def encryption(release: Release) -> str:
    """An encrypted claim survives its client's restart. With a wrong key its pod waits, and an event says why."""
    kube = release.kube
    key = secrets.token_hex(32)
    kube.create("Secret", "key", stringData={"key": key})
    parameters = {"encrypted": "true"}
    for user in ("provisioner", "node-stage"):
        prefix = f"csi.storage.k8s.io/{user}-secret"
        parameters |= {f"{prefix}-name": "key", f"{prefix}-namespace": "default"}
    claim(kube, "secret", storage_class(kube, "encrypted", parameters))
    pod = Pod.create(kube, "secret", "node2", "secret", writes=True).progresses()
    require(release.volume("secret")["encrypted"], "the volume is not encrypted")
    kube.delete("Pod", release.pods("client", "node2")[0]["metadata"]["name"])
    acked = pod.progresses().acked()
    pod.delete()

    kube.patch("Secret", "key", stringData={"key": secrets.token_hex(32)})
    pod = Pod.create(kube, "wrong", "node1", "secret")
    message = kube.warning("Pod", "wrong", "MountDevice", "key")
    require(field(kube.get("Pod", "wrong"), "status.phase") == "Pending", "the pod runs with a wrong key")
    kube.patch("Secret", "key", stringData={"key": key})
    require(pod.running().check() >= acked, "acknowledged writes are missing")
    logs = release.lab.directory.glob("node?/log/pods/*/*/*.log")
    require(not (leaks := [log for log in logs if key in log.read_text()]), f"the key is in {leaks}")
    return message.rpartition("desc = ")[2]


def bad_claims(release: Release) -> str:
    """Claims that cannot be served stay pending, with an event that names the code and the cause."""
    kube = release.kube
    claim(kube, "parameter", storage_class(kube, "parameter", {"replicas": "3"}))
    claim(kube, "pool", storage_class(kube, "pool", {"pool": "missing"}))
    claim(kube, "limit", storage_class(kube, "limit", {"iopsLimit": "fast"}))
    claim(kube, "keyless", storage_class(kube, "keyless", {"encrypted": "true"}))
    claim(kube, "btrfs", storage_class(kube, "btrfs", {"csi.storage.k8s.io/fstype": "btrfs"}))
    claim(kube, "huge", size="4Ei")
    claim(kube, "shared", mode="ReadWriteMany")
    expected = {
        "parameter": ("InvalidArgument", "replicas", "iopsLimit"),
        "pool": ("InvalidArgument", "missing"),
        "limit": ("InvalidArgument", "iopsLimit", "fast"),
        "keyless": ("InvalidArgument", "Secret"),
        "btrfs": ("InvalidArgument", "btrfs", "xfs"),
        "huge": ("OutOfRange",),
        "shared": ("InvalidArgument", "Block"),
    }
    messages = {name: kube.warning(CLAIM, name, "rpc error") for name in expected}
    (release.lab.logs / "bad-claims.txt").write_text("".join(f"{name}: {text}\n" for name, text in messages.items()))
    for name, words in expected.items():
        require(all(word in messages[name] for word in words), f"{name} lacks one of {words}: {messages[name]}")
    require(not release.query("volume", "list"), "a bad claim has made a volume")
    return f"{len(expected)} claims refused"


def refused_expansion(release: Release) -> str:
    """An expansion beyond the pool's limit is refused, and a smaller one then succeeds."""
    kube = release.kube
    claim(kube, "grown")
    kube.wait(CLAIM, "grown", "status.phase", "Bound")
    expand(kube, "grown", "100Ti")
    kube.warning(CLAIM, "grown", "over-commit")
    expand(kube, "grown", "2Gi")
    until("the volume to grow", lambda: release.volume("grown")["size_bytes"] == 2 << 30, 2)
    return "grew to 2 GiB"
