"""Performs the actions with valid requests, which generated ones seldom are, and checks roles and response schemas.

usage: actions.py DOCUMENT URL, with API keys in ADMIN_KEY, OPERATOR_KEY and MONITOR_KEY
"""

import os
import re
import sys
import time
from typing import Any

import schemathesis
from schemathesis.specs.openapi.checks import content_type_conformance, response_schema_conformance

ADMIN_ONLY = re.compile(
    r"(users|keys|projects|settings|join-tokens|backup-targets|peers|hosts|gateways)/.*|.*/join|alerts/(?!acknowledge).*"
    r"|cluster/(?!transfer).*|backups/(create-metadata|delete)|backup-schedules/set|replications/(failover|demote)"
    r"|devices/discard|nodes/(set-witness|.*upgrade)|servers/confirm-off"
)
# These contact an address from a request, or need several MDMs, an open alert or replicas that differ. Only their
# roles are checked.
NOT_PERFORMED = re.compile(r"alerts/.*|cluster/(add|replace|remove)|volumes/keep-replicas")


class Console:
    def __init__(self, document: str, url: str) -> None:
        self.schema = schemathesis.openapi.from_path(document)
        self.url = url
        paths = self.schema.raw_schema["paths"]
        self.actions = {path.removeprefix("/api/v1/") for path in paths if "post" in paths[path]}
        self.performed: set[str] = set()

    def call(self, role: str, method: str, path: str, statuses: set[int], **parts: Any) -> Any:
        case = self.schema[f"/api/v1/{path}"][method].Case(**parts)
        key = os.environ[f"{role.upper()}_KEY"]
        response = case.call(base_url=self.url, headers={"Authorization": f"Bearer {key}"}, timeout=60)
        assert response.status_code in statuses, f"{path} as {role}: {response.status_code} {response.text}"
        case.validate_response(response, checks=[content_type_conformance, response_schema_conformance])
        return response.json()

    def post(self, action: str, status: int = 200, /, **body: object) -> Any:
        """Performs an action with the lowest role that is meant to have it."""
        self.performed.add(action)
        role = "admin" if ADMIN_ONLY.fullmatch(action) else "operator"
        return self.call(role, "POST", action, {status}, body=body, media_type="application/json")

    def run_job(self, action: str, /, **body: object) -> Any:
        """Performs an action that starts a backup job, and returns the job once it has succeeded."""
        job = self.post(action, **body)["object"]
        deadline = time.monotonic() + 120
        while job["state"] in ("queued", "running") and time.monotonic() < deadline:
            time.sleep(0.2)
            job = self.call("monitor", "GET", "backup-jobs/{name}", {200}, path_parameters={"name": str(job["id"])})
        assert job["state"] == "succeeded", job
        return job

    def check_roles(self) -> None:
        for action in sorted(self.actions):
            for role in ["monitor", "operator"] if ADMIN_ONLY.fullmatch(action) else ["monitor"]:
                self.call(role, "POST", action, {403}, body={}, media_type="application/json")

    def read_everything(self) -> None:
        """Reads each list, and the first object of those that have a route for one."""
        paths = self.schema.raw_schema["paths"]
        for path, item in paths.items():
            if any(parameter["name"] == "sort" for parameter in item.get("get", {}).get("parameters", [])):
                segment = path.removeprefix("/api/v1/")
                rows = self.call("admin", "GET", segment, {200})
                if f"{path}/{{name}}" in paths and segment != "replications":
                    name = str(rows[0].get("name") or rows[0]["id"])
                    self.call("admin", "GET", f"{segment}/{{name}}", {200}, path_parameters={"name": name})


