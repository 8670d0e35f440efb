"""The client's host: the SDC, a private attach service, the devices and their mounts."""

import contextlib
import ctypes
import json
import os
import shutil
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

from lab.cluster import Cluster
from lab.devices import Device, remove_loop_devices
from lab.process import (
    Daemon,
    accepts_connections,
    attempt,
    best_effort,
    children,
    install,
    require,
    run,
    wait_for,
)

PR_SET_CHILD_SUBREAPER = 36


class Client:
    def __init__(self, work: Path, logs: Path, binary: Path, servers: Cluster, driver: str) -> None:
        self.work = work
        self.logs = logs
        self.servers = servers
        self.driver = driver
        self.binary = binary
        self.installed = work / "client" / "pflex"
        self.data_dir = work / "sdc"
        self.root = work / "attach"
        self.sdc = Daemon("sdc", logs, self.installed, "sdc", "--config", work / "sdc.toml")
        self.attachd = Daemon("attachd", logs, self.installed, "attachd")
        self.daemons = (self.sdc, self.attachd)
        self.devices: dict[str, Device] = {}
        self._mounts: list[Path] = []
        self._earlier_disks = set(os.listdir("/sys/block"))
        self._used_disks: set[str] = set()
        # Other users must be able to reach the mount points, which the build directory may not allow.
        self.mount_root = Path(tempfile.mkdtemp(prefix="pflex-test-", dir="/run"))
        self.mount_root.chmod(0o755)

    def create(self) -> None:
        # The processes that outlive attachd become children of the test, which can then tell them from all others.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        install(self.binary, self.installed)
        self.data_dir.mkdir()
        self.servers.pflex("sdc", "add", "sdc1")
        config = self.servers.sdc_config("sdc1", str(self.data_dir))
        (self.work / "sdc.toml").write_text(config + "nbd_own_user_only = true\n")
        os.environ["PFLEX_ATTACH_ROOT"] = str(self.root)
        os.environ["PFLEX_MDM"] = ",".join(self.servers.mdm_addresses())
        self.start()
        wait_for("the SDC to register", lambda: '"ACTIVE"' in self.servers.pflex("sdc", "list", "-ojson"), 0.5)

    def start(self) -> float:
        """Starts the daemons that are down, and returns the time at which all were listening."""
        for daemon in self.daemons:
            daemon.start()

        def listening() -> bool:
            self.check()
            return all(map(accepts_connections, (self.data_dir / "attach.sock", self.root / "run" / "service.sock")))

        wait_for("the SDC and attachd to listen", listening)
        return time.monotonic()

    def check(self) -> None:
        for daemon in self.daemons:
            daemon.check()

    def create_volume(self, volume: str, size: str = "64MiB") -> None:
        self.servers.pflex("volume", "create", volume, "--size", size)

    def attach(self, volume: str, *options: str) -> Device:
        common = ("--driver", self.driver, "--client-dir", self.data_dir, "--timeout=2m")
        path = Path(run(self.installed, "volume", "attach", volume, *common, *options))
        require(path == self.root / "dev" / volume and path.is_block_device(), f"attach printed {path}")
        self.devices[volume] = Device(volume, path)
        self._used_disks.add(self.devices[volume].disk.name)
        return self.devices[volume]

    def new_device(self, volume: str, size: str = "64MiB", *options: str) -> Device:
        self.create_volume(volume, size)
        return self.attach(volume, *options)

    def detach(self, device: Device, *options: str) -> None:
        run(self.installed, "volume", "detach", device.volume, "--timeout=2m", *options)
        require(not device.path.is_symlink(), f"{device.path} remains after the detach")
        wait_for(f"{device.node} to disappear", lambda: not device.exists())
        del self.devices[device.volume]

    def attachments(self) -> dict[str, dict[str, Any]]:
        return {row["volume"]: row for row in json.loads(run(self.installed, "volume", "attachments", "-ojson"))}

    def wait_for_state(self, state: str, *devices: Device) -> None:
        def reached() -> bool:
            rows = self.attachments()
            return all(rows[device.volume]["state"] == state for device in devices)

        wait_for(f"the state {state} of {devices[0].volume}", reached, 0.5)

    def helper_processes(self) -> list[int]:
        """Returns the processes that this or an earlier attachd has started."""
        own = {daemon.pid for daemon in self.daemons if daemon.process}
        found = []
        for pid in set(children([os.getpid(), *own])) - own:
            with contextlib.suppress(OSError):
                # In a guest the servers are not children, and on the host they run another copy of the binary.
                if Path(f"/proc/{pid}/exe").readlink().parent != self.work / "servers":
                    found.append(pid)
        return found

    def require_nothing_left(self) -> None:
        require(not self.attachments(), "attachments remain")
        require(not list(self.root.glob("state/*.json")), "records of attachments remain")
        wait_for("the helper processes of attachd to end", lambda: not self.helper_processes())
        require(str(self.root) not in Path("/proc/mounts").read_text(), f"a mount remains under {self.root}")

    def mount(self, device: Device) -> Path:
        directory = self.mount_root / device.volume
        directory.mkdir(exist_ok=True)
        self._mounts.append(directory)
        run("mount", device.path, directory)
        return directory

    def unmount(self, directory: Path) -> None:
        run("umount", directory)
        self._mounts.remove(directory)

    def detach_all(self) -> None:
        """Removes what a step has left, whatever its state. The forced detach comes first: it ends all waiting IO."""
        volumes = [record.stem for record in self.root.glob("state/*.json")]
        if volumes:
            best_effort(self.attachd.check)
            self.attachd.start()
            best_effort(wait_for, "attachd to listen", lambda: accepts_connections(self.root / "run" / "service.sock"))
        for volume in volumes:
            if not best_effort(run, self.installed, "volume", "detach", volume, "--force", "--timeout=30s"):
                break
        while self._mounts:
            best_effort(attempt, "umount", "--lazy", "--no-canonicalize", self._mounts.pop())

    def close(self) -> None:
        self.detach_all()
        for daemon in self.daemons:
            best_effort(daemon.stop)
        for pid in self.helper_processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for device in self.devices.values():
            if device.node.name.startswith("loop") and device.exists():
                best_effort(run, "losetup", "--detach", device.node)
        remove_loop_devices(self._used_disks - self._earlier_disks)
        if str(self.mount_root) not in Path("/proc/mounts").read_text():
            shutil.rmtree(self.mount_root)
