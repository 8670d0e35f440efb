"""Calls a CSI driver with messages in protobuf's JSON form, and converts Kubernetes values to them."""

import math
from decimal import Decimal
from typing import Any

import controller_pb2
import grpc
import identity_pb2
from google.protobuf.json_format import MessageToDict, ParseDict
from kube import Failure, Json

# Ordered so that the first match for a volume with several access modes is the one that allows most.
ACCESS_MODES = {
    "ReadWriteMany": "MULTI_NODE_MULTI_WRITER",
    "ReadWriteOnce": "SINGLE_NODE_MULTI_WRITER",
    "ReadWriteOncePod": "SINGLE_NODE_SINGLE_WRITER",
    "ReadOnlyMany": "MULTI_NODE_READER_ONLY",
}
CALL_TIMEOUT_SECONDS = 120


class Driver:
    def __init__(self, address: str) -> None:
        """Waits until the driver serves its socket."""
        options = [("grpc.max_reconnect_backoff_ms", 1000), ("grpc.default_authority", "localhost")]
        self.channel = grpc.insecure_channel(f"unix:{address.removeprefix('unix://')}", options)
        info = self.channel.unary_unary("/csi.v1.Identity/GetPluginInfo")(b"", wait_for_ready=True)
        self.name: str = identity_pb2.GetPluginInfoResponse.FromString(info).name

    def call(self, method: str, **fields: Any) -> Json:
        """Calls the Controller service. The response has its 64-bit numbers as strings."""
        request = ParseDict(fields, getattr(controller_pb2, f"{method}Request")()).SerializeToString()
        try:
            stub = self.channel.unary_unary(f"/csi.v1.Controller/{method}")
            response = stub(request, timeout=CALL_TIMEOUT_SECONDS, wait_for_ready=True)
        except grpc.RpcError as error:
            # Go's wording, so that a test matches the same text with the real sidecars.
            code = error.code().name.title().replace("_", "")
            raise Failure(f"rpc error: code = {code} desc = {error.details()}") from None
        print(method, fields.get("name") or fields.get("volumeId") or fields.get("snapshotId"), flush=True)
        return dict(MessageToDict(getattr(controller_pb2, f"{method}Response").FromString(response)))


def capabilities(spec: Json) -> list[Json]:
    """Returns one capability for each access mode in the spec of a PersistentVolume."""
    mount = {"fsType": spec["csi"].get("fsType", ""), "mountFlags": spec.get("mountOptions", [])}
    access: Json = {"block": {}} if spec.get("volumeMode") == "Block" else {"mount": mount}
    modes = [mode for name, mode in ACCESS_MODES.items() if name in spec["accessModes"]]
    return [access | {"accessMode": {"mode": mode}} for mode in modes]


def parse_quantity(text: str) -> int:
    number = text.rstrip("mkKMGTPEi")
    suffix = text[len(number) :]
    exponent = "m KMGTPE".index(suffix[:1].replace("k", "K") or " ") - 1
    return math.ceil(Decimal(number) * Decimal(1024 if suffix.endswith("i") else 1000) ** exponent)


def format_quantity(text: str) -> str:
    size = int(text)
    exponent = max(exponent for exponent in range(5) if size % 1024**exponent == 0)
    return f"{size // 1024**exponent}{('', 'Ki', 'Mi', 'Gi', 'Ti')[exponent]}"
