"""Two sites joined by a delayed link, a spare site, and an S3 server that all of them reach without a delay."""

import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

from lab import TARGET_DIR
from lab.network import DelayedLink, Host, connect
from lab.process import best_effort
from lab.s3_server import S3Server
from lab.sites import Site

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Lab:
    """A directory with logs, and the sites in it."""

    def __init__(self, work: Path, binary: Path) -> None:
        self.work = work
        self.binary = binary
        self.logs = work / "logs"
        self.logs.mkdir()
        self.sites: list[Site] = []

    def check(self) -> None:
        """Fails if a daemon has ended by itself."""
        for site in self.sites:
            site.check()

    def save_status(self) -> None:
        for site in self.sites:
            (self.logs / f"{site.name}-status.txt").write_text(site.describe())

    def close(self) -> None:
        for site in self.sites:
            site.close()


AnyLab = TypeVar("AnyLab", bound=Lab)


class World(Lab):
    """Only creates the hosts. The caller starts what it needs."""

    def __init__(self, work: Path, binary: Path, delay_ms: float) -> None:
        super().__init__(work, binary)
        self.s3 = S3Server(Host("store", 9), work, self.logs)
        hosts = [Host(name, number) for number, name in enumerate(("east", "west", "spare"), 1)]
        self.sites = [Site(host, binary, work, self.logs) for host in hosts]
        self.east, self.west, self.spare = self.sites
        for host in hosts:
            connect(host, self.s3.host)
        self.link = DelayedLink(self.east.host, self.west.host, delay_ms, self.logs)

    def check(self) -> None:
        super().check()
        self.s3.daemon.check()
        self.link.daemon.check()

    def close(self) -> None:
        super().close()
        self.s3.close()
        best_effort(self.link.daemon.stop)


def temporary_world(name: str, binary: Path, delay_ms: float) -> contextlib.AbstractContextManager[World]:
    return temporary_lab(name, lambda work: World(work, binary.resolve(), delay_ms))


@contextlib.contextmanager
def temporary_lab(name: str, create: Callable[[Path], AnyLab]) -> Iterator[AnyLab]:
    """Removes everything at the end, also after a signal. After an exception the logs stay."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    for number in SIGNALS:
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    for variable in ("PFLEX_CONTEXT", "PFLEX_MDM"):
        os.environ.pop(variable, None)
    # The build directory is on a real disk, while /tmp may be a tmpfs.
    (TARGET_DIR / "scratch").mkdir(parents=True, exist_ok=True)
    work = Path(tempfile.mkdtemp(prefix=f"{name}.", dir=TARGET_DIR / "scratch"))
    lab = create(work)
    passed = False
    try:
        yield lab
        passed = True
    finally:
        # A second Ctrl-C must not interrupt the clean-up.
        for number in SIGNALS:
            signal.signal(number, lambda *_: None)
        lab.close()
        if passed:
            shutil.rmtree(work)
        else:
            for directory in work.iterdir():
                if directory.is_dir() and directory != lab.logs:
                    shutil.rmtree(directory, ignore_errors=True)
            print(f"the logs are in {lab.logs}")
