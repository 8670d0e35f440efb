"""The cluster of the OpenStack page, with the page's addresses on the loopback of the lab's network namespace."""

import shutil
import subprocess

import manual
from lab.cluster import SDC_PORTS
from lab.nvme import Gateways
from lab.process import HANG_SECONDS, require, run, wait_for

NETWORK = "192.0.2.0/24"
OUTSIDER = "198.51.100.7"
# In the directory of the logs, which the guest sees.
CERTIFICATE = "console.pem"


class Cluster(Gateways):
    def create(self) -> None:
        self._addresses = [words[words.index("--address") + 1] for words in manual.commands() if "--address" in words]
        for address in [*self._addresses, manual.backend()["san_ip"], OUTSIDER]:
            run("ip", "address", "add", f"{address}/32", "dev", "lo")
        super().create()
        certificate = self._directory / "mgmt1/https/server-cert.pem"
        wait_for("the console's certificate", certificate.exists)
        shutil.copy(certificate, self._logs / CERTIFICATE)

    def _prepare(self) -> None:
        backend, config = manual.backend(), self._directory / "mgmt1.toml"
        lines = [f'data_dir = "{self._directory / "mgmt1"}"', f"mdm = {self.mdm_addresses()}"]
        lines.append(f'listen = "{backend["san_ip"]}:{backend["powerflex_rest_server_port"]}"')
        config.write_text("\n".join(lines))
        self._add("mgmt", "mgmt1", config)
        self.pflex("volume", "delete", "demo", "--yes")
        for words in manual.commands():
            if words[:2] == ["user", "create"]:
                command = [*map(str, self.command), *words, "--password-stdin"]
                password = backend["san_password"].encode()
                done = subprocess.run(command, input=password, capture_output=True, timeout=HANG_SECONDS)
                require(done.returncode == 0, f"cannot create the user: {done.stderr.decode()}")
            elif words[:2] != ["host", "policy"]:
                self.pflex(*words)

    def opt_in(self) -> None:
        (words,) = (words for words in manual.commands() if words[:2] == ["host", "policy"])
        self.pflex(*words)

    def connect_from_outside(self, is_outside: bool) -> None:
        """Sets the source address of new connections to the gateways. QEMU opens them here on behalf of the guest."""
        for address in self._addresses:
            source = OUTSIDER if is_outside else address
            run("ip", "route", "replace", "local", address, "dev", "lo", "table", "local", "src", source)

    def volumes(self) -> dict[str, dict[str, object]]:
        """Returns the volumes and snapshots by their ids in the PowerFlex API."""
        listed = [it for kind in ("volume", "snapshot") for it in self.query(kind, "list")]
        return {f"f7{volume['id']:014x}": volume for volume in listed}

    def overwrite_byte(self, provider_id: str, offset: int) -> None:
        """Writes over NBD, so that only a read that reaches the cluster can notice."""
        name = str(self.volumes()[provider_id]["name"])
        self.pflex("volume", "map", name, "gateway1", "--wait")
        address = f"nbd://127.0.0.1:{SDC_PORTS['nbd'] + self._port_offset}/{name}"
        run("qemu-io", "-f", "raw", "-c", f"write -P 0xff {offset} 1", address)
        self.pflex("volume", "unmap", name, "gateway1")
