#!/usr/bin/env python3
"""Measures and reports the rounds of bench.sh.

usage: fio_rounds.py measure FILE TARGET DEFERRED-SECONDS FIO-ARGUMENT...   appends one round to FILE
       fio_rounds.py header
       fio_rounds.py report FILE JOB TARGET...                             prints a row for each target
       fio_rounds.py ratio FILE TARGET FILE TARGET                         the first one's speed over the second's

Processor time and context switches are those of the whole machine, and disk bytes are those of the disk that holds
FILE. After writes all include the work that a system defers: the round lasts DEFERRED-SECONDS longer, and then until
the disk is idle.
"""

import json
import os
import signal
import subprocess
import sys
import time
from dataclasses import asdict, astuple, dataclass
from pathlib import Path
from statistics import median

# These targets get a ratio to the fastest of the others.
COMPARED = ("library", "nbd", "attached", "coded", "replicated", "previous", "floor")
SECTOR_BYTES = 512
# An idle cluster writes less than this in half a second.
IDLE_BYTES = 1 << 20
IDLE_TIMEOUT_SECONDS = 30
# Allowed beyond the job's own time limit, so that a cluster that hangs ends the run.
FIO_TIMEOUT_SECONDS = 900
ROW = "{:<15} {:<10} {:>7} {:>6} {:>8} {:>8} {:>9} {:>7} {:>8} {:>7} {:>6} {:>6} {:>9}  {}"


@dataclass(frozen=True)
class Round:
    target: str
    iops: float
    mib_per_second: float
    mean_us: float
    p99_us: float
    cpu_us: float
    user_us: float
    switches: float
    # Disk bytes for each byte that the job wrote, and read. A job with one direction has both for that direction.
    disk_written: float
    disk_read: float


def processor_counters() -> tuple[float, float, float]:
    """Returns the microseconds in all, those in user code, and the context switches so far."""
    words, tick_us = Path("/proc/stat").read_text().split(), 1e6 / os.sysconf("SC_CLK_TCK")
    user, nice, system, _idle, _wait, irq, softirq = (int(ticks) * tick_us for ticks in words[1:8])
    return user + nice + system + irq + softirq, user + nice, int(words[words.index("ctxt") + 1])


def disk_bytes(directory: Path) -> tuple[int, int]:
    """Returns the bytes read and written so far; by all disks if the file system has no single one."""
    device = directory.stat().st_dev
    for fields in map(str.split, Path("/proc/diskstats").read_text().splitlines()):
        if (int(fields[0]), int(fields[1])) == (os.major(device), os.minor(device)):
            return int(fields[5]) * SECTOR_BYTES, int(fields[9]) * SECTOR_BYTES
    counters = dict(line.split() for line in Path("/proc/vmstat").read_text().splitlines())
    return int(counters["pgpgin"]) << 10, int(counters["pgpgout"]) << 10


def wait_for_idle_disk(directory: Path) -> None:
    end = time.monotonic() + IDLE_TIMEOUT_SECONDS
    while time.monotonic() < end:
        _, before = disk_bytes(directory)
        time.sleep(0.5)
        if disk_bytes(directory)[1] - before < IDLE_BYTES:
            return
    print(f"warning: the disk is still busy {IDLE_TIMEOUT_SECONDS} s after a job", file=sys.stderr)


def parse(target: str, output: str, costs: list[float]) -> Round:
    cpu, user, switches, disk_read, disk_written = costs
    # An engine may print before and after fio's report.
    job = json.JSONDecoder().raw_decode(output, ("\n" + output).index("\n{"))[0]["jobs"][0]
    sides = [side for side in (job["read"], job["write"]) if side["total_ios"]]
    if not sides:
        sys.exit(f"error: {target} completed no request")
    requests = sum(side["total_ios"] for side in sides)
    read, written = job["read"]["io_bytes"], job["write"]["io_bytes"]
    return Round(
        target=target,
        iops=sum(side["iops"] for side in sides),
        mib_per_second=sum(side["bw"] for side in sides) / 1024,
        mean_us=sum(side["lat_ns"]["mean"] * side["total_ios"] for side in sides) / requests / 1000,
        p99_us=max(side["clat_ns"].get("percentile", {}).get("99.000000", 0) for side in sides) / 1000,
        cpu_us=cpu / requests,
        user_us=user / requests,
        switches=switches / requests,
        disk_written=disk_written / (written or read),
        disk_read=disk_read / (read or written),
    )


