"""A small client of the Kubernetes API. Polling with kubectl would cost more processor time than the pods use."""

import json
import ssl
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import Any

from lab.process import Failure, attempt, require, run

from kubernetes.lab import Lab, until

Object = dict[str, Any]
NAMESPACE = "default"
# Each kind's API version, and whether its objects are in a namespace.
KINDS = {
    **dict.fromkeys(("Pod", "PersistentVolumeClaim", "Secret", "Event", "ServiceAccount"), ("v1", True)),
    **dict.fromkeys(("Node", "PersistentVolume"), ("v1", False)),
    **dict.fromkeys(("StatefulSet", "DaemonSet", "Deployment"), ("apps/v1", True)),
    **dict.fromkeys(
        ("StorageClass", "VolumeAttributesClass", "VolumeAttachment", "CSINode"), ("storage.k8s.io/v1", False)
    ),
    "PodDisruptionBudget": ("policy/v1", True),
    "VolumeSnapshot": ("snapshot.storage.k8s.io/v1", True),
    "VolumeGroupSnapshot": ("groupsnapshot.storage.k8s.io/v1beta2", True),
    "VolumeGroupSnapshotClass": ("groupsnapshot.storage.k8s.io/v1beta2", False),
}
# The default label of new objects, by which they are deleted after each step.
TEST_LABEL = "pflex.io/test"


def field(value: Any, path: str) -> Any:
    """Returns the field at a path such as `status.phase`, or None."""
    for key in path.split("."):
        value = (value or {}).get(key)
    return value


def has_condition(item: Object | None, kind: str) -> bool:
    return any(one["type"] == kind and one["status"] == "True" for one in field(item, "status.conditions") or [])


class Kube:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self._opener: urllib.request.OpenerDirector | None = None

    def _connect(self) -> urllib.request.OpenerDirector:
        if not self._opener:
            config = json.loads((self.lab.directory / "kubeconfig").read_text())
            context = ssl.create_default_context(cafile=config["clusters"][0]["cluster"]["certificate-authority"])
            handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
            self._opener = urllib.request.build_opener(*handlers)
            self._opener.addheaders = [("Authorization", f"Bearer {config['users'][0]['user']['token']}")]
        return self._opener

    def request(self, method: str, path: str, body: Object | None = None) -> tuple[int, str]:
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        data = None if body is None else json.dumps(body).encode()
        url = f"https://{self.lab.node1.address}:6443{path}"
        request = urllib.request.Request(url, data, {"Content-Type": content_type}, method=method)
        try:
            with self._connect().open(request, timeout=120) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def _call(self, method: str, kind: str, suffix: str, body: Object | None = None) -> Object:
        """Returns an empty object if what is read or deleted does not exist."""
        version, is_namespaced = KINDS[kind]
        plural = kind.lower() + ("es" if kind.endswith("s") else "s")
        path = f"/api{'s' * ('/' in version)}/{version}{f'/namespaces/{NAMESPACE}' * is_namespaced}/{plural}{suffix}"
        status, text = self.request(method, path, body)
        if status == 404 and method in ("GET", "DELETE"):
            return {}
        require(status < 300, f"{method} {path}: {status} {text[:600]}")
        return dict(json.loads(text))

    def wait_until_serving(self) -> None:
        def is_serving() -> bool:
            require(self.lab.node1.is_running(), f"node1 has ended: {(self.lab.logs / 'node1.log').read_text()}")
            with suppress(OSError, ValueError, Failure):
                return bool(self.get("ServiceAccount", "default"))
            return False

        until("the API server", is_serving, 1)

    def get(self, kind: str, name: str) -> Object:
        return self._call("GET", kind, f"/{name}")

    def find(self, kind: str, labels: str = "") -> list[Object]:
        return list(self._call("GET", kind, f"?labelSelector={labels}").get("items", []))

    def create(self, kind: str, name: str, labels: Object | None = None, **fields: object) -> Object:
        metadata = {"name": name, "labels": labels or {TEST_LABEL: "true"}}
        return self._call(
            "POST", kind, "", {"apiVersion": KINDS[kind][0], "kind": kind, "metadata": metadata, **fields}
        )

    def patch(self, kind: str, name: str, **fields: object) -> None:
        self._call("PATCH", kind, f"/{name}", fields)

    def delete(self, kind: str, name: str) -> None:
        """Waits until the object is gone, or replaced by another of its name."""
        uid = field(self.get(kind, name), "metadata.uid")
        self._call("DELETE", kind, f"/{name}")
        until(f"{kind} {name} to go", lambda: not uid or field(self.get(kind, name), "metadata.uid") != uid)

    def delete_all(self, kind: str, labels: str) -> None:
        def are_gone() -> bool:
            items = self.find(kind, labels)
            if not all(field(item, "metadata.deletionTimestamp") for item in items):
                self._call("DELETE", kind, f"?labelSelector={labels}")
            return not items

        until(f"each {kind} with {labels} to go", are_gone)

    def wait(self, kind: str, name: str, path: str, value: object) -> Object:
        def matching() -> Object | None:
            item = self.get(kind, name)
            return item if field(item, path) == value else None

        return until(f"{path} of {kind} {name} to be {value}", matching)

    def wait_ready(self, kind: str, name: str, ready: bool = True) -> None:
        what = f"{kind} {name} to be {'ready' if ready else 'not ready'}"
        until(what, lambda: has_condition(self.get(kind, name), "Ready") == ready)

    def evict(self, pod: str, dry_run: bool = False) -> bool:
        """Returns whether the disruption budget allows it."""
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        path = f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction{'?dryRun=All' * dry_run}"
        status, text = self.request("POST", path, body)
        require(status in (200, 201, 429), f"the eviction of {pod}: {status} {text}")
        return status != 429

    def warning(self, kind: str, name: str, *words: str) -> str:
        """Waits for a warning about an object that contains these words."""
        uid = self.get(kind, name)["metadata"]["uid"]

        def matching() -> str | None:
            events = self._call("GET", "Event", f"?fieldSelector=involvedObject.uid={uid},type=Warning")["items"]
            return next((event["message"] for event in events if all(word in event["message"] for word in words)), None)

        return until(f"a warning about {name} with {words}", matching)

    def execute(self, pod: str, *command: object, container: str | None = None) -> str:
        return run("kubectl", "exec", pod, *(["--container", container] if container else []), "--", *command)

    def shell(self, pod: str, script: str) -> tuple[int, str]:
        """Returns the exit status and the output."""
        status, stdout, stderr = attempt("kubectl", "exec", pod, "--", "sh", "-c", script)
        return status, (stdout + stderr).strip()

    def save_state(self, directory: Path) -> None:
        """Saves the objects, the events and the containers' logs."""
        directory.mkdir(parents=True, exist_ok=True)
        for name, command in {
            "objects": ("get", "nodes,pods,pvc,pv,volumeattachments,pdb", "--output=wide"),
            "events": ("get", "events", "--sort-by=.metadata.creationTimestamp"),
            "descriptions": ("describe", "pods,pvc"),
        }.items():
            (directory / f"{name}.txt").write_text("".join(attempt("kubectl", "--request-timeout=20s", *command)[1:]))
        for node in self.lab.nodes:
            attempt("cp", "-rT", node.directory / "log" / "pods", directory / node.name)
