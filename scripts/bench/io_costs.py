#!/usr/bin/env python3
"""Runs one fio job against a cluster of `pflex up`, and says where the time and the bytes of a request go.

usage: io_costs.py write|threads CLUSTER-DIRECTORY FIO-ARGUMENT...
  write    for one write: its latency by stage, and processor time and bytes written by kind of thread
  threads  one line: IOPS, and microseconds a request of the busiest thread of the client, of the servers, and of all threads together

Latencies come from the processes' own metrics, everything else from the kernel's counters for each thread.
"""

import collections
import json
import pathlib
import re
import subprocess
import sys
import tomllib
import urllib.request

# What a thread does, by the beginning of its name.
ROLES = {
    "sdc-data": "client",
    "pflex-dev": "data threads of primary and backup",
    "journal": "journals",
    "write": "checkpoints and large writes",
    "sync": "checkpoints and large writes",
    "local-db": "chunk tables",
    "rocksdb": "chunk tables",
}
OTHER = "MDMs and everything else"
STORING = ("journals", "checkpoints and large writes", "chunk tables")


def thread_counters(cluster):
    """Microseconds on a processor and bytes written, by (process, thread id, role)."""
    busy, written = collections.Counter(), collections.Counter()
    for pid in cluster.glob("*/pid"):
        for task in pathlib.Path("/proc", pid.read_text().strip(), "task").iterdir():
            try:
                name, schedstat, io = ((task / file).read_text() for file in ("comm", "schedstat", "io"))
            except OSError:  # The thread has just ended.
                continue
            process = pid.parent.name
            roles = (role for start, role in ROLES.items() if name.startswith(start) and not process.startswith("mdm"))
            thread = (process, task.name, next(roles, OTHER))
            busy[thread] = int(schedstat.split()[0]) / 1000
            written[thread] = int(re.search(r"wchar: (\d+)", io)[1])
    return busy, written


def histogram_totals(cluster):
    """Sums and counts of all durations, by (metric, "sum" or "count", operation)."""
    totals = collections.Counter()
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for config in cluster.glob("sd[sc]*/config.toml"):
        page = direct.open(f"http://{tomllib.loads(config.read_text())['management']}/metrics", timeout=10).read().decode()
        for *key, value in re.findall(r'^pflex_(\w+)_duration_seconds_(sum|count)\{.*pflex_operation="(\w+)".*\} (\S+)', page, re.M):
            totals[tuple(key)] += float(value)
    return totals


def run_fio(arguments):
    command = ["fio", "--group_reporting", "--output-format=json", *arguments]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    job = json.loads(output[output.index("{") :])["jobs"][0]
    return job["write"] if job["write"]["total_ios"] else job["read"]


def report_write(job, busy, written, totals):
    def mean_us(metric, operation):
        return 1e6 * totals[metric, "sum", operation] / totals[metric, "count", operation]

    whole, writes = job["lat_ns"]["mean"] / 1000, job["total_ios"]
    client, primary = mean_us("sdc_io", "write"), mean_us("sds_io", "write")
    journal = mean_us("sds_disk_operation", "journal")
    groups = totals["sds_disk_operation", "count", "journal"]
    print(f"  {job['iops']:.0f} writes/s of {whole:.0f} us, each with {groups / writes:.2f} journal writes")
    for stage, micros in [
        ("application and NBD", whole - client),
        ("client, and the way to the primary and back", client - primary),
        ("primary: ordering, queues, large data, backup", primary - journal),
        ("one journal write", journal),
    ]:
        print(f"  latency  {stage:46} {micros:7.0f} us")
    for role in dict.fromkeys([*ROLES.values(), OTHER]):
        micros, count = (sum(value for thread, value in counter.items() if thread[2] == role) for counter in (busy, written))
        stored = f" {count / job['io_bytes']:6.2f} bytes to disk a byte" if role in STORING else ""
        print(f"  CPU      {role:46} {micros / writes:7.1f} us{stored}")


def report_threads(job, busy):
    busiest = [max(micros for thread, micros in busy.items() if thread[0].startswith(kind)) for kind in ("sdc", "sds")]
    print(round(job["iops"]), *(f"{micros / job['total_ios']:.1f}" for micros in [*busiest, busy.total()]))


def main():
    if len(sys.argv) < 4 or sys.argv[1] not in ("write", "threads"):
        sys.exit(__doc__)
    cluster = pathlib.Path(sys.argv[2])
    before = (*thread_counters(cluster), histogram_totals(cluster))
    job = run_fio(sys.argv[3:])
    after = (*thread_counters(cluster), histogram_totals(cluster))
    busy, written, totals = (now - then for now, then in zip(after, before))
    if sys.argv[1] == "write":
        report_write(job, busy, written, totals)
    else:
        report_threads(job, busy)


if __name__ == "__main__":
    main()
