"""The main scenario: ext4 and XFS, and optionally PostgreSQL, stay mounted and busy through every disruption."""

import itertools
import signal
import statistics
import time
from collections import defaultdict
from pathlib import Path

from attach.client import Client
from lab.devices import Device
from lab.kernel_log import KernelLog
from lab.load import Load, verify_samples, write_samples
from lab.postgres import Postgres
from lab.process import Background, attempt, install, require, run, wait_for

MIB = 1 << 20
# mkfs.xfs refuses less than 300 MiB.
SIZE = 320 * MIB
GROWN_SIZE = 1024 * MIB
LARGE_FILE_SIZE = 2 * SIZE
PAUSE_AIM_SECONDS = 2
CAP_SYS_RESOURCE = 24


def has_cap_sys_resource() -> bool:
    effective = Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0]
    return bool(int(effective, 16) >> CAP_SYS_RESOURCE & 1)


def make_ext4(device: Device) -> None:
    run("mke2fs", "-q", "-t", "ext4", "-b", "4096", "-J", "size=8", device.path)


class Endurance:
    def __init__(self, client: Client, kernel_log: KernelLog, load: Load, with_postgres: bool) -> None:
        self.client = client
        self.servers = client.servers
        self.kernel_log = kernel_log
        self.load = load
        self.with_postgres = with_postgres
        self.postgres: Postgres | None = None
        self.devices: dict[str, Device] = {}
        self.mounts: dict[str, Path] = {}
        self.large_files: list[Path] = []
        self.log_position = 0
        self.grow_ext4_offline = False

    def mount(self) -> str:
        self.log_position = self.kernel_log.mark("attaching the file systems")
        for volume in ["ext4", "xfs"] + ["postgres"] * self.with_postgres:
            size = GROWN_SIZE // 2 if volume == "postgres" else SIZE
            device = self.devices[volume] = self.client.new_device(volume, f"{size // MIB}MiB")
            require(device.size() == size, f"{device.node} has {device.size()} bytes, not {size}")
            if volume == "xfs":
                run("mkfs.xfs", "-q", device.path)
            else:
                make_ext4(device)
            self.mounts[volume] = self.client.mount(device)
        drivers = {row["driver"] for row in self.client.attachments().values()}
        require(drivers == {self.client.driver}, f"the attachments use the drivers {drivers}")
        status, _, _ = attempt(self.client.installed, "volume", "detach", "ext4")
        require(status == 4, f"the detach of a mounted volume ended with status {status}, not 4")
        if self.with_postgres:
            self.postgres = Postgres(self.mounts["postgres"], self.client.logs)
            self.postgres.start()
        self.load.add(self.mounts["ext4"])
        self.load.add(self.mounts["xfs"])
        self._continues()
        return ", ".join(f"{volume} on {device.node}" for volume, device in self.devices.items())

    def restarts(self, count: int) -> str:
        client = self.client
        victims = {"sdc": [client.sdc], "attachd": [client.attachd], "both": [client.sdc, client.attachd]}
        kinds = itertools.cycle(itertools.product((signal.SIGKILL, signal.SIGTERM), victims))
        # The times for which the daemons stay down: less and more than the nbd driver's request timeout. Their number
        # shares no factor with the number of kinds, so that the combinations vary.
        absences = itertools.cycle((0, 0.3, 1.5, 0, 3))
        pauses: dict[str, list[float]] = defaultdict(list)
        start_times = []
        # An emulated guest adds much to every pause, and this shows how much.
        baseline = statistics.median(self.load.seconds_until_io(time.monotonic()) for _ in range(5))
        for _ in range(count):
            how, name = next(kinds)
            self.kernel_log.mark(f"{how.name} of {name}")
            for daemon in victims[name]:
                daemon.stop(how)
            time.sleep(next(absences))
            started = time.monotonic()
            listening = client.start()
            start_times.append(listening - started)
            pauses[f"{how.name} {name}"].append(self.load.seconds_until_io(listening))
            self.load.make_progress()
        self._continues()
        lines = [f"{count} restarts; a start takes {statistics.median(start_times):.2f} s; the pause after it:"]
        for kind, times in pauses.items():
            late = f", above the aim of {PAUSE_AIM_SECONDS} s" if max(times) > PAUSE_AIM_SECONDS else ""
            lines.append(f"{kind:16} median {statistics.median(times):.2f} s, longest {max(times):.2f} s{late}")
        return "\n".join([*lines, f"{'no restart':16} median {baseline:.2f} s"])

    def outage(self, seconds: float) -> str:
        """The SDC first stays up for longer than a plain export would wait, and then has to start without a cluster."""
        self.servers.kill()
        started = time.monotonic()
        rounds = [writer.rounds for writer in self.load.writers]
        self._watch_load_until(started + seconds * 0.8)
        self.client.wait_for_state("paused", *self.devices.values())
        for daemon in self.client.daemons:
            daemon.stop()
        self._watch_load_until(started + seconds * 0.9)
        for daemon in self.client.daemons:
            daemon.start()
        self._watch_load_until(started + seconds)
        for writer, before in zip(self.load.writers, rounds, strict=True):
            require(writer.rounds <= before + 1, f"writes to {writer.file.path} were acknowledged without a cluster")
        restarted = time.monotonic()
        recovery = Background("the cluster's start", self.servers.start)
        pause = self.load.seconds_until_io(restarted)
        recovery.result()
        self.client.start()
        self._continues()
        return f"{restarted - started:.0f} s without a cluster; IO continued {pause:.1f} s after the servers' start"

    def upgrade(self) -> str:
        self.servers.install_upgrade()
        install(self.client.binary, self.client.installed)
        self.load.make_progress()
        for writer in self.load.writers:
            writer.longest_pause = 0
        names = self.servers.names()
        for name in names:
            self.servers.upgrade(name)
            self.load.make_progress()
        for daemon in self.client.daemons:
            daemon.stop(signal.SIGTERM)
            self.client.start()
            require(daemon.runs_binary(self.client.installed), f"{daemon.name} still runs the old binary")
            self.load.make_progress()
        self._continues()
        longest = max(writer.longest_pause for writer in self.load.writers)
        return f"{', '.join(names)}, sdc and attachd; longest pause {longest:.1f} s"

    def resize(self) -> str:
        delays = []
        for volume, device in self.devices.items():
            self.servers.pflex("volume", "resize", volume, "--size", f"{GROWN_SIZE // MIB}MiB")
            resized = time.monotonic()
            wait_for(f"the new size of {device.node}", lambda device=device: device.size() == GROWN_SIZE, 0.02)
            delays.append(time.monotonic() - resized)
        run("xfs_growfs", self.mounts["xfs"])
        self._use_new_space("xfs")
        note = ""
        if has_cap_sys_resource():
            for volume in self.devices.keys() - {"xfs"}:
                run("resize2fs", self.devices[volume].path)
            self._use_new_space("ext4")
        else:
            self.grow_ext4_offline = True
            note = "\nNOT TESTED: online resize2fs, which needs CAP_SYS_RESOURCE; ext4 is grown after the unmount"
        self._continues()
        return f"the kernel had the new size after at most {max(delays):.2f} s{note}"

    def verify(self) -> str:
        self._continues()
        self.load.finish()
        if self.postgres:
            self.postgres.finish()
        self._verify_data()
        self._unmount_and_check()
        if self.grow_ext4_offline:
            run("resize2fs", "-f", self.devices["ext4"].path)
        self._detach()
        self.log_position = self.kernel_log.mark("attaching the file systems again")
        for volume in self.devices:
            self.devices[volume] = self.client.attach(volume)
            self.mounts[volume] = self.client.mount(self.devices[volume])
        if self.grow_ext4_offline:
            self._use_new_space("ext4")
        self._verify_data()
        database = f"\nPostgreSQL: {self.postgres.verify()}" if self.postgres else ""
        self._unmount_and_check()
        self._detach()
        writes = sum(writer.file.writes for writer in self.load.writers)
        return f"{writes} writes, no IO error, clean fsck, same data after a detach and attach{database}"

    def abort(self) -> None:
        self.load.stop()
        if self.postgres:
            self.postgres.abort()

    def _continues(self) -> None:
        self.load.make_progress()
        if self.postgres:
            self.postgres.make_progress()
        self.client.wait_for_state("active", *self.devices.values())
        for device in self.devices.values():
            require(device.path.resolve() == device.node, f"{device.path} no longer leads to {device.node}")
        self.kernel_log.require_no_io_error(self.log_position, self.devices.values())

    def _watch_load_until(self, end: float) -> None:
        while time.monotonic() < end:
            self.load.check()
            self.client.check()
            time.sleep(0.2)

    def _use_new_space(self, volume: str) -> None:
        """Writes to every part of a file that is too large for the old size."""
        path = self.mounts[volume] / "large"
        run("fallocate", "--length", LARGE_FILE_SIZE, path)
        self.large_files.append(path)
        Background(f"writing {path}", lambda: write_samples(path, LARGE_FILE_SIZE)).result()

    def _verify_data(self) -> None:
        self.load.verify()
        for path in self.large_files:
            Background(f"reading {path}", lambda path=path: verify_samples(path, LARGE_FILE_SIZE)).result()

    def _unmount_and_check(self) -> None:
        for volume, device in self.devices.items():
            self.client.unmount(self.mounts[volume])
            run(*(("xfs_repair", "-n") if volume == "xfs" else ("e2fsck", "-fn")), device.path)
        self.kernel_log.require_no_io_error(self.log_position, self.devices.values())

    def _detach(self) -> None:
        for device in self.devices.values():
            self.client.detach(device)
        self.client.require_nothing_left()
