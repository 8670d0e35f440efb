"""The attach service as a container runtime runs it: in a cgroup and a mount namespace that end with it."""

from functools import partial
from pathlib import Path

from attach.client import Client
from attach.endurance import MIB
from lab.devices import Device
from lab.load import verify_samples, write_samples
from lab.process import Background, require, run, wait_for

SIZE = 64 * MIB
CGROUPS = Path("/sys/fs/cgroup")
GROUP = CGROUPS / "container"


def container(client: Client) -> str:
    """Devices of the driver and of `fuse` outlive the cgroup and the mount namespace of attachd."""
    driver, command = client.driver, client.attachd.command
    run("mount", "-t", "cgroup2", "-o", "nsdelegate", "cgroup2", CGROUPS)
    enter = f'mkdir -p {GROUP} && echo $$ >{GROUP}/cgroup.procs && exec unshare --mount "$@"'
    client.attachd.stop()
    client.attachd.command = ["sh", "-c", enter, "sh", "env", f"PFLEX_ATTACH_HOST_CGROUPS={CGROUPS}", *command]
    try:
        client.start()
        devices = []
        for name in sorted({driver, "fuse"}):
            client.driver = name
            devices.append(client.new_device(f"container-{name}"))
        holders = [Path(f"/proc/{pid}/cgroup").read_text().strip() for pid in client.helper_processes()]
        require(holders == ["0::/pflex-attach"], f"the holder of the fuse device is in {holders}")
        # The second round ends a service that has only adopted the devices.
        for count in (4, 8):
            replace_container(client, devices, count)
        for device in devices:
            client.detach(device)
    finally:
        client.driver, client.attachd.command = driver, command
        client.attachd.stop()
        run("umount", CGROUPS)
    client.start()
    return f"{' and '.join(device.node.name for device in devices)} kept working through 2 kills of the cgroup"


def replace_container(client: Client, devices: list[Device], count: int) -> None:
    """Kills the container, writes `count` blocks to each device meanwhile, and verifies them under a new one."""
    members = (GROUP / "cgroup.procs").read_text().split()
    require(members == [str(client.attachd.pid)], f"the container has the processes {members}")
    (GROUP / "cgroup.kill").write_text("1")
    process, client.attachd.process = client.attachd.process, None
    wait_for("attachd to end", lambda: process and process.poll() is not None)
    wait_for("the cgroup to empty", lambda: "populated 0" in (GROUP / "cgroup.events").read_text())
    GROUP.rmdir()
    writes = [Background(f"writes to {it.node}", partial(write_samples, it.path, SIZE, count)) for it in devices]
    client.start()
    for device, writing in zip(devices, writes, strict=True):
        writing.result()
        require(device.exists(), f"{device.node} was replaced")
        Background("reads", partial(verify_samples, device.path, SIZE, count)).result()
    client.wait_for_state("active", *devices)
