#!/usr/bin/env python3
"""Creates volumes of 1 GiB over gRPC, each exactly once, even if the leader dies meanwhile.

usage: PYTHONPATH=proto create_volumes.py HOST:PORT,HOST:PORT,... NAME...
Needs grpcio-tools. On another host, set PFLEX_TOKEN to an API key and PFLEX_TLS to the directory of ca-cert.pem.
"""

import itertools
import os
import sys
import time
from pathlib import Path
from typing import Any

import grpc

pb, services = grpc.protos_and_services("pflex/mdm.proto")


def connect(address: str) -> grpc.Channel:
    if tls := os.environ.get("PFLEX_TLS"):
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(Path(tls, "ca-cert.pem").read_bytes()))
    return grpc.insecure_channel(address)


class Client:
    def __init__(self, addresses: list[str]) -> None:
        self.addresses = itertools.cycle(addresses)
        self.leader = next(self.addresses)
        self.metadata = [("authorization", f"Bearer {key}")] if (key := os.environ.get("PFLEX_TOKEN")) else []
        self.id = self.call(services.SessionsStub, "OpenClient", pb.OpenClientRequest(name="example")).client_id
        self.sequence = 0

    def call(self, stub: Any, method: str, request: Any) -> Any:
        """Sends the same request until a leader answers it, for up to a minute."""
        deadline = time.monotonic() + 60
        while True:
            try:
                with connect(self.leader) as channel:
                    return getattr(stub(channel), method)(request, metadata=self.metadata, timeout=5)
            except grpc.RpcError as error:
                details = {item.key: str(item.value) for item in error.trailing_metadata() or ()}
                unanswered = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
                not_executed = details.get("pflex-reason") in ("not-leader", "overloaded")
                if not (unanswered or not_executed) or time.monotonic() > deadline:
                    raise
                self.leader = details.get("pflex-leader-address") or next(self.addresses)
                time.sleep(int(details.get("pflex-retry-after-ms", 50)) / 1000)

    def change(self, stub: Any, method: str, request: Any) -> Any:
        """Numbers the request, so that a retry gets the first result instead of being executed again."""
        self.sequence += 1
        request.request.CopyFrom(pb.RequestId(client_id=self.id, sequence=self.sequence, low_water=self.sequence))
        return self.call(stub, method, request)


def main(addresses: str, *names: str) -> None:
    client = Client(addresses.split(","))
    for name in names:
        volume = client.change(services.AdminStub, "CreateVolume", pb.CreateVolumeRequest(name=name, size_bytes=2**30))
        print(volume.id, volume.name)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
