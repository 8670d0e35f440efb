"""A minimal Kubernetes client: requests, a watch that reconciles each object, and leader election."""

import json
import os
import ssl
import threading
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

Json = dict[str, Any]

CLAIMS = "api/v1/persistentvolumeclaims"
VOLUMES = "api/v1/persistentvolumes"
STORAGE = "apis/storage.k8s.io/v1"
ATTACHMENTS = f"{STORAGE}/volumeattachments"
SNAPSHOTS = "apis/snapshot.storage.k8s.io/v1/volumesnapshots"
SNAPSHOT_CLASSES = "apis/snapshot.storage.k8s.io/v1/volumesnapshotclasses"
FINALIZER = "test.pflex.io/sidecar"
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
# The reasons of warning events, and how their messages begin.
FAILURES = {
    "ProvisioningFailed": "failed to provision volume",
    "VolumeFailedDelete": "failed to delete volume",
    "VolumeResizeFailed": "failed to expand volume",
    "VolumeModifyFailed": "failed to modify volume",
    "SnapshotFailed": "failed to create or delete snapshot",
}
LEASE_SECONDS = 15
MAX_RETRY_SECONDS = 8

leading = threading.Event()


class Failure(Exception):
    """A failed step, which is retried."""


class NotFound(Failure):
    """The API server answered 404."""


def path(resource: str, name: str = "", namespace: str = "") -> str:
    group, plural = resource.rsplit("/", 1)
    return "/".join(part for part in (group, namespace and f"namespaces/{namespace}", plural, name) if part)


def call(method: str, target: str, body: Json | None = None) -> Json:
    with send(method, target, body) as response:
        return dict(json.load(response))


def get(resource: str, name: str = "", namespace: str = "") -> Json:
    return call("GET", path(resource, name, namespace))


def patch(resource: str, item: Json, **change: Json) -> None:
    """Applies a merge patch, to the status subresource if it changes the status, and refreshes `item`."""
    target = path(resource, item["metadata"]["name"], item["metadata"].get("namespace", ""))
    item.update(call("PATCH", target + ("/status" if "status" in change else ""), change))


def has_finalizer(item: Json) -> bool:
    return FINALIZER in item["metadata"].get("finalizers", [])


def set_finalizer(resource: str, item: Json, present: bool, **metadata: Json) -> None:
    if has_finalizer(item) != present:
        names = sorted(set(item["metadata"].get("finalizers", [])) ^ {FINALIZER})
        version = item["metadata"]["resourceVersion"]
        patch(resource, item, metadata={"finalizers": names, "resourceVersion": version, **metadata})


def spawn(function: Callable[..., None], *arguments: str) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Controller:
    """Reconciles each changed object until that succeeds, with at most one thread per object."""

    def __init__(self, resource: str, reconcile: Callable[[Json], None], failure_reason: str) -> None:
        self.resource, self.reconcile, self.failure_reason = resource, reconcile, failure_reason
        self.lock = threading.Lock()
        # For each object with a thread: whether it changed since the thread read it.
        self.changed: dict[str, bool] = {}

    def watch(self) -> None:
        while leading.wait():
            try:
                # Version 0 starts with all cached objects. Without a version, the API server first waits for its
                # cache to be current, which times out on a quiet resource with Debian 12's etcd.
                with send("GET", f"{self.resource}?watch=1&resourceVersion=0&timeoutSeconds=600", timeout=660) as lines:
                    for event in map(json.loads, lines):
                        if event["type"] == "ERROR":
                            raise Failure(event["object"]["message"])
                        if event["type"] in ("ADDED", "MODIFIED"):
                            metadata = event["object"]["metadata"]
                            self.enqueue(path(self.resource, metadata["name"], metadata.get("namespace", "")))
            except Exception as error:
                print(f"watch of {self.resource} failed: {error}", flush=True)
                time.sleep(MAX_RETRY_SECONDS)

    def enqueue(self, target: str) -> None:
        with self.lock:
            if target not in self.changed:
                spawn(self.work, target)
            self.changed[target] = True

    def work(self, target: str) -> None:
        delay = 0.25
        while leading.wait():
            with self.lock:
                if not self.changed[target]:
                    del self.changed[target]
                    return
                self.changed[target] = False
            item: Json = {}
            try:
                with suppress(NotFound):
                    item = call("GET", target)
                if item:
                    self.reconcile(item)
            except Exception as error:
                print(f"{target}: {type(error).__name__}: {error}", flush=True)
                if item and self.failure_reason:
                    with suppress(Failure, OSError):
                        warn(item, self.failure_reason, f"{FAILURES[self.failure_reason]}: {error}")
                time.sleep(delay)
                delay = min(2 * delay, MAX_RETRY_SECONDS)
                self.enqueue(target)


def hold_lease(name: str) -> None:
    """Keeps `leading` set while this process holds the Lease. Never returns."""
    leases, identity = "apis/coordination.k8s.io/v1/leases", str(uuid.uuid4())
    namespace = (ACCOUNT / "namespace").read_text()
    while True:
        try:
            try:
                lease, method, target = get(leases, name, namespace), "PUT", path(leases, name, namespace)
            except NotFound:
                lease, method, target = {"metadata": {"name": name}}, "POST", path(leases, "", namespace)
            held = lease.get("spec")
            age = time.time() - datetime.fromisoformat(held["renewTime"]).timestamp() if held else 0
            if not held or held["holderIdentity"] == identity or age > LEASE_SECONDS:
                call(method, target, lease | {"spec": {"holderIdentity": identity, "renewTime": now()}})
                leading.set()
            else:
                leading.clear()
        except (Failure, OSError) as error:
            print(f"lease {name} was not renewed: {error}", flush=True)
            leading.clear()
        time.sleep(LEASE_SECONDS / 3)


def reference(item: Json) -> Json:
    names = {key: item["metadata"].get(key) for key in ("name", "namespace", "uid")}
    return names | {"apiVersion": item["apiVersion"], "kind": item["kind"]}


def warn(item: Json, reason: str, message: str) -> None:
    event = {"metadata": {"generateName": "sidecar."}, "involvedObject": reference(item), "firstTimestamp": now()}
    target = path("api/v1/events", namespace=item["metadata"].get("namespace", "default"))
    call("POST", target, event | {"lastTimestamp": now(), "type": "Warning", "reason": reason, "message": message})


def now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


@cache
def tls_context() -> ssl.SSLContext:
    return ssl.create_default_context(cafile=ACCOUNT / "ca.crt")


def send(method: str, target: str, body: Json | None = None, timeout: int = 60) -> Any:
    url = f"https://{os.environ['KUBERNETES_SERVICE_HOST']}:{os.environ['KUBERNETES_SERVICE_PORT']}/{target}"
    headers = {
        "Authorization": f"Bearer {(ACCOUNT / 'token').read_text().strip()}",
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    request = urllib.request.Request(url, json.dumps(body).encode() if body else None, headers, method=method)
    # An image may inherit proxy variables from its build, and the API server is never behind a proxy.
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls_context())
    try:
        return urllib.request.build_opener(*handlers).open(request, timeout=timeout)
    except urllib.error.HTTPError as error:
        kind = NotFound if error.code == 404 else Failure
        raise kind(f"{method} {target}: {error.read().decode().strip()}") from None
