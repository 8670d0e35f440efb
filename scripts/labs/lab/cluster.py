"""A cluster whose daemons are children of the lab, so that their exit statuses are known."""

import signal
import string
import tomllib
from collections.abc import Sequence
from pathlib import Path

from lab.cli import Cli
from lab.process import Daemon, attempt, best_effort, install, run, wait_for

MDM_PORT = 8001
SDC_PORTS = {"control": 8003, "management": 8004, "nbd": 8005}


class Cluster(Cli):
    """An emulated guest is too slow for the daemons. It calls the public methods by XML-RPC, with plain values."""

    def __init__(
        self,
        work: Path,
        logs: Path,
        binary: Path,
        *,
        previous: Path | None = None,
        mdms: int = 3,
        sdss: int = 3,
        address: str = "127.0.0.1",
        port_offset: int = 0,
        prefix: Sequence[object] = (),
        label: str = "",
    ) -> None:
        """The daemons start as a copy of `previous`, if it is given. `label` begins the names of their logs."""
        self.label = label
        self._directory = work / "cluster"
        self._logs = logs
        self._binary = binary
        self._previous = previous
        self._installed = work / "servers" / "pflex" if previous else binary
        self._port_offset = port_offset
        self._mdms = [f"{address}:{MDM_PORT + port_offset + 10 * index}" for index in range(mdms)]
        self._counts = {"mdm": mdms, "sds": sdss}
        self._daemons: dict[str, Daemon] = {}
        environment = (*prefix, "env", f"XDG_CONFIG_HOME={work}/config")
        self._program = (*environment, self._installed)
        super().__init__(*environment, f"PFLEX_MDM={','.join(self._mdms)}", binary)

    def create(self) -> None:
        self._initialize(0)
        self.start()

    def start(self) -> None:
        """Starts the daemons that are down. Waits for the storage, but not for health, which a split brain lacks."""
        for daemon in self._daemons.values():
            daemon.start()
        wait_for(f"the {self.label}cluster to be in sync", self._is_serving, 0.5)

    def restart(self, name: str) -> None:
        self._daemons[name].start()

    def kill(self, *which: str) -> None:
        """Kills at once the daemons of these names or kinds, such as `mdm2` or `sds`; by default all."""
        self.check()
        names = [name for name in self._daemons if not which or {name, name.rstrip(string.digits)} & set(which)]
        processes = [process for name in names if (process := self._daemons[name].process)]
        for process in processes:
            process.kill()
        wait_for(f"{', '.join(names)} to end", lambda: all(process.poll() is not None for process in processes))
        for name in names:
            self._daemons[name].process = None

    def stop(self, name: str) -> None:
        self._daemons[name].stop(signal.SIGTERM)

    def install(self, binary: Path) -> None:
        assert self._previous, "the daemons do not run a copy"
        install(binary, self._installed)

    def install_upgrade(self) -> None:
        self.install(self._binary)

    def upgrade(self, name: str) -> None:
        self.stop(name)
        self.start()
        wait_for(f"{name} to run the new binary", lambda: self._daemons[name].runs_binary(self._installed))

    def names(self) -> list[str]:
        return list(self._daemons)

    def mdm_addresses(self) -> list[str]:
        return list(self._mdms)

    def ports(self) -> list[int]:
        """Returns the ports to which a client connects."""
        addresses = self.mdm_addresses()
        for file in self._directory.glob("sds*/config.toml"):
            config = tomllib.loads(file.read_text())
            addresses += [config["data"], config["control"], config["management"]]
        return [int(address.rpartition(":")[2]) for address in addresses]

    def sdc_config(self, name: str, data_dir: str, index: int = 0) -> str:
        lines = [f'name = "{name}"', f'data_dir = "{data_dir}"', f"mdm = {self._mdms}"]
        lines += [f'{key} = "127.0.0.1:{port + self._port_offset + 10 * index}"' for key, port in SDC_PORTS.items()]
        return "\n".join([*lines, ""])

    def wait_until_healthy(self) -> None:
        wait_for(f"the {self.label}cluster to be healthy", self.is_healthy, 0.5)

    def describe(self) -> str:
        """Returns what a running cluster says about itself."""
        commands = ["status", "pool list -ojson", "volume list", "rebuild list", "token refused", "event list"]
        commands += ["peer list -ojson", "replication list -ojson", "backup job list -ojson"]
        if not any(daemon.process for daemon in self._daemons.values()):
            return "the cluster is not running\n"
        outputs = ((words, attempt(*self.command, *words.split(), "--timeout=5s")) for words in commands)
        return "".join(f"$ pflex {words}\n{stdout}{stderr}\n" for words, (_, stdout, stderr) in outputs)

    def check(self) -> None:
        """Fails if a daemon has ended by itself."""
        for daemon in self._daemons.values():
            daemon.check()

    def close(self) -> None:
        for daemon in self._daemons.values():
            best_effort(daemon.stop)

    def _initialize(self, sdcs: int, *options: object) -> None:
        """Lets `pflex up` create the cluster's files, and starts nothing."""
        if self._previous:
            install(self._previous, self._installed)
        counts = self._counts | {"sdc": sdcs}
        options += ("--no-mgmt", f"--port-offset={self._port_offset}", *(f"--{k}={n}" for k, n in counts.items()))
        try:
            run(*self._program, "up", "--dir", self._directory, *options)
        finally:
            attempt(*self._program, "down", "--dir", self._directory)
        for kind, count in counts.items():
            for name in (f"{kind}{number + 1}" for number in range(count)):
                self._add(kind, name, self._directory / name / "config.toml")

    def _add(self, kind: str, name: str, config: Path) -> None:
        self._daemons[name] = Daemon(self.label + name, self._logs, *self._program, kind, "--config", config)

    def _is_serving(self) -> bool:
        self.check()
        return attempt(*self.command, "cluster", "upgrade-check")[0] == 0
