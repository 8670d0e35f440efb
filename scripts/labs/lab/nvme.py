"""A cluster with two NVMe/TCP gateways, and a guest's kernel as their host."""

import argparse
import json
import os
import random
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import cast

from lab import DEFAULT_BINARY
from lab.cluster import Cluster
from lab.guest import run_in_guest
from lab.kernel_log import IO_ERROR, KernelLog
from lab.load import Load
from lab.process import Failure, require, run, wait_for
from lab.runner import Lab, temporary_lab

# Each gateway's port, and that of its discovery controller.
GATEWAYS = {"gateway1": (4420, 8009), "gateway2": (4421, 8010)}
PORT_OFFSET = 1000
LOGS = Path("/run/output")


class Gateways(Cluster):
    """The servers, and two clients that are gateways."""

    def create(self) -> None:
        super().create()
        for number, name in enumerate(GATEWAYS):
            config = self._directory / f"{name}.toml"
            config.write_text(self.sdc_config(name, str(self._directory / name), number))
            self.pflex("sdc", "add", name)
            self._add("sdc", name, config)
        self._prepare()
        self.start()

    def _prepare(self) -> None:
        """Runs before the gateways start."""
        for name, (port, discovery) in GATEWAYS.items():
            self.pflex("gateway", "enable", name, f"--address=127.0.0.1:{port}", f"--discovery-port={discovery}")

    def ports(self) -> list[int]:
        return [port for ports in GATEWAYS.values() for port in ports]

    def freeze(self, name: str, frozen: bool) -> None:
        os.kill(self._daemons[name].pid, signal.SIGSTOP if frozen else signal.SIGCONT)

    def create_without_key(self, volume: str) -> None:
        key = self._directory / "other.key"
        key.touch(0o600)
        key.write_text(random.randbytes(32).hex())
        self.pflex("volume", "create", volume, "--size=8MiB", f"--key-file={key}")


class Initiator:
    """The guest's kernel as an NVMe host of both gateways."""

    def __init__(self, cluster: Gateways, seed: int) -> None:
        self.cluster = cluster
        self.log = KernelLog(LOGS / "kernel.log")
        self.load = Load(0.01, seed)

    def run_steps(self, steps: list[Callable[[], str]]) -> None:
        since = self.log.mark("start")
        for step in steps:
            self.log.mark(step.__name__)
            print(f"{step.__name__}: {step()}", flush=True)
            self.log.require_no_bug(since)
            errors = [line for line in (LOGS / "kernel.log").read_text().splitlines() if IO_ERROR.search(line)]
            require(not errors, f"the kernel logged {len(errors)} errors: {errors[:3]}")

    def kill(self) -> str:
        gateway = self.active_gateway()
        pause = self.longest_pause(lambda: self.cluster.kill(gateway))
        self.cluster.restart(gateway)
        self.wait_for_both_paths()
        return f"{gateway}; IO continued after {pause:.1f} s"

    def namespace_paths(self) -> int:
        return len(list(Path("/sys/block").glob("nvme*c*n*")))

    def identifiers(self) -> list[str]:
        """Returns the names from which udev makes the links in /dev/disk/by-id."""
        return [(Path("/sys/block") / it.name / "wwid").read_text().strip() for it in Path("/dev").glob("nvme*n*")]

    def longest_pause(self, fault: Callable[[], None]) -> float:
        for writer in self.load.writers:
            writer.longest_pause = 0
        fault()
        self.load.make_progress()
        return max(writer.longest_pause for writer in self.load.writers)

    def host(self) -> dict[str, object]:
        return cast(dict[str, object], json.loads(self.cluster.pflex("host", "show", "guest", "-o", "json")))

    def active_gateway(self) -> str:
        wait_for("an active gateway", lambda: self.host()["active_gateway"], 0.5)
        return str(self.host()["active_gateway"])

    def wait_for_both_paths(self) -> None:
        def states() -> list[str]:
            return [file.read_text().strip() for file in Path("/sys/class/nvme").glob("*/state")]

        wait_for("both gateways to see the host", lambda: self.host()["connected_gateways"] == list(GATEWAYS), 0.5)
        wait_for("two live paths", lambda: states() == ["live", "live"], 0.2)


def guest_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--pflex", type=Path, default=DEFAULT_BINARY)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--kernel", type=Path)
    parser.add_argument("--control-port", type=int, help=argparse.SUPPRESS)
    parser.set_defaults(previous=None)
    return parser


def serve_guest(name: str, kind: type[Gateways], arguments: argparse.Namespace, memory: int, cpus: int) -> None:
    """Starts the cluster, and runs this program again in a guest. Exits after a failure."""
    run("ip", "link", "set", "lo", "up")
    with temporary_lab(name, lambda work: Lab(work, arguments.pflex.resolve())) as lab:
        previous = arguments.previous or lab.binary
        cluster = kind(lab.work, lab.logs, lab.binary, previous=previous, mdms=1, port_offset=PORT_OFFSET)
        lab.clusters.append(cluster)
        command = [str(Path(sys.argv[0]).resolve()), f"--seed={arguments.seed}"]
        try:
            cluster.create()
            require(run_in_guest(cluster, arguments.kernel, memory, cpus, lab.logs, command), "the guest's test failed")
            lab.check()
        except Failure as failure:
            sys.exit(f"{failure}; seed {arguments.seed}")
