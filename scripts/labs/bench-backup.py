#!/usr/bin/env -S python3 -B
"""Measures backups to a real S3 server, and replication over a delayed link. Needs root."""

import argparse
import json
import shlex
import statistics
import sys
import threading
import time
from collections.abc import Callable
from functools import cached_property
from typing import Any

from lab.cli import JOB_SECONDS
from lab.process import Background, Failure, attempt, require, run
from lab.runner import parse_arguments
from lab.world import World, temporary_world

MIB = 1 << 20
OBJECTIVE_SECONDS = 15
HALF_COMPRESSIBLE = ("--refill_buffers", "--buffer_compress_percentage=50", "--buffer_compress_chunk=4k")
DEFAULT_STEPS = ("full", "incremental", "latency", "lag")
STEPS = (*DEFAULT_STEPS, "listing")


class Bench:
    def __init__(self, world: World, arguments: argparse.Namespace) -> None:
        self.world = world
        self.site = world.east
        self.arguments = arguments
        self.size: int = arguments.size
        self.rounds = range(arguments.rounds)
        self._names = 0

    def start(self) -> None:
        self.world.s3.daemon.start()
        # Sparse files, large enough for the pool to provision more than 1 TiB.
        self.site.create("480GiB")
        self.world.s3.wait_until_ready()
        self.site.pflex("backup", "target", "add", "bucket", *self.world.s3.location("bench"))

    def full(self) -> None:
        """A full backup and a restore, each beside nbdcopy and zstd."""
        source, curl = self._source, shlex.join(self.world.s3.curl)
        url = f"{self.world.s3.bucket_url}/pipeline.zst"
        times: dict[str, list[float]] = {"backup": [], "upload": [], "restore": [], "download": []}
        for _ in self.rounds:
            seconds, job = self._timed_job("create", "source", "--full")
            times["backup"].append(seconds)
            times["upload"].append(self._timed_pipeline(f"nbdcopy {source} - | zstd -T0 | {curl} -T - {url}"))
            restored, piped = self._new_name(), self._new_name()
            times["restore"].append(self._timed_job("restore", job["backup"], "--as", f"source={restored}")[0])
            uri = self._new_volume(piped, f"{self.size}MiB")
            download = f"{curl} {url} | zstd -d | nbdcopy --flush --destination-is-zero - {uri}"
            times["download"].append(self._timed_pipeline(download))
            for copy in (self.site.export(restored), uri):
                run(*self.site.host.prefix, "qemu-img", "compare", "-f", "raw", "-F", "raw", source, copy)
        speed = {name: self.size / statistics.median(values) for name, values in times.items()}
        row("full backup in MiB/s / nbdcopy, zstd and curl", ratio(speed["backup"], speed["upload"]), "1 or more")
        row("restore in MiB/s / curl, zstd and nbdcopy", ratio(speed["restore"], speed["download"]), "1 or more")

    def incremental(self) -> None:
        """Backups of small changes to a thin volume of 1 TiB."""
        uri, changed = self._new_volume("large", "1TiB"), self.arguments.changed
        self._fill(uri)
        full, _ = self._timed_job("create", "large")
        scattered = ("--rw=randwrite", "--bs=4k", "--norandommap", f"--io_size={changed}m")
        for what, options in (
            ("contiguous", ("--rw=write", "--bs=1m", f"--size={changed}m")),
            (f"4 KiB blocks within {self.size} MiB", (*scattered, f"--size={self.size}m")),
            ("4 KiB blocks within 1 TiB", scattered),
        ):
            self._fio(uri, "--iodepth=16", *options)
            seconds, job = self._timed_job("create", "large")
            result = f"{seconds:.1f} s, {seconds / full:.2f} of a full one; {job['stored_bytes'] / MIB:.0f} MiB stored"
            row(f"incremental of {changed} MiB, {what}", result, "seconds")

    def latency(self) -> None:
        """The p99 of an application alone, and during backups, restores and its own replication."""
        _ = self._source, self._application
        backup = self.site.job("create", "source")["backup"]
        jobs: dict[str, Callable[[], tuple[str, ...]]] = {
            "backups": lambda: ("create", "source", "--full"),
            "restores": lambda: ("restore", backup, "--as", f"source={self._new_name()}"),
        }
        alone = []
        during: dict[str, list[tuple[float, float]]] = {name: [] for name in jobs}
        for _round in self.rounds:
            alone.append(self._p99())
            for name, job in jobs.items():
                during[name].append(self._p99_during(job))
        quiet = statistics.median(alone)
        for name, results in during.items():
            p99, speed = map(statistics.median, zip(*results, strict=True))
            row(f"p99 in us during {name} / alone", f"{ratio(p99, quiet)}; job at {speed:.0f} MiB/s", "none")
        _ = self._replication
        p99 = statistics.median(self._p99() for _round in self.rounds)
        row("p99 in us during replication / alone", ratio(p99, quiet), "none")

    def lag(self) -> None:
        """The highest lag under 4 KiB random writes, at a fixed rate and at full speed."""
        replication = self._replication
        for options in (("--iodepth=4", f"--rate_iops={self.arguments.iops}"), ("--iodepth=32",)):
            self.site.wait_for_replication(replication, state="replicating")
            writer = self._start_writer(*options)
            lags = []
            while writer.running():
                lags.append(self.site.query("replication", "show", replication)["lag_ms"] / 1000)
                time.sleep(0.25)
            result = f"{max(lags):.1f} s, {max(lags) / OBJECTIVE_SECONDS:.2f} of the objective"
            row(f"highest lag at {writer.result()['write']['iops']:.0f} writes/s", result, "1 or less")

    def listing(self) -> None:
        """Lists many backups. Making them takes minutes, so this step runs only if it is named."""
        self._fio(self._new_volume("small", "1MiB"), "--rw=write", "--bs=4k")
        for _ in range(self.arguments.count):
            self.site.job("create", "small")
        for what, options in (("", ()), (" without a cluster", ("--url", *self.world.s3.location("bench")))):
            started = time.monotonic()
            listed = len(self.site.query("backup", "list", *options))
            require(listed >= self.arguments.count, f"only {listed} backups are listed")
            row(f"list {listed} backups{what}", f"{time.monotonic() - started:.2f} s", "")

    @cached_property
    def _source(self) -> str:
        return self._fill(self._new_volume("source", f"{self.size}MiB"))

    @cached_property
    def _application(self) -> str:
        return self._fill(self._new_volume("application", f"{self.size}MiB"))

    @cached_property
    def _replication(self) -> str:
        _ = self._application
        self.world.link.start()
        self.world.west.create("480GiB")
        self.site.pair(self.world.west)
        self.site.replicate("bench", OBJECTIVE_SECONDS, "application")
        return "bench"

    def _new_name(self) -> str:
        self._names += 1
        return f"copy{self._names}"

    def _new_volume(self, name: str, size: str) -> str:
        self.site.pflex("volume", "create", name, "--size", size)
        return self.site.export(name)

    def _fill(self, uri: str) -> str:
        self._fio(uri, "--rw=write", "--bs=1m", "--iodepth=4", f"--size={self.size}m")
        return uri

    def _fio(self, uri: str, *options: str) -> Any:
        common = ("--name=job", "--ioengine=nbd", f"--uri={uri}", "--randrepeat=0", "--output-format=json")
        output = run(*self.site.host.prefix, "fio", *common, *HALF_COMPRESSIBLE, *options, timeout=JOB_SECONDS)
        return json.loads(output[output.index("{") :])["jobs"][0]

    def _start_writer(self, *options: str) -> Background[Any]:
        load = ("--rw=randwrite", "--bs=4k", "--time_based", f"--runtime={self.arguments.lag_seconds}", *options)
        return Background("fio", lambda: self._fio(self._application, *load))

    def _p99(self) -> float:
        """Returns the p99 of reads and writes together, in microseconds."""
        load = ("--rw=randrw", "--bs=4k", "--iodepth=4", f"--rate_iops={self.arguments.iops // 2}", "--time_based")
        result = self._fio(self._application, *load, f"--runtime={self.arguments.seconds}", "--unified_rw_reporting=1")
        return float(result["mixed"]["clat_ns"]["percentile"]["99.000000"]) / 1000

    def _p99_during(self, job: Callable[[], tuple[str, ...]]) -> tuple[float, float]:
        """Runs one job after another. Also returns their MiB/s, because a job that stalls disturbs nothing."""
        stop, finished = threading.Event(), []

        def repeat() -> None:
            while not stop.is_set():
                status, _, error = attempt(*self.site.command, "backup", *job(), "--wait", timeout=JOB_SECONDS)
                require(status == 0 or stop.is_set(), error)
                finished.append(self.size)

        started, jobs = time.monotonic(), Background("the jobs", repeat)
        p99 = self._p99()
        done = sum(finished) + sum((job["progress"] or {}).get("done_bytes", 0) for job in self._unfinished()) / MIB
        speed = done / (time.monotonic() - started)
        stop.set()
        while jobs.running():
            for unfinished in self._unfinished():
                # The job may have ended meanwhile.
                attempt(*self.site.command, "backup", "job", "cancel", unfinished["id"])
            time.sleep(0.2)
        jobs.result()
        # Keeps the clean-up after a cancelled job out of the next measurement.
        time.sleep(2)
        return p99, speed

    def _unfinished(self) -> list[Any]:
        return [job for job in self.site.query("backup", "job", "list") if job["state"] in ("queued", "running")]

    def _timed_job(self, *arguments: str) -> tuple[float, Any]:
        started = time.monotonic()
        job = self.site.job(*arguments)
        return time.monotonic() - started, job

    def _timed_pipeline(self, pipeline: str) -> float:
        started = time.monotonic()
        run(*self.site.host.prefix, "bash", "-o", "pipefail", "-c", pipeline, timeout=JOB_SECONDS)
        return time.monotonic() - started


