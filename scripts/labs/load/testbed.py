"""A cluster from `pflex up`, and fio loads on it."""

import json
import random
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from lab.cli import JOB_SECONDS, Cli
from lab.process import HANG_SECONDS, attempt, kibibytes, require, run, wait_for

MIB = 1 << 20
PORT_OFFSET = 21500
SERVERS = ("sds1", "sds2", "sds3")


@dataclass
class Result:
    """What a load achieved. Times are in milliseconds."""

    iops: float = 0
    p99: float = 0
    longest: float = 0


def row(*cells: object) -> None:
    print("| " + " | ".join(map(str, cells)) + " |", flush=True)


def header(*cells: str) -> None:
    print()
    row(*cells)
    print("|---" * len(cells) + "|")


class Testbed(Cli):
    def __init__(self, binary: Path, directory: Path) -> None:
        self.directory = directory
        self._cluster = directory / "cluster"
        self._standby = directory / "standby"
        super().__init__("env", "-u", "PFLEX_MDM", f"XDG_CONFIG_HOME={directory}/config", binary, runs_jobs=True)

    def up(self, *options: object) -> None:
        self.pflex("up", "--dir", self._cluster, "--port-offset", PORT_OFFSET, "--no-mgmt", *options)

    def pair(self) -> None:
        """Starts a small second cluster as a peer."""
        standby = (*self.command[:-1], f"XDG_CONFIG_HOME={self._standby}-config", self.command[-1])
        size = ("--mdm", 1, "--sds", 1, "--device-size", "16GiB", "--no-mgmt")
        run(*standby, "up", "--dir", self._standby, "--port-offset", PORT_OFFSET + 1000, *size)
        token = self.directory / "token"
        token.write_text(run(*standby, "peer", "invite", "primary", "-oname"))
        self.pflex("peer", "add", "standby", "--token-file", token, "--wait")

    def down(self) -> None:
        for cluster in (self._cluster, self._standby):
            attempt(*self.command, "down", "--dir", cluster)

    def limit_memory(self, mebibytes: int) -> None:
        self.down()
        for server in SERVERS:
            config = self._cluster / server / "config.toml"
            config.write_text(f'memory_limit = "{mebibytes}MiB"\n{config.read_text()}')
        self.up()

    def pid(self, name: str) -> int:
        return int((self._cluster / name / "pid").read_text())

    def peak_memory(self) -> int:
        """The most that any server has had resident, in MiB."""
        return max(kibibytes(Path(f"/proc/{self.pid(server)}/status"), "VmHWM") for server in SERVERS) >> 10

    def is_in_sync(self) -> bool:
        return all(sorted(pg["in_sync"]) == sorted(pg["copies"]) for pg in self.query("pg", "list"))

    def has_balanced_primaries(self) -> bool:
        """After a restart, the leader moves primaries until no device leads two PGs more than another."""
        led = Counter(pg["primary_device"] for pg in self.query("pg", "list"))
        return len(led) == len(SERVERS) and max(led.values()) - min(led.values()) <= 1

    def incidents(self) -> dict[str, int]:
        """Counters that no load may change."""
        logs = "".join((self._cluster / server / "log").read_text() for server in SERVERS)
        return {
            "PG epochs": sum(pg["epoch"] for pg in self.query("pg", "list")),
            "closed links": logs.count("closing a link"),
            "elections": self.query("cluster", "status")["term"],
        }

    def volume(self, name: str, mebibytes: int) -> None:
        """Creates, maps and fills a volume."""
        self.pflex("volume", "create", name, "--size", f"{mebibytes}MiB")
        self.pflex("volume", "map", name, "sdc1", "--wait")
        wait_for(f"the export {name}", lambda: attempt("nbdinfo", "--size", uri(name))[0] == 0)
        self.fill(name)

    def fill(self, volume: str) -> None:
        seed = f"--randseed={random.getrandbits(31)}"
        self.fio(volume, "--rw=write", "--bs=1m", "--iodepth=4", "--refill_buffers", seed)

    def fio(self, volume: str, *options: str) -> Result:
        with self.load(volume, *options, until_done=True) as result:
            pass
        return result

    @contextmanager
    def load(self, volume: str, *options: str, until_done: bool = False) -> Iterator[Result]:
        """Runs fio during the block, or until it is done. The result is filled in afterwards."""
        result = Result()
        endless = () if until_done else ("--time_based", f"--runtime={JOB_SECONDS:.0f}")
        common = ("--name=load", "--thread", "--ioengine=nbd", "--group_reporting", "--output-format=json")
        with tempfile.TemporaryFile("w+") as output:
            command = ("fio", *common, f"--uri={uri(volume)}", *endless, *options)
            fio = subprocess.Popen(command, stdout=output, cwd=self.directory)
            try:
                yield result
                if not until_done:
                    fio.send_signal(signal.SIGINT)
                status = fio.wait(None if until_done else HANG_SECONDS)
            finally:
                fio.kill()
            output.seek(0)
            text = output.read()
        require(status == 0 or not until_done, f"fio ended with status {status}")
        job = json.loads(text[text.index("{") :])["jobs"][0]
        require(job["error"] == 0, f"fio failed with error {job['error']}")
        sides = [job[side] for side in ("read", "write") if job[side]["total_ios"]]
        # fio's own figure counts submissions, and so misses the requests that were queued during the ramp.
        milliseconds = max(1, *(side["runtime"] for side in sides))
        result.iops = sum(side["lat_ns"]["N"] for side in sides) * 1000 / milliseconds
        result.p99 = max(side["clat_ns"]["percentile"]["99.000000"] for side in sides) / 1e6
        result.longest = max(side["lat_ns"]["max"] for side in sides) / 1e6


def uri(volume: str) -> str:
    return f"nbd://127.0.0.1:{8005 + PORT_OFFSET}/{volume}"
