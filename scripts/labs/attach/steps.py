"""The steps that are independent of the main scenario. Each has its own volumes and returns a line for the table."""

import json
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from attach.client import Client
from attach.endurance import MIB, make_ext4
from lab.devices import Device
from lab.kernel_log import KernelLog
from lab.load import BLOCK, StampedFile, Writer, read_direct, stamp, verify_samples, write, write_samples
from lab.process import HANG_SECONDS, Background, Failure, attempt, kibibytes, require, run, stat_fields, wait_for

SIZE = 64 * MIB
TIMED_OUT = 7
# What PR_SET_IO_FLUSHER sets: PF_MEMALLOC_NOIO and PF_LOCAL_THROTTLE.
IO_FLUSHER_FLAGS = 0x00080000 | 0x00100000


def checker(client: Client) -> str:
    """The load's checker notices a planted corruption and a planted stale block."""
    file = StampedFile(client.work / "planted")
    file.write(7, 1, os.O_DIRECT)
    good = stamp("planted", 7, 2)
    plants = (("corrupt", good[:-1] + b"\xff"), ("corrupt", stamp("planted", 8, 2)), ("stale", stamp("planted", 7, 1)))
    for expected, block in plants:
        file.verify()
        write(file.path, 7 * BLOCK, block)
        require_failure(file.verify, f"block 7 of {file.path} is {expected}")
        write(file.path, 7 * BLOCK, good)
    writer = Writer(client.work / "running", os.O_DIRECT, 0.01, 0)
    wait_for("the first writes", lambda: writer.rounds > 2)
    write(writer.file.path, 0, b"".join(stamp("running", index, 0) for index in range(len(writer.file.sequences))))
    require_failure(writer.thread.result, "is stale")
    return "a flipped byte, a misdirected block and stale blocks are noticed"


def limits(client: Client) -> str:
    """The kernel has the right queue limits."""
    device = client.new_device("limits")
    names = ("logical_block_size", "physical_block_size", "minimum_io_size", "optimal_io_size", "max_sectors_kb")
    names += ("discard_granularity", "discard_max_bytes", "write_zeroes_max_bytes", "fua", "rotational")
    queue = {name: int((device.disk / "queue" / name).read_text()) for name in names}
    cache = (device.disk / "queue" / "write_cache").read_text().strip()
    summary = ", ".join(f"{name} {value}" for name, value in queue.items()) + f", {cache}"
    expectations = {
        "flushes": cache == "write back",
        "discard": queue["discard_max_bytes"] > 0,
        "logical block size": queue["logical_block_size"] in (512, BLOCK),
        "not rotational": queue["rotational"] == 0,
    }
    # The other drivers have no way to set some of the limits.
    if client.driver != "fuse":
        expectations["FUA"] = queue["fua"] == 1
    if client.driver != "nbd":
        expectations["write-zeroes"] = queue["write_zeroes_max_bytes"] > 0
    if client.driver == "ublk":
        expectations["physical block size"] = queue["physical_block_size"] == BLOCK
        expectations["optimal IO size"] = queue["optimal_io_size"] > 0 and queue["optimal_io_size"] % BLOCK == 0
    wrong = [name for name, holds in expectations.items() if not holds]
    require(not wrong, f"wrong: {', '.join(wrong)}; {summary}")
    client.detach(device)
    return summary


def trim(client: Client) -> str:
    """fstrim returns the space of a deleted file to the pool."""

    def allocated() -> int | None:
        size: int | None = json.loads(client.servers.pflex("volume", "show", "trim", "-ojson"))["allocated_bytes"]
        return size

    device = client.new_device("trim", "128MiB")
    make_ext4(device)
    mounted = client.mount(device)
    (mounted / "file").touch()
    Background("a write", lambda: write(mounted / "file", 0, os.urandom(MIB) * 32)).result()
    wait_for("the volume's allocation to include the file", lambda: (allocated() or 0) >= 32 * MIB, 1)
    before = allocated() or 0
    run("rm", mounted / "file")
    run("sync", "--file-system", mounted)
    run("fstrim", mounted)
    wait_for("the volume's allocation to shrink", lambda: (allocated() or before) <= before - 24 * MIB, 1)
    client.unmount(mounted)
    run("e2fsck", "-fn", device.path)
    after = allocated() or 0
    client.detach(device)
    return f"allocated: {before // MIB} MiB, then {after // MIB} MiB"


