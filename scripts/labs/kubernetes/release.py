"""A release of the Helm chart, and the pflex cluster in it."""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from lab import ROOT, loops
from lab.cli import Cli
from lab.process import Failure, run

from kubernetes.kube import TEST_LABEL, Kube, Object, field, has_condition
from kubernetes.lab import TIMEOUT_SECONDS, Node, until

CHART = ROOT / "deploy" / "helm" / "pflex"
SIDECARS = {
    **{role: f"csi-{role}" for role in ("provisioner", "attacher", "resizer", "snapshotter")},
    "registrar": "csi-node-driver-registrar",
}
IMAGE = {"repository": "localhost/pflex", "tag": "test", "pullPolicy": "Never"}
# The defaults would not fit on one small node.
SMALL = {"resources": {"requests": {"cpu": "10m", "memory": "64Mi"}}}
DISK_BYTES = 16 << 30
DISK_GROUP = 6


class Release(Cli):
    def __init__(self, kube: Kube, name: str = "pflex") -> None:
        super().__init__()
        self.kube = kube
        self.lab = kube.lab
        self.name = name
        self.has_real_sidecars = self.lab.sidecars.exists()

    def driver_values(self) -> Object:
        images = {role: program if self.has_real_sidecars else "stand-in" for role, program in SIDECARS.items()}
        csi: Object = {
            "images": {role: f"localhost/{image}:test" for role, image in images.items()},
            "modulesDir": "",
            "secretNamespaces": ["default"],
            "controller": {"replicas": 1, "nodeSelector": {"kubernetes.io/hostname": "node1"}},
        }
        if self.name == "pflex":
            return {"image": IMAGE, "csi": csi}
        csi |= {"driverName": f"{self.name}.pflex.io", "metricsPort": 8715}
        return {"image": IMAGE, "csi": csi, "client": {"ports": {"control": 8713, "management": 8714}}}

    def add_disks(self, node: Node | None = None, count: int = 3) -> list[str]:
        node = node or self.lab.node1
        disks = [node.add_disk(DISK_BYTES) for _ in range(count)]
        # On a real node udev does this.
        node.run("chgrp", DISK_GROUP, *disks)
        node.run("chmod", "660", *disks)
        return disks

    def helm(self, verb: str, values: Object, *options: str, chart: Path = CHART) -> None:
        file = self.lab.logs / f"values-{self.name}-{verb}.json"
        file.write_text(json.dumps(values, indent=2))
        limit = f"--timeout={TIMEOUT_SECONDS:.0f}s"
        run("helm", verb, self.name, chart, "--values", file, limit, *options, timeout=TIMEOUT_SECONDS + 60)

    def uninstall(self) -> None:
        """Also deletes the data."""
        run("helm", "uninstall", self.name, "--ignore-not-found")
        for kind in ("Pod", "PersistentVolumeClaim", "PersistentVolume", "Secret"):
            self.kube.delete_all(kind, f"app.kubernetes.io/instance={self.name}")
        for node in self.lab.nodes:
            if node.is_running():
                node.run("rm", "-rf", f"/var/lib/pflex-csi/{self.name}", f"/run/pflex-csi/{self.name}")

    def pods(self, component: str = "", node: str = "") -> list[Object]:
        labels = f"app.kubernetes.io/instance={self.name}"
        pods = self.kube.find("Pod", labels + f",app.kubernetes.io/component={component}" * bool(component))
        return [pod for pod in pods if not node or field(pod, "spec.nodeName") == node]

    @property
    def command(self) -> Sequence[object]:
        """The CLI runs in the pod of an MDM that is ready now."""

        def running() -> list[Object]:
            pods = [pod for pod in self.pods("mdm") if not field(pod, "metadata.deletionTimestamp")]
            return [pod for pod in pods if has_condition(pod, "ContainersReady")]

        pod = until("a ready MDM", running)[0]["metadata"]["name"]
        return ("kubectl", "exec", pod, "--container", "mdm", "--", "pflex")

    def volume(self, claim: str) -> Object:
        return dict(self.query("volume", "show", self.kube.get("PersistentVolumeClaim", claim)["spec"]["volumeName"]))

    def leader(self) -> str:
        members = self.query("cluster", "status")["members"]
        return str(next(member["address"] for member in members if member["role"] == "leader").split(".")[0])

    def wait_until_ready(self) -> None:
        def are_ready() -> bool:
            labels = f"app.kubernetes.io/instance={self.name}"
            sets = [
                item for kind in ("StatefulSet", "Deployment", "DaemonSet") for item in self.kube.find(kind, labels)
            ]
            wanted = sum(
                field(item, "spec.replicas") or field(item, "status.desiredNumberScheduled") or 0 for item in sets
            )
            pods = self.pods()
            ready = [
                pod for pod in pods if has_condition(pod, "Ready") and not field(pod, "metadata.deletionTimestamp")
            ]
            return len(ready) == len(pods) == wanted

        until(f"the pods of {self.name} to be ready", are_ready, 1)

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            with suppress(Failure):
                return bool(self.query("status")["health"] == "ok")
            return False

        self.wait_until_ready()
        until("`pflex status` to be ok", is_healthy, 2)

    def delete_workloads(self) -> None:
        kinds = ["StatefulSet", "Pod", "PersistentVolumeClaim", *["VolumeGroupSnapshot"] * self.has_real_sidecars]
        for kind in (*kinds, "VolumeSnapshot"):
            self.kube.delete_all(kind, TEST_LABEL)

        def volumes() -> list[Object]:
            return [volume for volume in self.kube.find("PersistentVolume") if "csi" in volume["spec"]]

        until("the PersistentVolumes to go", lambda: not volumes())
        for kind in ("StorageClass", "VolumeAttributesClass", "Secret"):
            self.kube.delete_all(kind, TEST_LABEL)

    def wait_until_nothing_is_left(self) -> None:
        nodes = [node for node in self.lab.nodes if node.is_running()]
        until("the volumes to go", lambda: not self.query("volume", "list"), 2)
        until("the snapshots to go", lambda: not self.query("snapshot", "list"), 2)
        until("the mounts to go", lambda: not any(node.volume_mounts() for node in nodes))
        until("the attachments to go", lambda: not any(node.attachment_ids() for node in nodes))

    def attached_devices(self) -> dict[int, str]:
        """Returns the loop devices of all attachments, and those that the kubelets have put over them."""
        attachments = set().union(*(node.attachment_ids() for node in self.lab.nodes))
        return loops.owned(None, attachments)
