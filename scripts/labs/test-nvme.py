#!/usr/bin/env -S python3 -B
"""The acceptance test of NVMe/TCP: Linux in a guest, with ext4 under a verifying load on two paths.

test-kernel.sh runs it. Times are reported, but never decide the result.
"""

import json
import random
import re
import shutil
import socket
import time
import uuid
from pathlib import Path
from typing import cast

from lab.guest import RemoteCluster
from lab.load import read_direct, write
from lab.nvme import GATEWAYS, Gateways, Initiator, guest_parser, serve_guest
from lab.process import HANG_SECONDS, attempt, require, run, wait_for

NQN = "nqn.2014-08.com.example:guest"
# Longer than the host's IO timeout of 30 s.
FREEZE_SECONDS = 40
BACKLOG_SECONDS = 45
# Longer than a gateway tries to take over a host's IO, so that the host sees the path fail.
OUTAGE_SECONDS = 15
# The delay in the connect command.
RECONNECT_SECONDS = 2
NETLINK_KOBJECT_UEVENT = 15
# A link to the first namespace, because the guest has no udev.
DEVICE = Path("/run/namespace")
MOUNT = Path("/run/volume")


class Guest(Initiator):
    def run(self) -> None:
        steps = [self.connect, self.discard, self.mount, self.kill, self.kill, self.freeze, self.freeze]
        steps += [self.lose_quorum, self.new_secrets, self.upgrade, self.revoke, self.resize, self.second_volume]
        steps += [self.limit, self.map_again, self.missing_key, self.discovery_notice]
        self.run_steps([*steps, self.finish, self.connect_as_at_boot])

    def connect(self) -> str:
        run("modprobe", "--all", "nvme-tcp", "crc32c", "hmac", "sha256")
        self.cluster.pflex("host", "create", "guest", "--nqn", NQN)
        self.cluster.pflex("volume", "create", "db", "--size=256MiB")
        self.cluster.pflex("volume", "map", "db", "guest")
        command = self.cluster.pflex("host", "connect-command", "guest").split()
        attempt(*(word for word in command if "secret" not in word))
        require(not list(Path("/sys/class/nvme").iterdir()), "the host has connected without its secret")
        run(*command)
        self.wait_for_both_paths()
        self.verify_controller_secret()
        run(*command, "--hdr-digest", "--data-digest")
        self.wait_for_both_paths()
        wait_for("the device", lambda: any(Path("/dev").glob("nvme*n1")))
        DEVICE.symlink_to(next(Path("/dev").glob("nvme*n1")))
        run("nvme", "smart-log", DEVICE)
        return run("nvme", "list-subsys", DEVICE.resolve())

    def verify_controller_secret(self) -> None:
        subsystem = next(Path("/sys/class/nvme").glob("*/subsysnqn")).read_text().strip()
        secrets = json.loads(self.cluster.pflex("host", "connect-command", "guest", "-o", "json"))
        words = ["nvme", "connect", "--transport=tcp", "--traddr=127.0.0.1", f"--nqn={subsystem}", f"--hostnqn={NQN}"]
        words.append(f"--dhchap-secret={secrets['host_secret']}")
        run("nvme", "disconnect-all")
        attempt(*words, f"--dhchap-ctrl-secret={secrets['host_secret']}")
        require(not list(Path("/sys/class/nvme").iterdir()), "the host has accepted a controller with a wrong secret")
        run(*words, f"--dhchap-ctrl-secret={secrets['controller_secret']}")
        run("nvme", "disconnect-all")

    def discard(self) -> str:
        for option in ([], ["--zeroout"]):
            run("dd", "if=/dev/urandom", f"of={DEVICE}", "bs=1M", "count=2", "oflag=direct")
            require(any(read_direct(DEVICE, 0, 2 << 20)), "the write has not arrived")
            run("blkdiscard", "--force", *option, DEVICE)
            require(not any(read_direct(DEVICE, 0, 2 << 20)), f"data is left after blkdiscard {option}")
        return "deallocated and zeroed blocks read as zeros"

    def mount(self) -> str:
        run("mkfs.ext4", "-q", DEVICE)
        MOUNT.mkdir()
        run("mount", "-o", "discard", DEVICE, MOUNT)
        self.load.add(MOUNT)
        self.load.make_progress()
        return "the load runs"

    def freeze(self) -> str:
        gateway, since = self.active_gateway(), time.monotonic()
        pause = self.longest_pause(lambda: self.cluster.freeze(gateway, True))
        time.sleep(max(0, since + FREEZE_SECONDS - time.monotonic()))
        self.load.make_progress()
        self.cluster.freeze(gateway, False)
        self.wait_for_both_paths()
        self.load.make_progress()
        return f"{gateway}; IO continued after {pause:.1f} s"

    def lose_quorum(self) -> str:
        """The active path continues. After its gateway is killed too, IO waits for the quorum."""
        gateway = self.active_gateway()
        self.cluster.kill("mdm")
        self.load.make_progress()
        self.cluster.kill(gateway)
        time.sleep(OUTAGE_SECONDS)
        self.cluster.start()
        self.load.make_progress()
        self.wait_for_both_paths()
        return "IO continued on the active path, and changed paths when the quorum was back"

    def new_secrets(self) -> str:
        """Follows the manual. The next step reconnects both paths."""
        self.replace_secret()
        self.load.make_progress()
        return "both paths have the new secret"

    def replace_secret(self) -> None:
        self.cluster.pflex("host", "set", "guest", "--new-secrets")
        secret = json.loads(self.cluster.pflex("host", "connect-command", "guest", "-o", "json"))["host_secret"]
        for file in Path("/sys/class/nvme").glob("*/dhchap_secret"):
            file.write_text(secret)

    def revoke(self) -> str:
        self.cluster.pflex("sdc", "revoke", "guest")
        wait_for("the paths to end", lambda: not self.host()["connected_gateways"], 0.5)
        self.replace_secret()
        time.sleep(2 * RECONNECT_SECONDS)
        self.cluster.pflex("sdc", "approve", "guest")
        self.wait_for_both_paths()
        self.load.make_progress()
        return "IO waited, and continued with new secrets after the approval"

    def upgrade(self) -> str:
        self.cluster.install_upgrade()
        pauses = []
        for _ in GATEWAYS:
            pauses.append(self.longest_pause(lambda: self.cluster.upgrade(self.active_gateway())))
            self.wait_for_both_paths()
        return f"the active gateway, twice; IO continued after {max(pauses):.1f} s"

    def resize(self) -> str:
        self.cluster.pflex("volume", "resize", "db", "--size=512MiB")
        wait_for("the new size", lambda: int(run("blockdev", "--getsize64", DEVICE)) == 512 << 20, 0.2)
        run("resize2fs", DEVICE)
        require(shutil.disk_usage(MOUNT).total > 400 << 20, "the file system has not grown")
        self.load.make_progress()
        return "ext4 has grown to 512 MiB"

    def second_volume(self) -> str:
        device = Path(f"{DEVICE.resolve()}".removesuffix("1") + "2")
        self.cluster.pflex("snapshot", "create", "db@now")
        self.cluster.pflex("volume", "map", "db@now", "guest")
        wait_for("the snapshot's device", device.exists)
        require(run("blockdev", "--getro", device).strip() == "1", "the snapshot is writable")
        require(any(read_direct(device, 0, 4096)), "the snapshot has no superblock")
        self.cluster.pflex("volume", "unmap", "db@now", "guest")
        wait_for("the device to go", lambda: not device.exists())
        return "a snapshot came and went without a reconnect"

    def limit(self) -> str:
        """Queues more writes than a volume's limit admits within the host's IO timeout."""
        self.cluster.pflex("volume", "create", "slow", "--size=64MiB")
        self.cluster.pflex("volume", "map", "slow", "guest", "--bandwidth=1MiB")
        wait_for("the limited volume's device", lambda: len(list(Path("/dev").glob("nvme*n*"))) == 2)
        (device,) = set(Path("/dev").glob("nvme*n*")) - {DEVICE.resolve()}
        data = random.randbytes(1 << 20) * BACKLOG_SECONDS
        since, started = self.log.mark("throttled"), time.monotonic()
        pause = self.longest_pause(lambda: write(device, 0, data))
        seconds = time.monotonic() - started
        timeouts = [line for line in self.log.since(since) if "timeout" in line]
        require(not timeouts, f"throttled commands have timed out: {timeouts[:3]}")
        self.cluster.pflex("volume", "limits", "slow", "guest", "--bandwidth=0")
        require(read_direct(device, 0, len(data)) == data, "the limited volume has wrong data")
        self.cluster.pflex("volume", "unmap", "slow", "guest")
        wait_for("the device to go", lambda: not device.exists())
        return f"{BACKLOG_SECONDS} MiB at 1 MiB/s took {seconds:.0f} s; the other volume paused for {pause:.1f} s"

    def map_again(self) -> str:
        """Restores a volume while one path is down, which keeps its namespace in the kernel."""
        self.cluster.pflex("volume", "create", "again", "--size=8MiB")
        self.cluster.pflex("snapshot", "create", "again@blank")
        self.cluster.pflex("volume", "map", "again", "guest")
        wait_for("both paths of the volume", lambda: self.namespace_paths() == 4 and len(self.identifiers()) == 2, 0.2)
        (device,) = set(Path("/dev").glob("nvme*n*")) - {DEVICE.resolve()}
        write(device, 0, random.randbytes(4096))
        since = self.log.mark("one path")
        self.cluster.kill("gateway1")
        self.cluster.pflex("volume", "unmap", "again", "guest")
        wait_for("the live path to drop the volume", lambda: self.namespace_paths() == 3, 0.2)
        self.cluster.pflex("snapshot", "restore", "again@blank", "--yes")
        self.cluster.pflex("volume", "map", "again", "guest")
        wait_for("the live path to have the volume", lambda: self.namespace_paths() == 4, 0.2)
        require(not any(read_direct(device, 0, 4096)), "the device does not show the restored data")
        self.cluster.restart("gateway1")
        self.wait_for_both_paths()
        require(not any("duplicate" in line for line in self.log.since(since)), "the kernel found duplicate IDs")
        self.cluster.pflex("volume", "unmap", "again", "guest")
        wait_for("the device to go", lambda: not device.exists())
        return f"{device} works on the remaining path"

    def missing_key(self) -> str:
        def switches() -> int:
            return self.cluster.pflex("event", "list", "-o", "json").count("host.switch-path")

        self.load.make_progress()
        before = switches()
        self.cluster.create_without_key("locked")
        self.cluster.pflex("volume", "map", "locked", "guest")
        wait_for("both paths of the volume", lambda: self.namespace_paths() == 4, 0.2)
        wait_for("the finding", lambda: "key of volume locked" in str(self.host()["problem"]), 0.5)
        time.sleep(5 * RECONNECT_SECONDS)
        self.load.make_progress()
        require(switches() <= before, "the host has changed its path")
        self.cluster.pflex("volume", "unmap", "locked", "guest")
        wait_for("the volume to go", lambda: self.namespace_paths() == 2, 0.2)
        return "the other volume stayed on its path"

    def discovery_notice(self) -> str:
        """Waits for the event on which nvme-cli's udev rule connects."""
        run("nvme", "discover", "--transport=tcp", "--traddr=127.0.0.1", f"--hostnqn={NQN}", "--persistent")
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_KOBJECT_UEVENT) as events:
            events.bind((0, 1))
            events.settimeout(HANG_SECONDS)
            self.cluster.pflex("sdc", "add", "gateway3")
            self.cluster.pflex("gateway", "enable", "gateway3", "--address=127.0.0.1:4422", "--discovery-port=8011")
            wait_for("the notice", lambda: b"NVME_AEN=0x70f002" in events.recv(8192))
        self.cluster.pflex("gateway", "disable", "gateway3", "--yes")
        run("nvme", "disconnect", "--nqn=nqn.2014-08.org.nvmexpress.discovery")
        return "the kernel announced a new gateway to udev"

    def finish(self) -> str:
        self.load.finish()
        run("umount", MOUNT)
        run("e2fsck", "-fn", DEVICE)
        run("mount", DEVICE, MOUNT)
        self.load.verify()
        run("umount", MOUNT)
        return "e2fsck and all data are correct"

    def connect_as_at_boot(self) -> str:
        """Follows the manual, and runs the command of nvmf-autoconnect.service while the first gateway is down."""
        before = self.identifiers()
        require(len(before) == 1 and before[0].startswith("uuid."), f"udev would link these identifiers: {before}")
        run("nvme", "disconnect-all")
        wait_for("the device to go", lambda: not self.identifiers())
        connection = json.loads(self.cluster.pflex("host", "connect-command", "guest", "-o", "json"))
        options = " ".join(word for word in connection["command"].split()[2:] if "secret" not in word)
        lines = [re.sub(r"--trsvcid=\d+", f"--trsvcid={port}", options) + "\n" for _, port in GATEWAYS.values()]
        run("mount", "-t", "tmpfs", "tmpfs", "/etc/nvme")
        host = {"hostnqn": NQN, "hostid": str(uuid.uuid4()), "dhchap_key": connection["host_secret"]}
        for name in ("hostnqn", "hostid"):
            Path("/etc/nvme", name).write_text(host[name])
        Path("/etc/nvme/config.json").write_text(json.dumps([host]))
        Path("/etc/nvme/discovery.conf").write_text("".join(lines))
        self.cluster.kill("gateway1")
        attempt("nvme", "connect-all")
        wait_for("the same namespace", lambda: self.identifiers() == before)
        self.cluster.restart("gateway1")
        wait_for("the status to name the host", lambda: "only path is gateway" in self.cluster.pflex("status"), 0.5)

        def add_path() -> bool:
            attempt(*connection["command"].split())
            return len(list(Path("/sys/class/nvme").iterdir())) == len(GATEWAYS)

        wait_for("the missed gateway", add_path, 1)
        self.wait_for_both_paths()
        require(not self.host()["problem"], "the host has both paths, but still a problem")
        timeouts = [file.read_text().strip() for file in Path("/sys/class/nvme").glob("*/ctrl_loss_tmo")]
        require(timeouts == ["off", "off"], f"the host would give up its paths: {timeouts}")
        run("nvme", "disconnect-all")
        wait_for("the paths to end", lambda: not self.host()["connected_gateways"], 0.5)
        require(not self.host()["problem"], "an orderly disconnect is a problem")
        require(f"/dev/disk/by-id/nvme-{before[0]}" in str(self.host()), "`host show` has another device path")
        return f"the namespace is {before[0]} again"


def main() -> None:
    parser = guest_parser(__doc__)
    # Not from $PREVIOUS, which may name a release without NVMe/TCP.
    parser.add_argument("--previous", type=Path, help="the daemons' binary before the upgrade: the previous release")
    arguments = parser.parse_args()
    if arguments.control_port:
        Guest(cast(Gateways, RemoteCluster(arguments.control_port)), arguments.seed).run()
    else:
        serve_guest("nvme", Gateways, arguments, memory=512, cpus=2)


if __name__ == "__main__":
    main()