def zeroes(client: Client) -> str:
    """Zeroed and discarded ranges read as zeros, and their neighbours are intact."""
    device = client.new_device("zeroes")
    expected = bytearray(os.urandom(8 * MIB))
    Background("a write", lambda: write(device.path, 0, bytes(expected))).result()
    for options, offset, length in ((["-z"], BLOCK, BLOCK), (["-z"], MIB - BLOCK, 2 * MIB), ([], 4 * MIB, 2 * MIB)):
        run("blkdiscard", "--force", *options, "--offset", offset, "--length", length, device.path)
        expected[offset : offset + length] = bytes(length)
        found = Background("a read", lambda: read_direct(device.path, 0, len(expected))).result()
        require(found == expected, f"wrong data after blkdiscard {options} of {length} bytes at {offset}")
    client.detach(device)
    return "blkdiscard with and without -z"


def read_only(client: Client) -> str:
    """A read-only attachment refuses writes, even if root clears the kernel's flag."""
    device = client.new_device("read-only")
    Background("writes", lambda: write_samples(device.path, SIZE)).result()
    client.detach(device)
    device = client.attach("read-only", "--read-only")
    require(run("blockdev", "--getro", device.path) == "1", f"{device.node} is not marked read-only")
    for _ in ("with the flag", "without it"):
        attempted = Background("a write", lambda: write(device.path, SIZE - BLOCK, bytes(BLOCK)))
        attempted.wait()
        require(isinstance(attempted.error, OSError), "a write succeeded")
        require(attempt("blkdiscard", "--force", device.path)[0] != 0, "a discard succeeded")
        attempt("blockdev", "--setrw", device.path)
    Background("reads", lambda: verify_samples(device.path, SIZE)).result()
    client.detach(device)
    return "writes and discards fail, and the data is intact"


def force(client: Client) -> str:
    """`detach --force` ends IO that waits for the SDC or for the servers."""
    times = []
    for volume, disrupt in disruptions(client, "force"):
        device = client.new_device(volume)
        disrupt()
        waiting = waiting_write(client, device)
        started = time.monotonic()
        client.detach(device, "--force")
        require_io_error(waiting)
        times.append(f"{time.monotonic() - started:.1f} s")
        client.require_nothing_left()
        client.servers.start()
        client.start()
    return f"IO failed and the device was gone after {times[0]} without the SDC, {times[1]} without servers"


def unmap(client: Client) -> str:
    """`volume unmap` ends IO that waits for the servers."""
    device = client.new_device("unmap")
    client.servers.kill("sds")
    waiting = waiting_write(client, device)
    started = time.monotonic()
    # Without servers, the command itself would wait for a minute until the client's tokens have expired.
    arguments = ("volume", "unmap", "unmap", "sdc1", "--yes", "--timeout=10s")
    command = Background("the unmap", lambda: attempt(client.installed, *arguments))
    require_io_error(waiting)
    seconds = time.monotonic() - started
    client.wait_for_state("failed", device)
    client.servers.start()
    status, _, message = command.result()
    require(status in (0, TIMED_OUT), f"the unmap ended with status {status}: {message}")
    client.detach(device)
    return f"IO failed after {seconds:.1f} s"