def ratio(measured: float, reference: float) -> str:
    return f"{measured / reference:.2f} ({measured:.0f} / {reference:.0f})"


def row(measure: str, result: str, goal: str) -> None:
    print(f"{measure:54} {result:48} {goal}")


def create_parser() -> argparse.ArgumentParser:
    epilog = "steps:\n" + "\n".join(f"  {name:12} {getattr(Bench, name).__doc__}" for name in STEPS)
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=epilog, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"default: {' '.join(DEFAULT_STEPS)}")
    for name, default, text in (
        ("--size", 1024, "MiB of data in each volume"),
        ("--changed", 100, "MiB that change before an incremental backup"),
        ("--rounds", 3, "repetitions, of which the median counts"),
        ("--seconds", 8, "the length of each measurement of the p99"),
        ("--lag-seconds", 45, "the length of each measurement of the lag"),
        ("--iops", 2000, "the application's fixed rate"),
        ("--delay", 50, "milliseconds of the link, in each direction"),
        ("--count", 1000, "backups to list"),
    ):
        parser.add_argument(name, type=int, default=default, metavar="N", help=f"{text} (default: {default})")
    return parser


def main() -> None:
    arguments = parse_arguments(create_parser(), STEPS)
    try:
        with temporary_world("bench-backup", arguments.pflex, arguments.delay) as world:
            bench = Bench(world, arguments)
            bench.start()
            row("measure", "result", "goal")
            for name in STEPS:
                if name in (arguments.steps or DEFAULT_STEPS):
                    getattr(bench, name)()
                    world.check()
    except Failure as failure:
        sys.exit(f"error: {failure}")


if __name__ == "__main__":
    main()