def create(console: Console) -> None:
    post = console.post
    post("domains/create", name="d0")
    post("domains/rename", domain="d0", name="d")
    post("fault-sets/create", name="f0", domain="d")
    post("fault-sets/rename", fault_set="f0", name="f")
    post("pools/create", name="p0", domain="d", copies=2, placement_groups=8, write_policy="sync")
    post("pools/rename", pool="p0", name="p")
    post("servers/create", name="s0", domain="d", fault_set="f")
    post("servers/rename", server="s0", name="s")
    post("clients/create", name="c0")
    post("clients/rename", client="c0", name="c")
    post("volumes/create", name="v0", pool="default", size="1GiB", labels="a=1")
    post("volumes/rename", volume="v0", name="v")
    post("volumes/snapshot", volume="v", name="one")
    post("volumes/snapshot-group", volumes="v,demo", name="both")
    post("volumes/clone", volume="v", name="clone")
    post("volumes/map", volume="v", client="sdc1", access="read-write")
    post("schedules/create", schedule="h0", every="1h", keep="3")
    post("schedules/rename", schedule="h0", name="h")
    post("projects/create", name="shop", quota="1TiB")
    post("users/create", name="u", password="a long test password", role="monitor")
    post("keys/create", name="k", role="monitor", days=1)
    post("nodes/set-fault-set", node="sds1")
    post("nodes/set-witness", node="sds1", witness="no")
    post("nodes/enter-maintenance", 409, node="sds1")  # The one host has all MDMs.
    post("nodes/exit-maintenance", node="sds1")
    post("nodes/remove", 403, node="sds1", again="sds1")  # Its MDMs need an administrator.
    post("nodes/cancel-removal", 403, node="sds1")
    post("nodes/upgrade", release="9.0.0")
    post("nodes/cancel-upgrade")
    # A local cluster has no certificate authority, and so no join tokens.
    post("servers/join", 409, devices="/srv/device", device_size="1GiB")
    post("clients/join", 409)
    post("cluster/join", 409)
    for noun, name in [("volume", "v"), ("pool", "p"), ("server", "s"), ("client", "c"), ("schedule", "h")]:
        post(f"{noun}s/label", **{noun: name}, set="b=2")
    post("domains/label", domain="d", set="b=2")
    post("fault-sets/label", fault_set="f", set="b=2")
    post("devices/label", device="1", labels="b=2")


def back_up(console: Console) -> None:
    post, run_job = console.post, console.run_job
    os.mkdir("backups")
    post("backup-targets/create", name="t", url=os.path.abspath("backups"), workers="sdc1", encryption_key="5a" * 32)
    post("backup-targets/change", target="t", bandwidth="1GiB/s", metadata_keep=3)
    post("backup-schedules/set", schedule="h", target="t", every="1d", keep_last=2, keep_daily=7)
    job = run_job("backups/create", volumes="v,demo", target="t")
    post("backup-jobs/cancel", 409, job=str(job["id"]))  # The job has finished.
    run_job("volumes/back-up", volume="v", full=True)
    run_job("backups/create-metadata")
    run_job("backups/verify", backup=job["backup"])
    run_job("backups/restore", backup=job["backup"], names="v=restored", pool="default")
    run_job("backups/delete", backup=job["backup"], again=job["backup"])


def replicate(console: Console) -> None:
    """There is no second cluster, so most requests are refused; tests/console/backups.rs has one."""
    post = console.post
    post("peers/invite", name="west", workers="sdc1", pool="default", valid_for="10m")
    post("peers/change", peer="west", workers="sdc1=127.0.0.1:1")
    post("peers/add", 400, name="east", token="not a token", workers="sdc1", pool="default")
    post("replications/create", 404, name="r", volumes="v", peer="absent", rpo="15s")
    post("volumes/replicate", 404, volume="v", name="r", peer="absent")
    post("replications/change", 404, replication="r", rpo="1m")
    for verb in ["pause", "resume", "test"]:
        post(f"replications/{verb}", 404, replication="r")
    for verb in ["switchover", "failover", "demote", "delete"]:
        post(f"replications/{verb}", 404, replication="r", again="r")


def serve_nvme(console: Console) -> None:
    post = console.post
    post("gateways/enable", client="sdc1", address="127.0.0.1:4420", discovery_port=4421)
    post("hosts/create", name="web", nqn="nqn.2014-08.com.example:web")
    post("hosts/authentication", host="web")
    post("hosts/connect-command", host="web")
    post("hosts/networks", host="web", networks="192.0.2.0/24")
    post("hosts/policy", networks="192.0.2.0/24")


