#!/usr/bin/env python3
"""Viewers of a console, for bench-console.sh: each follows the cluster as the pages' own script does, and fetches the overview anew
when it hears of something new. Prints one line for each figure."""

import argparse
import asyncio
import os
import signal
import statistics
import time
from urllib.parse import urlsplit

FIRST_VIEWS = 20
PATIENCE_S = 60  # a page that never says it is a failure


async def get(address, path, cookie, live=False):
    """Status, headers and body; one connection for each request, as a first view has it."""
    reader, writer = await asyncio.open_connection(*address)
    mark = "x-pflex-live: 1\r\n" if live else ""
    request = f"GET {path} HTTP/1.1\r\nhost: {address[0]}\r\ncookie: {cookie}\r\n{mark}connection: close\r\n\r\n"
    writer.write(request.encode())
    answer = await reader.read()
    writer.close()
    head, _, body = answer.partition(b"\r\n\r\n")
    return head.decode(), body


async def view(address, cookie, fetched):
    """One open page."""
    reader, writer = await asyncio.open_connection(*address)
    writer.write(f"GET /live HTTP/1.1\r\nhost: {address[0]}\r\ncookie: {cookie}\r\n\r\n".encode())
    try:
        while line := await reader.readline():
            if line.strip() == b"event: new":
                head, _ = await get(address, "/", cookie, live=True)
                assert " 200 " in head.splitlines()[0], head
                fetched.append(time.monotonic())
    finally:
        writer.close()


def cpu_s(pid):
    with open(f"/proc/{pid}/stat") as stat:
        fields = stat.read().rsplit(") ", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mib(pid):
    with open(f"/proc/{pid}/status") as status:
        return next(int(line.split()[1]) // 1024 for line in status if line.startswith("VmRSS"))


async def used(pids, seconds):
    """Per cent of one core, for each process."""
    before = [cpu_s(pid) for pid in pids]
    await asyncio.sleep(seconds)
    return [100 * (cpu_s(pid) - was) / seconds for pid, was in zip(pids, before)]


async def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--link", required=True, help="logs in once")
    for number in ("--viewers", "--seconds", "--console", "--leader", "--victim"):
        parser.add_argument(number, type=int, required=True)
    given = parser.parse_args()
    link = urlsplit(given.link)
    address = (link.hostname, link.port)
    head, _ = await get(address, f"{link.path}?{link.query}", "")
    cookie = next(line.split(": ", 1)[1].split(";")[0] for line in head.splitlines() if line.startswith("set-cookie"))
    while b"All data is safe." not in (await get(address, "/", cookie))[1]:
        await asyncio.sleep(0.1)

    for path in ("/", "/volumes"):
        times = []
        for _ in range(FIRST_VIEWS):
            began = time.monotonic()
            _, body = await get(address, path, cookie)
            times.append(1000 * (time.monotonic() - began))
        print(f"first view of {path}: median {statistics.median(times):.1f} ms, longest {max(times):.1f} ms, {len(body) / 1024:.1f} KiB")

    pids = [given.console, given.leader]
    alone = await used(pids, given.seconds)
    fetched = []
    viewers = [asyncio.create_task(view(address, cookie, fetched)) for _ in range(given.viewers)]
    while len(fetched) < given.viewers:
        await asyncio.sleep(0.1)
    seen = await used(pids, given.seconds)
    for name, pid, without, watched in zip(("console", "leader"), pids, alone, seen):
        print(f"{name}: {without:.1f} % of a core without viewers, {watched:.1f} % with {given.viewers}, {memory_mib(pid)} MiB")

    began = time.monotonic()
    os.kill(given.victim, signal.SIGKILL)
    while b"All data is safe." in (await get(address, "/", cookie, live=True))[1]:
        assert time.monotonic() - began < PATIENCE_S, "the page does not say it"
        await asyncio.sleep(0.02)
    print(f"from a server's death to the overview: {time.monotonic() - began:.2f} s")
    assert not any(viewer.done() for viewer in viewers), "a viewer was cut off"
    for viewer in viewers:
        viewer.cancel()


asyncio.run(main())
