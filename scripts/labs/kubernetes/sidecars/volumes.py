"""Attaches, expands, modifies and snapshots existing volumes."""

import kube
from driver import Driver, capabilities, format_quantity, parse_quantity
from kube import ATTACHMENTS, CLAIMS, SNAPSHOTS, STORAGE, VOLUMES, Failure, Json
from provisioner import mutable_parameters, volume_handle

# A VolumeAttachment keeps both ids, because its CSINode and PersistentVolume may be deleted before it.
NODE_ID = "csi.alpha.kubernetes.io/node-id"
VOLUME_ID = "test.pflex.io/volume-id"


def attach(driver: Driver, attachment: Json) -> None:
    if attachment["spec"]["attacher"] != driver.name:
        return
    deleted = "deletionTimestamp" in attachment["metadata"]
    try:
        if deleted and kube.has_finalizer(attachment):
            ids = attachment["metadata"]["annotations"]
            driver.call("ControllerUnpublishVolume", volumeId=ids[VOLUME_ID], nodeId=ids[NODE_ID])
            kube.set_finalizer(ATTACHMENTS, attachment, False)
        elif not deleted and not attachment["status"]["attached"]:
            publish(driver, attachment)
    except Failure as error:
        field = "detachError" if deleted else "attachError"
        kube.patch(ATTACHMENTS, attachment, status={field: {"message": str(error)}})
        raise


def publish(driver: Driver, attachment: Json) -> None:
    spec = kube.get(VOLUMES, attachment["spec"]["source"]["persistentVolumeName"])["spec"]
    node = attachment["spec"]["nodeName"]
    registered = kube.get(f"{STORAGE}/csinodes", node)["spec"].get("drivers") or []
    node_id = next((entry["nodeID"] for entry in registered if entry["name"] == driver.name), None)
    if not node_id:
        raise Failure(f"driver {driver.name} is not registered on node {node}")
    handle = spec["csi"]["volumeHandle"]
    kube.set_finalizer(ATTACHMENTS, attachment, True, annotations={NODE_ID: node_id, VOLUME_ID: handle})
    response = driver.call(
        "ControllerPublishVolume",
        volumeId=handle,
        nodeId=node_id,
        volumeCapability=capabilities(spec)[0],
        readonly=spec["csi"].get("readOnly", False),
        volumeContext=spec["csi"].get("volumeAttributes"),
    )
    status = {"attached": True, "attachmentMetadata": response.get("publishContext"), "attachError": None}
    kube.patch(ATTACHMENTS, attachment, status=status)


def resize(driver: Driver, claim: Json) -> None:
    """Expands the volume, then hands over to the kubelet, which acts only on the state NodeResizePending."""
    status, requested = claim["status"], claim["spec"]["resources"]["requests"]["storage"]
    size = parse_quantity(requested)
    if status.get("phase") != "Bound" or size <= parse_quantity(status["capacity"]["storage"]):
        return
    state = status.get("allocatedResourceStatuses", {}).get("storage", "")
    if state.startswith("NodeResize") and (
        state == "NodeResizeInProgress" or size <= parse_quantity(status["allocatedResources"]["storage"])
    ):
        return
    if not (volume := bound_volume(driver, claim)):
        return
    started = resize_status("ControllerResizeInProgress", "Resizing") | {"allocatedResources": {"storage": requested}}
    kube.patch(CLAIMS, claim, metadata={"resourceVersion": claim["metadata"]["resourceVersion"]}, status=started)
    response = driver.call(
        "ControllerExpandVolume",
        volumeId=volume["spec"]["csi"]["volumeHandle"],
        capacityRange={"requiredBytes": size},
        volumeCapability=capabilities(volume["spec"])[0],
    )
    capacity = {"capacity": {"storage": format_quantity(response["capacityBytes"])}}
    kube.patch(VOLUMES, volume, spec=capacity)
    if response.get("nodeExpansionRequired"):
        kube.patch(CLAIMS, claim, status=resize_status("NodeResizePending", "FileSystemResizePending"))
    else:
        finished = {**capacity, "allocatedResourceStatuses": None, "conditions": None}
        annotations = {"volume.kubernetes.io/node-expansion-not-required": "true"}
        kube.patch(CLAIMS, claim, metadata={"annotations": annotations}, status=finished)


def resize_status(state: str, condition: str) -> Json:
    return {"allocatedResourceStatuses": {"storage": state}, "conditions": [{"type": condition, "status": "True"}]}


def modify(driver: Driver, claim: Json) -> None:
    name = claim["spec"].get("volumeAttributesClassName")
    if not name or claim["status"].get("currentVolumeAttributesClassName") == name:
        return
    if volume := bound_volume(driver, claim):
        handle = volume["spec"]["csi"]["volumeHandle"]
        driver.call("ControllerModifyVolume", volumeId=handle, mutableParameters=mutable_parameters(name))
        kube.patch(VOLUMES, volume, spec={"volumeAttributesClassName": name})
        kube.patch(CLAIMS, claim, status={"currentVolumeAttributesClassName": name})


def bound_volume(driver: Driver, claim: Json) -> Json | None:
    if claim["status"].get("phase") != "Bound":
        return None
    volume = kube.get(VOLUMES, claim["spec"]["volumeName"])
    return volume if volume["spec"].get("csi", {}).get("driver") == driver.name else None


def snapshot(driver: Driver, item: Json) -> None:
    """Also does the snapshot controller's part. The handle is in the status: there is no VolumeSnapshotContent."""
    metadata, spec, handle = item["metadata"], item["spec"], item.get("status", {}).get("snapshotHandle")
    if "deletionTimestamp" in metadata:
        if handle and kube.has_finalizer(item):
            driver.call("DeleteSnapshot", snapshotId=handle)
        kube.set_finalizer(SNAPSHOTS, item, False)
    elif not handle:
        snapshot_class = kube.get(kube.SNAPSHOT_CLASSES, spec["volumeSnapshotClassName"])
        kube.set_finalizer(SNAPSHOTS, item, snapshot_class["deletionPolicy"] == "Delete")
        try:
            created = driver.call(
                "CreateSnapshot",
                name=f"snapshot-{metadata['uid']}",
                sourceVolumeId=volume_handle(spec["source"]["persistentVolumeClaimName"], metadata["namespace"]),
                parameters=snapshot_class.get("parameters"),
            )["snapshot"]
        except Failure as error:
            kube.patch(SNAPSHOTS, item, status={"readyToUse": False, "error": {"message": str(error)}})
            raise
        status = {"snapshotHandle": created["snapshotId"], "restoreSize": format_quantity(created["sizeBytes"])}
        kube.patch(SNAPSHOTS, item, status=status | {"readyToUse": created.get("readyToUse", False), "error": None})
