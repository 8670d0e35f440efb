"""Steps on a second release, which has an MDM and a server on node2. They run the commands of the manual."""

import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

from lab import CACHE, ROOT
from lab.process import attempt, require, run

from kubernetes.kube import TEST_LABEL, field
from kubernetes.lab import OUTSIDE_ADDRESS, TIMEOUT_SECONDS, until
from kubernetes.release import SMALL, Release
from kubernetes.workload import CLAIM, Pod, claim

PAGE = ROOT / "docs/guides/kubernetes-backups.md"
NAME = "spread"
ENDPOINT = f"http://{OUTSIDE_ADDRESS}:9000"
# What a reader of the manual would fill in.
SUBSTITUTIONS = {
    "pflex-mdm": f"{NAME}-mdm",
    "pflex-sds": f"{NAME}-sds",
    "instance=pflex": f"instance={NAME}",
    "https://s3.example.com": ENDPOINT,
    "--every 1d": "--every 1m",
    "shop": "default",
    "volume manifest": f"volume manifest --driver-name {NAME}.pflex.io --storage-class {NAME} --reclaim-policy Delete",
}


def installed(main: Release) -> Release:
    release, lab = Release(main.kube, NAME), main.lab
    if not release.pods():
        values = release.driver_values() | {"antiAffinity": "preferred", "mdm": SMALL, "sds": SMALL}
        values |= {"sdc": {"replicas": 0}, "mgmt": {"replicas": 0}}
        nodes = (lab.node1, lab.node1, lab.node2)
        values["nodes"] = [{"name": node.name, "devices": release.add_disks(node, 1)} for node in nodes]
        release.helm("install", values, "--wait")
    release.wait_until_healthy()
    return release


def manual(heading: str) -> list[str]:
    """Returns the shell blocks of a section."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    for old, new in SUBSTITUTIONS.items():
        section = section.replace(old, new)
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


def follow(release: Release, *blocks: str) -> None:
    script = 'cd "$0"; exec </dev/null\n' + "".join(blocks)
    run("bash", "-e", "-o", "pipefail", "-c", script, release.lab.directory, timeout=TIMEOUT_SECONDS)


def drain(main: Release) -> str:
    """The node of the MDM leader and a server is drained. Its pod moves, and another keeps writing."""
    release, kube = installed(main), main.kube
    for name in ("staying", "moving"):
        claim(kube, name, NAME)
    staying = Pod.create(kube, "staying", "node1", "staying", writes=True).progresses()
    moving = Pod.of_stateful_set(kube, "moving", "moving", "node2").progresses()
    require(field(kube.get("Pod", moving.name), "spec.nodeName") == "node2", "the pod is not on node2")
    members = release.query("cluster", "status")["members"]
    release.query("mdm", "transfer-leader", next(it["id"] for it in members if f"{NAME}-mdm-2." in it["address"]))
    acked = moving.acked()
    try:
        run("kubectl", "drain", "node2", "--ignore-daemonsets", "--delete-emptydir-data", timeout=TIMEOUT_SECONDS)
        require(not release.pods("mdm", "node2") + release.pods("sds", "node2"), "an MDM or server is still there")
        moved = Pod(kube, kube.wait("Pod", moving.name, "spec.nodeName", "node1")).progresses()
        require(moved.numbers("acked")[0] >= acked, "writes are missing")
        require(not kube.evict(f"{NAME}-mdm-0", dry_run=True), "a second MDM can be evicted")
        staying.progresses()
    finally:
        run("kubectl", "uncordon", "node2")
    release.wait_until_healthy()
    return f"longest pause {staying.progresses().longest_pause():.1f} s"


def lost_mdms(main: Release) -> str:
    """All MDMs lose their volumes under a running pod, and are restored from an older backup."""
    release, kube = installed(main), main.kube
    follow(release, manual("Backups")[1])
    claim(kube, "data", NAME)
    load = Pod.create(kube, "load", "node2", "data", writes=True).progresses()
    kube.patch("StatefulSet", f"{NAME}-mdm", spec={"replicas": 0})
    until("the MDMs to stop", lambda: not release.pods("mdm"))
    for node in main.lab.nodes:
        node.run("sh", "-c", f"rm -rf /var/lib/pflex-csi/{NAME}/mdm-*")
    kube.patch("StatefulSet", f"{NAME}-mdm", spec={"replicas": 3})
    until("the first MDM to wait", lambda: "waiting" in attempt("kubectl", "logs", f"{NAME}-mdm-0", "-c", "join")[1], 1)

    follow(release, *manual("Lost MDMs"))
    load.progresses()
    release.wait_until_healthy()
    require(len(release.query("cluster", "status")["members"]) == 3, "the other MDMs have not joined")
    claim(kube, "new", NAME)
    Pod.create(kube, "new", "node1", "new", writes=True).progresses()
    return f"the pod continued after {load.longest_pause():.0f} s"


@contextmanager
def bucket(release: Release) -> Iterator[None]:
    """Runs MinIO outside Kubernetes."""
    lab, secret = release.lab, secrets.token_hex(20)
    cgroup, directory = lab.cgroup.child("s3"), lab.directory / f"s3-{secrets.token_hex(4)}"
    (directory / "backups").mkdir(parents=True)
    (lab.directory / "s3.txt").write_text(f"aws_access_key_id = test\naws_secret_access_key = {secret}\n")
    program = os.environ.get("PFLEX_MINIO") or CACHE / "minio-server" / "bin" / "minio"
    settings = [f"HOME={lab.directory}", "MINIO_ROOT_USER=test", f"MINIO_ROOT_PASSWORD={secret}"]
    settings += [f"MINIO_{name}=off" for name in ("UPDATE", "BROWSER", "CALLHOME_ENABLE")]
    address = f"--address={ENDPOINT.removeprefix('http://')}"
    cgroup.spawn(lab.logs / "s3.log", "env", *settings, program, "server", address, directory)
    try:
        until("MinIO", lambda: attempt("curl", "--fail", "--noproxy", "*", f"{ENDPOINT}/minio/health/cluster")[0] == 0)
        yield
    finally:
        cgroup.remove()


def restore(main: Release) -> str:
    """A claim is backed up by its class, the installation is lost, and the data returns from the bucket."""
    release, kube = installed(main), main.kube
    with bucket(release):
        follow(release, manual("Backups")[0])
        kube.create("StorageClass", "saved", provisioner=f"{NAME}.pflex.io", parameters={"backupSchedule": "daily"})
        claim(kube, "orders", "saved")
        pod = Pod.create(kube, "load", "node2", "orders", writes=True).progresses()
        acked, checksum = pod.acked(), pod.run("head -c 8388608 /dev/urandom | tee /data/file | md5sum && sync")
        written = datetime.now(UTC)

        def is_backed_up() -> bool:
            backups = release.query("backup", "list", "--claim", "default/orders")
            return any(datetime.fromisoformat(backup["taken_at"]) > written for backup in backups)

        until("a scheduled backup", is_backed_up, 3)
        cluster = release.query("status")["cluster_id"]
        release.delete_workloads()
        release.uninstall()

        require(installed(main).query("status")["cluster_id"] != cluster, "the old cluster is back")
        follow(release, manual("Backups")[0], *manual("Restoring claims"))
    kube.patch(CLAIM, "orders", metadata={"labels": {TEST_LABEL: "true"}})
    reader = Pod.create(kube, "reader", "node1", "orders").running()
    require(reader.run("md5sum </data/file") == checksum and reader.check() >= acked, "the restored data differs")
    release.delete_workloads()
    release.uninstall()
    return "in a new installation"
