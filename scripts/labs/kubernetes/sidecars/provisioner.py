"""Creates a volume and its PersistentVolume for each claim, and deletes released volumes."""

import re
from argparse import Namespace
from base64 import b64decode
from contextlib import suppress
from dataclasses import dataclass

import kube
from driver import Driver, capabilities, format_quantity, parse_quantity
from kube import CLAIMS, STORAGE, VOLUMES, Failure, Json, NotFound

RESERVED = "csi.storage.k8s.io/"
PROVISIONED_BY = "pv.kubernetes.io/provisioned-by"


@dataclass
class Provisioner:
    driver: Driver
    options: Namespace

    def provision(self, claim: Json) -> None:
        metadata, wanted = claim["metadata"], claim["spec"]
        provisioner = metadata.get("annotations", {}).get("volume.kubernetes.io/storage-provisioner")
        if provisioner != self.driver.name or wanted.get("volumeName") or "deletionTimestamp" in metadata:
            return
        name = f"pvc-{metadata['uid']}"
        with suppress(NotFound):
            kube.get(VOLUMES, name)
            return
        storage_class = kube.get(f"{STORAGE}/storageclasses", wanted["storageClassName"])
        given = storage_class.get("parameters", {})
        names = {"pv.name": name, "pvc.name": metadata["name"], "pvc.namespace": metadata["namespace"]}
        parameters = {key: value for key, value in given.items() if not key.startswith(RESERVED)}
        if self.options.extra_create_metadata:
            parameters |= {RESERVED + key.replace(".", "/"): value for key, value in names.items()}

        def secret_reference(purpose: str) -> Json | None:
            templates = {key: given.get(f"{RESERVED}{purpose}-secret-{key}") for key in ("name", "namespace")}
            if not templates["name"]:
                return None
            return {key: re.sub(r"\$\{(.*?)}", lambda found: names[found[1]], text) for key, text in templates.items()}

        csi: Json = {"driver": self.driver.name}
        csi |= {f"node{step}SecretRef": secret_reference(f"node-{step.lower()}") for step in ("Stage", "Expand")}
        csi["readOnly"] = self.options.controller_publish_readonly and wanted["accessModes"] == ["ReadOnlyMany"]
        if wanted["volumeMode"] != "Block":
            csi["fsType"] = given.get(f"{RESERVED}fstype", self.options.default_fstype)
        copied = ("accessModes", "volumeMode", "storageClassName", "volumeAttributesClassName")
        spec = {key: wanted[key] for key in copied if wanted.get(key)}
        spec |= {"csi": csi, "claimRef": kube.reference(claim), "mountOptions": storage_class.get("mountOptions", [])}
        secret = secret_reference("provisioner")
        entries = kube.get("api/v1/secrets", **secret).get("data", {}) if secret else {}
        volume = self.driver.call(
            "CreateVolume",
            name=name,
            capacityRange={"requiredBytes": parse_quantity(wanted["resources"]["requests"]["storage"])},
            volumeCapabilities=capabilities(spec),
            parameters=parameters,
            secrets={key: b64decode(value).decode() for key, value in entries.items()},
            volumeContentSource=content_source(wanted.get("dataSource"), metadata["namespace"]),
            mutableParameters=mutable_parameters(wanted.get("volumeAttributesClassName")),
        )["volume"]
        csi |= {"volumeHandle": volume["volumeId"], "volumeAttributes": volume.get("volumeContext")}
        spec["capacity"] = {"storage": format_quantity(volume["capacityBytes"])}
        spec["persistentVolumeReclaimPolicy"] = storage_class["reclaimPolicy"]
        ownership = {"annotations": {PROVISIONED_BY: self.driver.name}, "finalizers": [kube.FINALIZER]}
        kube.call("POST", VOLUMES, {"metadata": {"name": name, **ownership}, "spec": spec})

    def delete(self, volume: Json) -> None:
        name, spec, phase = volume["metadata"]["name"], volume["spec"], volume["status"].get("phase")
        if volume["metadata"].get("annotations", {}).get(PROVISIONED_BY) != self.driver.name or phase == "Bound":
            return
        if phase == "Released" and spec["persistentVolumeReclaimPolicy"] == "Delete":
            attachments = kube.get(kube.ATTACHMENTS)["items"]
            if any(item["spec"]["source"].get("persistentVolumeName") == name for item in attachments):
                raise Failure(f"volume {name} is still attached")
            self.driver.call("DeleteVolume", volumeId=spec["csi"]["volumeHandle"])
            volume = kube.call("DELETE", kube.path(VOLUMES, name))
        if "deletionTimestamp" in volume["metadata"] and kube.has_finalizer(volume):
            kube.set_finalizer(VOLUMES, volume, False)


def mutable_parameters(class_name: str | None) -> Json:
    return kube.get(f"{STORAGE}/volumeattributesclasses", class_name)["parameters"] if class_name else {}


def volume_handle(claim_name: str, namespace: str) -> str:
    name = kube.get(CLAIMS, claim_name, namespace)["spec"].get("volumeName")
    if not name:
        raise Failure(f"claim {claim_name} is not bound")
    return str(kube.get(VOLUMES, name)["spec"]["csi"]["volumeHandle"])


def content_source(source: Json | None, namespace: str) -> Json | None:
    if not source:
        return None
    if source["kind"] == "PersistentVolumeClaim":
        return {"volume": {"volumeId": volume_handle(source["name"], namespace)}}
    status = kube.get(kube.SNAPSHOTS, source["name"], namespace).get("status", {})
    if not status.get("readyToUse"):
        raise Failure(f"snapshot {source['name']} is not ready")
    return {"snapshot": {"snapshotId": status["snapshotHandle"]}}
