"""SeaweedFS as an S3 server with one bucket, on a host of its own."""

import json
import os
import secrets
from pathlib import Path

from lab import CACHE
from lab.network import Host
from lab.process import Daemon, attempt, best_effort, require, wait_for

BUCKET = "backups"
SERVICES = ("s3", "master", "volume", "filer")
GRPC_PORT_OFFSET = 10_000


class S3Server:
    def __init__(self, host: Host, work: Path, logs: Path) -> None:
        program = Path(os.environ.get("PFLEX_WEED") or CACHE / "seaweedfs" / "bin" / "weed")
        require(program.is_file(), "SeaweedFS is not installed: run `scripts/build/setup.sh`")
        self.host = host
        directory = work / "s3"
        directory.mkdir()
        key_id, secret = "pflex-test", secrets.token_hex(20)
        self.credentials = work / "credentials"
        self.credentials.touch(0o600)
        self.credentials.write_text(f"aws_access_key_id = {key_id}\naws_secret_access_key = {secret}\n")
        identity = {"name": key_id, "credentials": [{"accessKey": key_id, "secretKey": secret}], "actions": ["Admin"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        # SeaweedFS names sockets in /tmp after its ports, so concurrent runs need different ones even in namespaces.
        self._ports = {service: 2000 + os.getpid() % 2000 * 4 + index for index, service in enumerate(SERVICES)}
        self.endpoint = f"http://{host.address}:{self._ports['s3']}"
        self.bucket_url = f"{self.endpoint}/{BUCKET}"
        signature = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{key_id}:{secret}")
        unsigned_body = ("--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD")
        self.curl = ("curl", "--silent", "--show-error", "--fail", "--noproxy", "*", *signature, *unsigned_body)
        options = (f"-ip={host.address}", f"-dir={directory}", "-master.peers=none", "-master.telemetry=false")
        gateway = ("-s3", f"-s3.config={directory}/s3.json", "-s3.port.iceberg=0")
        limits = ("-master.volumeSizeLimitMB=1024", "-volume.max=100", "-volume.minFreeSpace=0")
        ports = (f"-{service}.port={port}" for service, port in self._ports.items())
        self.daemon = Daemon("s3", logs, *host.prefix, program, "server", *options, *gateway, *limits, *ports)

    def wait_until_ready(self) -> None:
        """Creates the bucket, and waits until it stores objects."""

        def stores() -> bool:
            self.daemon.check()
            attempt(*self.host.prefix, *self.curl, "--request", "PUT", self.bucket_url)
            return attempt(*self.host.prefix, *self.curl, "--upload-file", __file__, f"{self.bucket_url}/probe")[0] == 0

        wait_for("the S3 server to store an object", stores, 0.5)

    def close(self) -> None:
        best_effort(self.daemon.stop)
        for service, port in self._ports.items():
            for name in (f"{service}-{port}", f"{service}-grpc-{port + GRPC_PORT_OFFSET}"):
                Path(f"/tmp/seaweedfs-{name}.sock").unlink(missing_ok=True)

    def location(self, prefix: str) -> tuple[object, ...]:
        """Returns the URL and the options that name a prefix of the bucket."""
        return (f"s3://{BUCKET}/{prefix}", "--endpoint", self.endpoint, "--credentials-file", self.credentials)
