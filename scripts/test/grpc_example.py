"""Runs the Python example while the leader dies between a commit and its reply, and the README's grpcurl call.

usage: grpc_example.py HOST:PORT,... LEADER-PID
"""

import contextlib
import io
import os
import re
import signal
import sys
from pathlib import Path

import create_volumes as example
import grpc
from google.protobuf import json_format

pb, Admin = example.pb, example.services.AdminStub
addresses, leader_pid = sys.argv[1], int(sys.argv[2])


class ReplyLost(grpc.RpcError):
    def code(self):
        return grpc.StatusCode.UNAVAILABLE

    def trailing_metadata(self):
        return ()


class KillLeader(grpc.UnaryUnaryClientInterceptor):
    """Once volume b is committed, kills the leader and drops its reply."""

    lost = None

    def intercept_unary_unary(self, continuation, details, request):
        call = continuation(details, request)
        if request.name == "b" and self.lost is None and call.code() == grpc.StatusCode.OK:
            self.lost = call.result()
            os.kill(leader_pid, signal.SIGKILL)
            raise ReplyLost
        return call


client = example.Client(addresses.split(","))
readme = (Path(__file__).parents[2] / "README.md").read_text()
body, service, method = re.search(r"^grpcurl .* -d '(.*)' \S+ pflex\.v1\.(\w+)/(\w+)$", readme, re.M).groups()
request = json_format.Parse(body, getattr(pb, f"{method}Request")())
assert client.call(getattr(example.services, f"{service}Stub"), method, request).name == request.name

killer, connect = KillLeader(), example.connect
example.connect = lambda address: grpc.intercept_channel(connect(address), killer)
with contextlib.redirect_stdout(io.StringIO()) as printed:
    example.main(addresses, "a", "b", "c")
assert killer.lost, "the leader was not killed"

ids = {volume.name: volume.id for volume in client.call(Admin, "ListVolumes", pb.ListRequest()).volumes}
assert printed.getvalue().splitlines() == [f"{ids[name]} {name}" for name in "abc"], printed.getvalue()
assert ids["b"] == killer.lost.id

# Without its request id, the retry would have failed.
try:
    client.call(Admin, "CreateVolume", pb.CreateVolumeRequest(name="b", size_bytes=2**30))
except grpc.RpcError as error:
    assert error.code() == grpc.StatusCode.ALREADY_EXISTS, error
else:
    raise AssertionError("a second creation succeeded, so this test cannot tell whether retries are deduplicated")