def deadline(client: Client, kernel_log: KernelLog) -> str:
    """With `--io-deadline`, waiting IO fails, and new IO works once the cause is gone."""
    seconds = 5
    times = []
    for volume, disrupt in disruptions(client, "deadline"):
        device = client.new_device(volume, "64MiB", f"--io-deadline={seconds}s")
        log_position = kernel_log.mark("expecting an IO failure")
        started = time.monotonic()
        disrupt()
        require_io_error(Background("a write", lambda device=device: write(device.path, 0, bytes(BLOCK))))
        times.append(time.monotonic() - started)
        require(times[-1] >= seconds, f"{volume}: IO failed after {times[-1]:.1f} s, before its deadline")
        # A real IO error shows that the main scenario's check of the kernel's log can fail.
        require_failure(partial(kernel_log.require_no_io_error, log_position, [device]), "the kernel logged")
        client.servers.start()
        client.start()
        client.wait_for_state("active", device)
        round_trip(device)
        client.detach(device)
    return f"a deadline of {seconds} s took {times[0]:.1f} s without the SDC, {times[1]:.1f} s without servers"


def throttle(client: Client) -> str:
    """Requests complete even if an IOPS limit delays them for longer than the nbd driver's timeout."""
    device = client.new_device("throttle")
    blocks = {index * MIB: stamp("throttle", index, 1) for index in range(10)}
    longest = 0.0

    def slow_writes() -> bool:
        nonlocal longest
        writes = [Background("a write", lambda item=item: write(device.path, *item)) for item in blocks.items()]
        for each in writes:
            each.result()
        longest = max(each.seconds for each in writes)
        return longest > 3

    client.servers.pflex("volume", "limits", "throttle", "sdc1", "--iops=1")
    wait_for("the limit to delay writes", slow_writes)
    client.servers.pflex("volume", "limits", "throttle", "sdc1", "--iops=0")
    for offset, block in blocks.items():
        found = Background("a read", lambda offset=offset: read_direct(device.path, offset, BLOCK)).result()
        require(found == block, f"wrong data at offset {offset}")
    client.detach(device)
    return f"{len(blocks)} writes at 1 IOPS; the slowest took {longest:.1f} s"


def flusher(client: Client) -> str:
    """All threads of the SDC and of attachd have PR_SET_IO_FLUSHER (guests only)."""
    device = client.new_device("flusher")
    round_trip(device)
    threads = 0
    for daemon in client.daemons:
        for task in Path(f"/proc/{daemon.pid}/task").iterdir():
            if fields := stat_fields(task):
                flags = int(fields[6])
                require(flags & IO_FLUSHER_FLAGS == IO_FLUSHER_FLAGS, f"{task} of {daemon.name} has flags {flags:#x}")
                threads += 1
    require(not int(stat_fields(Path("/proc/self"))[6]) & IO_FLUSHER_FLAGS, "the test itself has the flags")
    client.detach(device)
    return f"{threads} threads"


