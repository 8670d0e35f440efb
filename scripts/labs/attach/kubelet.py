"""The kubelet's calls to a CSI node plugin. They go through curl, so that the test needs no gRPC library."""

import re
import urllib.parse
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab.process import require, run

# A protobuf message by field number; see frontends/csi/proto.
Message = dict[int, Any]
MULTI_NODE_READER_ONLY = 3
SINGLE_NODE_MULTI_WRITER = 7


@dataclass
class Claim:
    name: str
    handle: str
    # `block`, or the name of a file system.
    kind: str
    staging: Path
    mode: int = SINGLE_NODE_MULTI_WRITER

    def capability(self) -> Message:
        access: Message = {1: {}} if self.kind == "block" else {2: {1: self.kind}}
        return access | {3: {1: self.mode}}


class Kubelet:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.socket = directory / "csi.sock"

    def stage(self, claim: Claim) -> None:
        claim.staging.mkdir(exist_ok=True)
        self._call("NodeStageVolume", {1: claim.handle, 3: claim.staging, 4: claim.capability()})

    def unstage(self, claim: Claim) -> None:
        self._call("NodeUnstageVolume", {1: claim.handle, 2: claim.staging})

    def publish(self, claim: Claim, read_only: bool = False) -> Path:
        # The name is the volume's, because the blocks that the test writes are stamped with it.
        target = self.directory / ("reader" if read_only else "writer") / claim.name
        target.parent.mkdir(exist_ok=True)
        request = {1: claim.handle, 3: claim.staging, 4: target, 5: claim.capability(), 6: read_only}
        self._call("NodePublishVolume", request)
        return target

    def unpublish(self, claim: Claim, *targets: Path) -> None:
        for target in targets:
            self._call("NodeUnpublishVolume", {1: claim.handle, 2: target})
            require(not target.exists(), f"{target} remains")

    def expand(self, claim: Claim, path: Path, size: int) -> int:
        return int(self._call("NodeExpandVolume", {1: claim.handle, 2: path, 3: {1: size}})[1][0])

    def stats(self, claim: Claim, path: Path) -> tuple[int, bool]:
        """Returns the total bytes, and whether the volume is abnormal."""
        reply = self._call("NodeGetVolumeStats", {1: claim.handle, 2: path})
        return decode(reply[1][0]).get(2, [0])[0], 1 in decode(reply[2][0])

    def _call(self, method: str, request: Message) -> Message:
        body, sent, received = encode(request), self.directory / "request", self.directory / "reply"
        sent.write_bytes(len(body).to_bytes(5, "big") + body)
        options = ["--disable", "--silent", "--show-error", "--http2-prior-knowledge", "--unix-socket", self.socket]
        options += ["--header", "content-type: application/grpc", "--data-binary", f"@{sent}", "--dump-header", "-"]
        headers = run("curl", *options, "--output", received, f"http://localhost/csi.v1.Node/{method}")
        require(re.search(r"^grpc-status: 0\b", headers, re.M), f"{method}: {urllib.parse.unquote(headers)}")
        return decode(received.read_bytes()[5:])


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message: Message) -> bytes:
    data = b""
    for number, value in message.items():
        if isinstance(value, int):
            data += varint(number << 3) + varint(value)
        else:
            content = encode(value) if isinstance(value, dict) else str(value).encode()
            data += varint(number << 3 | 2) + varint(len(content)) + content
    return data


def decode(data: bytes) -> Message:
    """Returns the list of each field's values. Strings and nested messages stay bytes."""
    stream = iter(data)

    def read_varint(first: int) -> int:
        return first if first < 128 else first & 127 | read_varint(next(stream)) << 7

    message: Message = {}
    for first in stream:
        key = read_varint(first)
        number = read_varint(next(stream))
        message.setdefault(key >> 3, []).append(bytes(next(stream) for _ in range(number)) if key & 7 else number)
    return message