def seconds_of(option: str, arguments: list[str]) -> int:
    return max((int(value) for name, _, value in (a.partition("=") for a in arguments) if name == option), default=0)


def measure(results: Path, target: str, deferred_seconds: float, arguments: list[str]) -> None:
    directory, output = results.parent, results.parent / "fio.json"
    # With threads, a timeout leaves no process of fio behind.
    command = ["fio", "--thread", "--name=job", *arguments, "--output-format=json", f"--output={output}"]
    runtime, ramp = seconds_of("--runtime", arguments), seconds_of("--ramp_time", arguments)
    timeout = FIO_TIMEOUT_SECONDS + runtime + ramp
    # As an exception, the signal makes subprocess.run kill fio.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    before = (*processor_counters(), *disk_bytes(directory))
    try:
        fio = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout)
    except subprocess.TimeoutExpired:
        sys.exit(f"error: job {results.name} of {target} did not end within {timeout} s")
    if fio.returncode:
        sys.exit(f"error: fio failed in job {results.name} of {target}: {' '.join(fio.stderr.splitlines()[:3])}")
    if any(argument in ("--rw=write", "--rw=randwrite", "--rw=randrw") for argument in arguments):
        time.sleep(deferred_seconds)
        wait_for_idle_disk(directory)
    after = (*processor_counters(), *disk_bytes(directory))
    # fio does not count the requests of the ramp.
    share = runtime / (runtime + ramp) if ramp else 1.0
    result = parse(target, output.read_text(), [(now - then) * share for now, then in zip(after, before, strict=True)])
    with results.open("a") as file:
        print(json.dumps(asdict(result)), file=file)


def compare(ours: list[Round], theirs: list[Round]) -> tuple[str, str, str]:
    """Ratios are taken within a round, because the machine's speed drifts between rounds."""
    pairs = list(zip(ours, theirs, strict=True))
    speeds = [a.iops / b.iops for a, b in pairs]
    tails = [a.p99_us / b.p99_us for a, b in pairs if b.p99_us]
    each = " ".join(f"{speed:.2f}" for speed in speeds)
    return f"{median(speeds):.2f}", f"{median(tails):.2f}" if tails else "", f"{theirs[0].target}: {each}"


def load(results: Path, target: str) -> list[Round]:
    everything = (Round(**json.loads(line)) for line in results.read_text().splitlines())
    return [one for one in everything if one.target == target]


def report(results: Path, job: str, targets: list[str]) -> None:
    rounds = {target: load(results, target) for target in targets}
    peers = [rounds[target] for target in targets if target not in COMPARED]
    fastest = max(peers, key=lambda peer: median(one.iops for one in peer), default=rounds.get("previous"))
    for target, own in rounds.items():
        medians = [median(column) for column in zip(*(astuple(one)[1:] for one in own), strict=True)]
        figures = [f"{value:.0f}" for value in medians[:-3]] + [f"{value:.2f}" for value in medians[-3:]]
        ratios = compare(own, fastest) if fastest and own is not fastest and target in COMPARED else ("", "", "")
        print(ROW.format(job, target, *figures, *ratios).rstrip())


def main() -> None:
    match sys.argv[1:]:
        case ["measure", results, target, deferred_seconds, *arguments]:
            measure(Path(results), target, float(deferred_seconds), arguments)
        case ["header"]:
            figures = ("iops", "MiB/s", "mean_us", "p99_us", "cpu_us/io", "user_us", "switches", "written", "read")
            print(ROW.format("job", "target", *figures, "ratio", "p99_ratio", "ratio of each round"))
        case ["report", results, job, *targets]:
            report(Path(results), job, targets)
        case ["ratio", results, target, other_results, other]:
            speed, _, each = compare(load(Path(results), target), load(Path(other_results), other))
            print(f"{speed} (rounds{each.removeprefix(other)})")
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
