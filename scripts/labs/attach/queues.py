"""The step `queues`. The kernel picks a request's queue by its processor, so each queue gets pinned threads."""

import os
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from attach.client import Client
from attach.endurance import MIB, make_ext4
from lab.devices import Device
from lab.load import BLOCK, FILE_BLOCKS, Load, StampedFile, Writer, read_direct
from lab.process import Background, require, run, wait_for

T = TypeVar("T")

MAX_QUEUES = 4


def queues(client: Client, previous: Path | None) -> str:
    """The device has a queue for each processor, and each keeps its data through kills of attachd (guests only)."""
    processors = len(os.sched_getaffinity(0))
    require(processors > 1, "this step needs --cpus 2 or more")
    device = client.new_device("queues")
    count = len(processor_of_each_queue(device))
    expected = 1 if client.driver == "fuse" else min(processors, MAX_QUEUES)
    require(count == expected, f"{device.disk.name} has {count} queues, not {expected}")
    largest = int((device.disk / "queue" / "max_sectors_kb").read_text())
    expected = largest if client.driver == "fuse" else 1024
    require(largest == expected, f"requests have up to {largest} KiB, not {expected}")
    if client.driver == "ublk":
        for offset, length, expected in ((MIB, MIB, 1), (MIB - BLOCK, 2 * BLOCK, 2)):
            found = requests_of_read(device, offset, length)
            require(found == expected, f"a read of {length} bytes at {offset} took {found} requests, not {expected}")
    survive_kills(client, device)
    summary = f"{count} queues, requests of up to {largest} KiB"
    if not previous:
        return f"{summary}\nNOT TESTED: a device of the previous release, which needs PREVIOUS"
    command = client.attachd.command
    client.attachd.stop()
    client.attachd.command = [str(previous), *command[1:]]
    try:
        client.start()
        device = client.new_device("queues-previous")
    finally:
        client.attachd.command = command
    count = len(processor_of_each_queue(device))
    survive_kills(client, device)
    return f"{summary}; adopted a device of the previous release with {count}"


def survive_kills(client: Client, device: Device) -> None:
    """Kills attachd under load, then with a large write waiting in each queue. Detaches the device."""
    make_ext4(device)
    mounted = client.mount(device)
    load = Load(0.05, 0)
    large: dict[int, StampedFile] = {}
    try:
        for cpu in processor_of_each_queue(device):
            writer = partial(Writer, mounted / f"small{cpu}", os.O_DIRECT, load.rest, load.seed)
            load.writers.append(pinned(cpu, writer).result())
            large[cpu] = pinned(cpu, partial(StampedFile, mounted / f"large{cpu}")).result()
        for how in (signal.SIGKILL, signal.SIGTERM):
            load.make_progress()
            client.attachd.stop(how)
            client.start()
        load.make_progress()
        client.sdc.stop()
        writes = [pinned(cpu, partial(file.write, 0, FILE_BLOCKS, os.O_DIRECT)) for cpu, file in large.items()]
        wait_for("the writes to block", lambda: all(write.is_blocked() or not write.running() for write in writes))
        require(all(write.running() for write in writes), "a write did not wait for the SDC")
        client.attachd.stop()
        client.start()
        for write in writes:
            write.result()
        load.make_progress()
        load.finish()
    finally:
        load.stop()
    load.verify()
    for cpu in large:
        for file in large.values():
            pinned(cpu, file.verify).result()
    client.unmount(mounted)
    run("e2fsck", "-fn", device.path)
    client.detach(device)


def processor_of_each_queue(device: Device) -> list[int]:
    lists = (file.read_text().strip() for file in device.disk.glob("mq/*/cpu_list"))
    return [int(cpus.split(",")[0]) for cpus in lists if cpus]


def pinned(cpu: int, function: Callable[[], T]) -> Background[T]:
    """Threads that the function starts stay on the processor too."""

    def pin_and_call() -> T:
        os.sched_setaffinity(0, {cpu})
        return function()

    return Background(f"IO on processor {cpu}", pin_and_call)


def requests_of_read(device: Device, offset: int, length: int) -> int:
    def completed_reads() -> int:
        # The kernel wakes the reader before it counts the request.
        wait_for("the device to be idle", lambda: (device.sysfs / "inflight").read_text().split() == ["0", "0"])
        return int((device.sysfs / "stat").read_text().split()[0])

    before = completed_reads()
    Background("a read", lambda: read_direct(device.path, offset, length)).result()
    return completed_reads() - before
