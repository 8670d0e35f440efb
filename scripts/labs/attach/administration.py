"""Steps that run a host's own tools on all its disks, and so only in a guest."""

import os
import shutil
from pathlib import Path

from attach.client import Client
from lab import ROOT
from lab.devices import Device
from lab.process import Daemon, attempt, require, run, wait_for

RULES = ROOT / "deploy" / "systemd" / "udev.rules"
UBLKS_MAX = Path("/sys/module/ublk_drv/parameters/ublks_max")


def numbers(client: Client) -> str:
    """Device numbers survive `partprobe`, and a low `ublks_max` is no limit (guests only)."""
    devices = [client.new_device("first")]
    if client.driver == "ublk":
        UBLKS_MAX.write_text("1")
    devices += [client.new_device(name) for name in ("second", "third")]
    if client.driver == "ublk":
        limit = int(UBLKS_MAX.read_text())
        require(limit >= len(devices), f"ublks_max is still {limit}")
    client.servers.pflex("volume", "resize", "third", "--size=128MiB")
    wait_for("the new size", lambda: devices[2].size() == 128 << 20)

    def identities() -> list[tuple[str, int]]:
        return [((device.sysfs / "dev").read_text(), device.size()) for device in devices]

    before, inodes = identities(), [device.sysfs.stat().st_ino for device in devices]
    for _ in range(3):
        run("partprobe", *(f"/dev/{device.disk.name}" for device in devices))
        wait_for("the partitions", lambda: all((device.sysfs / "size").exists() for device in devices))
        require(identities() == before, f"the devices were {before}, and are {identities()}")
    if client.driver == "ublk":
        require([device.sysfs.stat().st_ino for device in devices] == inodes, "a partition was added again")
        run("delpart", f"/dev/{devices[0].disk.name}", 1)
        client.wait_for_state("failed", devices[0])
    for device in devices:
        client.detach(device)
    return " ".join(number.strip() for number, _ in before)


def lvm(client: Client) -> str:
    """udev activates a volume group only on a persistent attachment (guests only)."""
    # The guest runs in a chroot, where udevadm would do nothing.
    os.environ["SYSTEMD_IGNORE_CHROOT"] = "1"
    run("modprobe", "dm-mod")
    rules, names = Path("/run/udev/rules.d"), Path("/run/pflex-attach/udev")
    for directory in (rules, names):
        directory.mkdir(parents=True, exist_ok=True)
    shutil.copy(RULES, rules / "61-pflex.rules")
    udevd = Daemon("udevd", client.logs, "/lib/systemd/systemd-udevd")
    udevd.start()
    options = ("--config", "backup {backup=0 archive=0}")

    def is_active(device: Device) -> bool:
        for action in ("add", "change"):
            (device.sysfs / "uevent").write_text(action)
        run("udevadm", "settle")
        return any((device.sysfs / "holders").iterdir())

    try:
        wait_for("udevd", lambda: attempt("udevadm", "control", "--ping")[0] == 0, 0.5)
        device = client.new_device("guest")
        run("vgcreate", *options, "guest", device.node)
        run("lvcreate", *options, "--zero=n", "--activate=n", "--size=8m", "--name=root", "guest")
        run("udevadm", "settle")
        client.detach(device)
        device = client.attach("guest")
        # A private service leaves udev alone, so these are the lines that the host's service would write.
        (names / device.node.name).write_text("PFLEX_VOLUME=guest\n")
        require(not is_active(device), "the host has activated the volume group")
        (names / device.node.name).write_text("PFLEX_VOLUME=guest\nPFLEX_ACTIVATE=1\n")
        require(is_active(device), "the volume group of a persistent attachment is not active")
        status, _, message = attempt(client.installed, "volume", "detach", "guest")
        require(status == 4 and "guest-root" in message, f"the detach has not named the holder: {message}")
        run("vgchange", *options, "--activate=n", "guest")
        run("udevadm", "settle")
        client.detach(device)
    finally:
        udevd.stop()
        shutil.rmtree(names)
    return "a guest's volume group stays inactive"