def change(console: Console) -> None:
    post = console.post
    post("volumes/limit", volume="v", client="sdc1", iops=1000, bandwidth="100MiB")
    post("volumes/unmap", volume="v", client="sdc1")
    post("volumes/restore", volume="v", snapshot="v@one", again="v")
    post("volumes/resize", volume="v", size="2GiB")
    post("volumes/shrink", volume="v", size="1GiB", again="v", discard_data=True)
    post("volumes/protect-snapshot", volume="v", snapshot="v@both", protect_for="1h")
    post("volumes/move", 409, volume="demo", pool="p")  # The pool has no devices.
    post("volumes/cancel-move", 409, volume="demo")
    post("volumes/flatten", volume="clone")
    post("schedules/change", schedule="h", keep="5")
    for verb in ["assign", "unassign"]:
        post(f"schedules/{verb}", schedule="h", volume="v")
    for verb in ["pause", "resume"]:
        post(f"schedules/{verb}", schedule="h")
    post("schedules/secure", schedule="h", again="h")
    post("pools/set-copies", pool="p", copies=3)
    post("pools/set-min-in-sync", pool="p", min_in_sync=1)
    post("pools/set-compression", 400, pool="p", compression="lz4")  # The pool is replicated.
    post("pools/set-pgs", pool="p", placement_groups=16)
    post("pools/auto-pgs", pool="p")
    post("pools/set-thresholds", pool="p", filling_percent=70, nearly_full_percent=85)
    post("pools/set-rebuild-policy", pool="p", mode="limit", rate="50MiB", concurrency=2)
    for verb in ["pause-rebuild", "resume-rebuild", "rebalance", "scrub"]:
        post(f"pools/{verb}", pool="default")
    post("servers/enter-maintenance", server="sds3", protected="no")
    post("servers/exit-maintenance", server="sds3")
    for verb in ["drain", "keep"]:
        post(f"servers/{verb}", server="sds3")
    for verb in ["drain", "keep"]:
        post(f"devices/{verb}", device="1")
    post("devices/convert", device="1")
    post("devices/assign", 400, device="1", pool="p")  # The pool is in another domain.
    post("devices/remove", 409, device="1", again="1")  # The device holds replicas.
    post("devices/discard", 400, device="1", again="1")  # Its pool is replicated.
    for verb in ["disapprove", "approve"]:
        post(f"clients/{verb}", client="c")
    post("users/set-password", name="u", password="another long test password")
    post("volumes/limit-all", volume="v", iops=500)
    post("projects/set", project="shop", max_snapshots=10)
    post("projects/assign", kind="sdc", name="c", project="shop")
    post("users/set-role", name="u", role="operator")
    for verb in ["disable", "enable"]:
        post(f"users/{verb}", name="u")
    post("settings/change", setting="rebuild.delay_ms", value="30min")
    post("settings/reset", setting="rebuild.delay_ms")
    post("gateways/disable", client="sdc1", again="sdc1")
    post("cluster/rename", name="lab")
    post("cluster/acknowledge-loss")
    post("servers/confirm-off", 404, server="nobody", again="nobody")
    post("cluster/transfer", to=1)  # To the leader itself, which must keep accepting the changes that follow.


def delete(console: Console) -> None:
    post = console.post
    post("join-tokens/delete", 404, token="1", again="1")
    post("volumes/delete-snapshot", volume="v", snapshot="v@one", again="v")
    post("volumes/create", name="gone", pool="default", size="1GiB")
    post("volumes/snapshot", volume="gone", name="last")
    post("volumes/delete", volume="gone", again="gone")
    post("volumes/undelete", snapshot="gone@last")
    post("peers/remove", peer="west", again="west")
    post("backup-schedules/remove", schedule="h", target="t")
    post("backup-targets/remove", target="t", again="t")
    post("schedules/delete", schedule="h", again="h")
    post("clients/remove", client="c", again="c")
    post("projects/delete", project="shop", again="shop")
    post("servers/remove", server="s", again="s")
    post("pools/delete", pool="p", again="p")
    post("fault-sets/delete", fault_set="f", again="f")
    post("domains/delete", domain="d", again="d")
    post("keys/delete", name="k")
    post("users/delete", name="u")


def main() -> None:
    console = Console(*sys.argv[1:])
    console.check_roles()
    create(console)
    back_up(console)
    replicate(console)
    serve_nvme(console)
    console.read_everything()
    change(console)
    delete(console)
    missing = [action for action in console.actions - console.performed if not NOT_PERFORMED.fullmatch(action)]
    assert not missing, f"add these actions to {__file__}: {missing}"


if __name__ == "__main__":
    main()
