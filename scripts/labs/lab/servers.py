"""The MDMs and storage servers. They always run on the host, because an emulated guest is too slow for them."""

import signal
import tomllib
from pathlib import Path

from lab.process import Daemon, Failure, attempt, install, require, run, wait_for

MDM_PORT = 8001
SDC_PORTS = {"control": 8003, "management": 8004, "nbd": 8005}


class Servers:
    """A guest calls the public methods through XML-RPC, so their arguments and results are plain values."""

    def __init__(self, work: Path, binary: Path, previous: Path, port_offset: int, mdms: int, sdss: int) -> None:
        self._directory = work / "cluster"
        self._logs = work / "logs"
        self._binary = binary
        self._installed = work / "servers" / "pflex"
        self._previous = previous
        self._port_offset = port_offset
        self._counts = {"mdm": mdms, "sds": sdss}
        self._daemons: dict[str, Daemon] = {}

    def create(self) -> None:
        """Lets `pflex up` create the cluster, then runs the daemons as children, whose exit statuses are known."""
        install(self._previous, self._installed)
        counts = [f"--{kind}={count}" for kind, count in self._counts.items()]
        try:
            options = ("--sdc=0", "--no-mgmt", f"--port-offset={self._port_offset}")
            run(self._installed, "up", "--dir", self._directory, *counts, *options)
        finally:
            attempt(self._installed, "down", "--dir", self._directory)
        for kind, count in self._counts.items():
            for name in (f"{kind}{number + 1}" for number in range(count)):
                config = self._directory / name / "config.toml"
                self._daemons[name] = Daemon(name, self._logs, self._installed, kind, "--config", config)
        self.start()

    def mdm_addresses(self) -> list[str]:
        return [f"127.0.0.1:{MDM_PORT + self._port_offset + 10 * index}" for index in range(self._counts["mdm"])]

    def ports(self) -> list[int]:
        """Returns the ports to which a client connects."""
        addresses = self.mdm_addresses()
        for file in self._directory.glob("sds*/config.toml"):
            config = tomllib.loads(file.read_text())
            addresses += [config["data"], config["control"], config["management"]]
        return [int(address.rpartition(":")[2]) for address in addresses]

    def sdc_config(self, data_dir: str) -> str:
        lines = ['name = "sdc1"', f'data_dir = "{data_dir}"', f"mdm = {self.mdm_addresses()}"]
        lines += [f'{key} = "127.0.0.1:{port + self._port_offset}"' for key, port in SDC_PORTS.items()]
        return "\n".join([*lines, "nbd_own_user_only = true", ""])

    def names(self) -> list[str]:
        return list(self._daemons)

    def pflex(self, *arguments: str) -> str:
        return run(self._binary, *arguments, "--mdm", ",".join(self.mdm_addresses()), "--timeout=2m")

    def start(self) -> None:
        """Starts the daemons that are down, and waits until all are in sync."""
        for daemon in self._daemons.values():
            daemon.start()
        wait_for("the cluster to recover", self._recovered, 0.5)

    def _recovered(self) -> bool:
        self.check()
        return attempt(self._binary, "cluster", "upgrade-check", "--mdm", ",".join(self.mdm_addresses()))[0] == 0

    def kill(self, prefix: str = "") -> None:
        for name, daemon in self._daemons.items():
            if name.startswith(prefix):
                daemon.stop()

    def install_upgrade(self) -> None:
        install(self._binary, self._installed)

    def upgrade(self, name: str) -> None:
        self._daemons[name].stop(signal.SIGTERM)
        self.start()
        require(self._daemons[name].runs_binary(self._installed), f"{name} still runs the old binary")

    def check(self) -> None:
        for daemon in self._daemons.values():
            daemon.check()

    def close(self) -> None:
        for daemon in self._daemons.values():
            try:
                daemon.stop()
            except Failure as failure:
                print(f"clean-up: {failure}")