def memory(client: Client) -> str:
    """A buffered writer of three times the memory finishes, although the daemons are killed halfway (guests only)."""
    total = kibibytes(Path("/proc/meminfo"), "MemTotal") // 1024
    count = 3 * total
    device = client.new_device("memory", f"{4 * total}MiB")
    make_ext4(device)
    mounted = client.mount(device)
    filler = os.urandom(MIB - BLOCK)
    written = 0

    def write_file() -> None:
        nonlocal written
        with (mounted / "file").open("wb") as file:
            for written in range(count):
                file.write(stamp("memory", written, 1) + filler)
            file.flush()
            os.fsync(file.fileno())

    def wait_until(done: Callable[[], bool]) -> None:
        while writer.running() and not done():
            before = written
            wait_for(f"the writer to pass {before} MiB", lambda n=before: written > n or not writer.running(), 0.5)

    # By default dirty pages are limited to a fifth of the memory, and reclaim would rarely have to wait for them.
    ratio = Path("/proc/sys/vm/dirty_ratio")
    default_ratio = ratio.read_text()
    ratio.write_text("90")
    try:
        writer = Background("the writer", write_file)
        wait_until(lambda: written > count // 2)
        for daemon in client.daemons:
            daemon.stop()
        client.start()
        wait_until(lambda: False)
        writer.result()
    finally:
        ratio.write_text(default_ratio)
    for index in range(0, count, 37):
        found = Background("a read", lambda index=index: read_direct(mounted / "file", index * MIB, MIB)).result()
        require(found == stamp("memory", index, 1) + filler, f"wrong data at {index} MiB")
    client.unmount(mounted)
    run("e2fsck", "-fn", device.path)
    client.detach(device)
    client.servers.pflex("volume", "delete", "memory", "--yes")
    return f"{count} MiB through {total} MiB of memory in {writer.seconds:.0f} s"


def many(client: Client, count: int) -> str:
    """COUNT volumes are attached, used, resumed after a kill of both daemons, and detached (not by default)."""

    def for_each(what: str, function: Callable[[str], object]) -> float:
        started = time.monotonic()
        volumes = iter([f"many{number}" for number in range(count)])
        workers = [Background(what, lambda: [function(volume) for volume in volumes]) for _ in range(4)]
        for worker in workers:
            worker.result(HANG_SECONDS + 10 * count)
        return time.monotonic() - started

    def memory_use() -> dict[str, int]:
        groups = {"sdc": [client.sdc.pid], "attachd": [client.attachd.pid], "helpers": client.helper_processes()}
        use = {
            name: sum(kibibytes(Path(f"/proc/{pid}/smaps_rollup"), "Pss_Anon") for pid in pids)
            for name, pids in groups.items()
        }
        return use | {"whole host with its other programs": -kibibytes(Path("/proc/meminfo"), "MemAvailable")}

    for_each("a creation", lambda volume: client.create_volume(volume, "8MiB"))
    before = memory_use()
    attaching = for_each("an attach", client.attach)
    for_each("a write", lambda volume: write_samples(client.devices[volume].path, 8 * MIB, 1))
    use = ", ".join(f"{name} {(size - before[name]) // count} KiB" for name, size in memory_use().items())
    for daemon in client.daemons:
        daemon.stop(signal.SIGKILL)
    started = time.monotonic()
    client.start()
    for_each("a read", lambda volume: verify_samples(client.devices[volume].path, 8 * MIB, 1))
    resuming = time.monotonic() - started
    client.wait_for_state("active", *client.devices.values())
    detaching = for_each("a detach", lambda volume: client.detach(client.devices[volume]))
    times = f"attached in {attaching:.0f} s, all read {resuming:.1f} s after a kill, detached in {detaching:.0f} s"
    return f"{count} volumes {times}\nmemory per attachment: {use}"


def disruptions(client: Client, prefix: str) -> list[tuple[str, Callable[[], None]]]:
    return [(f"{prefix}-sdc", client.sdc.stop), (f"{prefix}-servers", lambda: client.servers.kill("sds"))]


def waiting_write(client: Client, device: Device) -> Background[None]:
    waiting = Background("the waiting write", lambda: write(device.path, 0, bytes(BLOCK)))
    client.wait_for_state("paused", device)
    wait_for("the write to block", lambda: not waiting.running() or waiting.is_blocked())
    require(waiting.running(), f"a write did not wait: {waiting.error or 'it succeeded'}")
    return waiting


def round_trip(device: Device) -> None:
    Background(f"writing {device.volume}", lambda: write_samples(device.path, SIZE, 2)).result()
    Background(f"reading {device.volume}", lambda: verify_samples(device.path, SIZE, 2)).result()


def require_io_error(io: Background[None]) -> None:
    io.wait()
    require(isinstance(io.error, OSError), f"{io.what} did not fail with an IO error: {io.error or 'it succeeded'}")


def require_failure(function: Callable[[], object], expected: str) -> None:
    try:
        function()
    except Failure as failure:
        require(expected in str(failure), f"expected '{expected}', got '{failure}'")
    else:
        raise Failure(f"the checker did not report '{expected}'")
