"""Claims, snapshots, and pods that use them."""

from datetime import datetime
from itertools import pairwise

from lab.process import require

from kubernetes.kube import TEST_LABEL, Kube, Object, field
from kubernetes.lab import until

CLAIM = "PersistentVolumeClaim"


def storage_class(kube: Kube, name: str, parameters: Object, **fields: object) -> str:
    fields |= {"provisioner": "csi.pflex.io", "allowVolumeExpansion": True, "parameters": parameters}
    kube.create("StorageClass", name, None, **fields)
    return name


def claim(
    kube: Kube, name: str, class_name: str = "pflex", size: str = "1Gi", mode: str = "ReadWriteOnce", **spec: object
) -> None:
    spec |= {"storageClassName": class_name, "accessModes": [mode], "resources": {"requests": {"storage": size}}}
    kube.create(CLAIM, name, spec=spec)


def expand(kube: Kube, name: str, size: str) -> None:
    kube.patch(CLAIM, name, spec={"resources": {"requests": {"storage": size}}})


def snapshot(kube: Kube, name: str, source: str) -> Object:
    """Returns the `dataSource` of a claim that restores it."""
    spec = {"volumeSnapshotClassName": "pflex", "source": {"persistentVolumeClaimName": source}}
    kube.create("VolumeSnapshot", name, spec=spec)
    return snapshot_source(kube, name)


def snapshot_source(kube: Kube, name: str) -> Object:
    kube.wait("VolumeSnapshot", name, "status.readyToUse", True)
    return {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name}


def pod_spec(claims: list[str], writes: bool = False, block: bool = False) -> Object:
    """The first claim is at /data, or at /dev/data if it is a block volume. The others are at /data1 and so on."""
    names = ["data" + str(index or "") for index in range(len(claims))]
    container: Object = {
        "name": "load",
        "image": "localhost/load:test",
        "command": ["sh", "-c", "trap exit TERM; sleep 2147483647 & wait"],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
    }
    if writes:
        container["command"] = ["load", "write", "/dev/data" if block else "/data/load", "$(NODE)"]
    if block:
        container["volumeDevices"] = [{"name": name, "devicePath": f"/dev/{name}"} for name in names]
    else:
        container["volumeMounts"] = [{"name": name, "mountPath": f"/{name}"} for name in names]
    return {
        "containers": [container],
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 2,
        "volumes": [
            {"name": name, "persistentVolumeClaim": {"claimName": source}}
            for name, source in zip(names, claims, strict=True)
        ],
    }


class Pod:
    def __init__(self, kube: Kube, pod: Object) -> None:
        self.kube = kube
        self.name: str = pod["metadata"]["name"]
        self.uid: str = pod["metadata"]["uid"]

    @staticmethod
    def create(
        kube: Kube, name: str, node: str, *claims: str, writes: bool = False, block: bool = False, **spec: object
    ) -> "Pod":
        spec |= pod_spec(list(claims), writes, block) | {"nodeSelector": {"kubernetes.io/hostname": node}}
        return Pod(kube, kube.create("Pod", name, spec=spec))

    @staticmethod
    def of_stateful_set(kube: Kube, name: str, source: str, preferred_node: str) -> "Pod":
        """Returns a writer that Kubernetes replaces if its node is lost."""
        node = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [preferred_node]}]}
        affinity = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": node}]}
        labels = {TEST_LABEL: "true", "app": name}
        spec = pod_spec([source], writes=True) | {"affinity": {"nodeAffinity": affinity}}
        template = {"metadata": {"labels": labels}, "spec": spec}
        kube.create("StatefulSet", name, spec={"selector": {"matchLabels": labels}, "template": template})
        return Pod(kube, until(f"the pod of {name}", lambda: kube.get("Pod", f"{name}-0")))

    def running(self) -> "Pod":
        self.kube.wait("Pod", self.name, "status.phase", "Running")
        return self

    def delete(self) -> None:
        self.kube.delete("Pod", self.name)

    def run(self, script: str) -> str:
        return self.kube.execute(self.name, "sh", "-c", script)

    def check(self, path: str = "/data/load") -> int:
        """Verifies the records, and returns the number of the newest."""
        return int(self.run(f"load check {path}").split()[0])

    def mebibytes(self) -> int:
        """Returns the size of the file system."""
        blocks, size = self.run("stat -f -c '%b %S' /data").split()
        return int(blocks) * int(size) >> 20

    def mount(self) -> tuple[str, list[str]]:
        """Returns the type and the options of the file system."""
        words = self.run("grep ' /data ' /proc/mounts").split()
        return words[2], words[3].split(",")

    def log(self) -> list[str]:
        """Reads the node's disk, which also works while the node is partitioned."""
        files = sorted(self.kube.lab.directory.glob(f"node?/log/pods/*_{self.uid}/load/*.log"))
        return [line for file in files for line in file.read_text().split("\n")[:-1]]

    def output(self) -> list[str]:
        return [line.split(" ", 3)[-1] for line in self.log()]

    def longest_pause(self) -> float:
        times = [datetime.fromisoformat(line.split()[0]) for line in self.log()]
        return max(later - earlier for earlier, later in pairwise(times)).total_seconds()

    def numbers(self, word: str) -> list[int]:
        return [int(line.split()[1]) for line in self.output() if line.startswith(word)]

    def acked(self) -> int:
        return max(self.numbers("acked"), default=0)

    def progresses(self, restarts: int = 0) -> "Pod":
        """Waits for new writes, and fails if the load has found an error or was restarted."""
        start = self.acked()

        def has_progressed() -> bool:
            pod = self.kube.get("Pod", self.name)
            require(field(pod, "metadata.uid") == self.uid, f"the pod {self.name} was replaced")
            failures = [line for line in self.output() if line.startswith("FAILED")]
            require(not failures, f"the load of {self.name}: {failures[:1]}")
            counts = [status["restartCount"] for status in field(pod, "status.containerStatuses") or []]
            require(sum(counts) <= restarts, f"the container of {self.name} was restarted")
            return self.acked() >= start + 5 and field(pod, "status.phase") == "Running"

        until(f"the load of {self.name} to progress", has_progressed)
        return self
