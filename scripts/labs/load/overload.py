"""Queues far deeper than what saturates the cluster."""

from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median

from lab.process import Failure, require, wait_for
from load.testbed import Result, Testbed, header, row

# The smallest limit of a server with one device.
MEMORY_LIMIT = 224
VOLUME_MIB = 1024
# Each load with its connections and their depths. The first saturates the cluster, and the last is 128 times as deep.
LARGE = ((1, 4), (1, 32), (8, 64))
LOADS = {
    "1 MiB writes": (("--rw=write", "--bs=1m"), LARGE),
    "1 MiB reads": (("--rw=read", "--bs=1m"), LARGE),
    "4 KiB writes": (("--rw=randwrite", "--bs=4k"), ((1, 32), (1, 256), (8, 512))),
}
NEIGHBOUR = ("--rw=randwrite", "--bs=4k", "--iodepth=1")
# Not measured: a deep load starts by allocating its buffers, in fio and in the client.
RAMP = "--ramp_time=3"


def shape(connections: int, depth: int, seconds: int) -> tuple[str, ...]:
    part = VOLUME_MIB // connections
    layout = (f"--numjobs={connections}", f"--iodepth={depth}", f"--size={part}m", f"--offset_increment={part}m")
    return (*layout, "--time_based", f"--runtime={seconds}")


@contextmanager
def unharmed(bed: Testbed) -> Iterator[None]:
    """Provides the volumes, and fails if the block costs a replica, a link, a leader or too much memory."""
    bed.volume("deep", VOLUME_MIB)
    bed.volume("neighbour", 64)
    # Each move of a primary begins an epoch, which would be blamed on the load.
    wait_for("balanced primaries", lambda: bed.is_in_sync() and bed.has_balanced_primaries(), 0.5)
    before = bed.incidents()
    yield
    incidents = {name: count - before[name] for name, count in bed.incidents().items()}
    header(*(f"new {name}" for name in incidents), "a server's peak memory")
    row(*incidents.values(), f"{bed.peak_memory()} of {MEMORY_LIMIT} MiB")
    if not bed.is_in_sync() or any(incidents.values()):
        raise Failure(f"the load has harmed the cluster:\n{bed.pflex('event', 'list', '-o', 'table')}")
    require(bed.peak_memory() <= MEMORY_LIMIT, "a server has exceeded its memory limit")


def beside_neighbour(bed: Testbed, *options: str) -> tuple[Result, Result]:
    with bed.load("neighbour", *NEIGHBOUR, RAMP) as neighbour:
        load = bed.fio("deep", *options, RAMP)
    return load, neighbour


def measure(bed: Testbed, seconds: int, rounds: int) -> None:
    with unharmed(bed):
        header("load", "depth", "requests/s", "of the best", "longest", "of what the queue explains", "neighbour's p99")
        for name, (options, shapes) in LOADS.items():
            runs: dict[int, list[tuple[Result, Result]]] = {}
            for connections, depth in shapes * rounds:
                run = beside_neighbour(bed, *options, *shape(connections, depth, seconds))
                runs.setdefault(connections * depth, []).append(run)
            speeds = {depth: median(load.iops for load, _ in results) for depth, results in runs.items()}
            for depth, speed in speeds.items():
                longest = max(load.longest for load, _ in runs[depth])
                p99 = median(neighbour.p99 for _, neighbour in runs[depth])
                throughput = (f"{speed:,.0f}", f"{speed / max(speeds.values()):.2f}")
                latency = (f"{longest:,.0f} ms", f"{longest / 1000 * speed / depth:.1f}", f"{p99:.0f} ms")
                row(name, depth, *throughput, *latency)


def soak(bed: Testbed, seconds: int) -> None:
    """Writes 1 MiB requests at depth 512, and reads each back."""
    verified = ("--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0")
    with unharmed(bed), bed.load("neighbour", *NEIGHBOUR, *verified, "--verify_backlog=64"):
        result = bed.fio("deep", "--rw=write", "--bs=1m", *verified, "--verify_backlog=128", *shape(8, 64, seconds))
        print(f"\n{result.iops:.0f} MiB/s written and read back; the longest request took {result.longest:,.0f} ms")
