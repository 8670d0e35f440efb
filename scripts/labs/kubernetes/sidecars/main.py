"""A test client that stands in for the five CSI sidecars. The name of its container selects the role.

It makes the calls that `make test-kubernetes` needs, and is not fit for production.
"""

import argparse
import os
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import kube
import registration_pb2
from driver import Driver
from provisioner import Provisioner
from volumes import attach, modify, resize, snapshot


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--role")
    parser.add_argument("--csi-address", default="/run/csi/socket")
    parser.add_argument("--kubelet-registration-path")
    parser.add_argument("--plugin-registration-path", default="/registration")
    parser.add_argument("--default-fstype", default="")
    for switch in ("--leader-election", "--extra-create-metadata", "--controller-publish-readonly"):
        parser.add_argument(switch, nargs="?", const=True, default=False, type=lambda text: text == "true")
    options, _ = parser.parse_known_args()
    role = options.role or container_name()
    # A container's first process ignores signals that have no handler.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    driver = Driver(options.csi_address)
    print(f"{role} of {driver.name} started", flush=True)
    if role == "registrar":
        register(driver.name, options.kubelet_registration_path, Path(options.plugin_registration_path))
        return
    provisioner = Provisioner(driver, options)
    controllers = {
        "provisioner": [
            (kube.CLAIMS, provisioner.provision, "ProvisioningFailed"),
            (kube.VOLUMES, provisioner.delete, "VolumeFailedDelete"),
        ],
        "attacher": [(kube.ATTACHMENTS, lambda item: attach(driver, item), "")],
        "resizer": [
            (kube.CLAIMS, lambda item: resize(driver, item), "VolumeResizeFailed"),
            (kube.CLAIMS, lambda item: modify(driver, item), "VolumeModifyFailed"),
        ],
        "snapshotter": [(kube.SNAPSHOTS, lambda item: snapshot(driver, item), "SnapshotFailed")],
    }
    for resource, reconcile, failure_reason in controllers[role]:
        kube.spawn(kube.Controller(resource, reconcile, failure_reason).watch)
    if options.leader_election:
        kube.hold_lease(f"test-{role}-{driver.name.replace('.', '-')}")
    kube.leading.set()
    threading.Event().wait()


def container_name() -> str:
    """Reads the name from the source path of /dev/termination-log, so that one image serves all roles."""
    found = re.search(r"/containers/([^/ ]+)/\w+ /dev/termination-log ", Path("/proc/self/mountinfo").read_text())
    if not found:
        raise SystemExit("the container's name is unknown; pass --role")
    return found[1]


def register(name: str, endpoint: str, directory: Path) -> None:
    """Serves the kubelet's plugin registration. The kubelet retries a failed registration by itself."""
    info = registration_pb2.PluginInfo(type="CSIPlugin", name=name, endpoint=endpoint, supported_versions=["1.0.0"])

    def notify(request: bytes, _: object) -> bytes:
        status = registration_pb2.RegistrationStatus.FromString(request)
        print("registered" if status.plugin_registered else f"registration failed: {status.error}", flush=True)
        return b""

    def stop(*_: object) -> None:
        socket.unlink(missing_ok=True)
        os._exit(0)

    methods = {
        "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info.SerializeToString()),
        "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(notify),
    }
    service = grpc.method_handlers_generic_handler("pluginregistration.Registration", methods)
    socket = directory / f"{name}-reg.sock"
    socket.unlink(missing_ok=True)
    signal.signal(signal.SIGTERM, stop)
    server = grpc.server(ThreadPoolExecutor(2), [service])
    server.add_insecure_port(f"unix:{socket}")
    server.start()
    threading.Event().wait()


if __name__ == "__main__":
    main()
