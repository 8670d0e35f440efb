"""A lab's life: its arguments, its directory, the running of its steps, and its clean-up."""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import TypeVar

from lab import DEFAULT_BINARY, TARGET_DIR
from lab.cluster import Cluster
from lab.process import Failure, require

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Lab:
    """A directory with logs, and the clusters in it."""

    def __init__(self, work: Path, binary: Path) -> None:
        self.work = work
        self.binary = binary
        self.logs = work / "logs"
        self.logs.mkdir()
        self.clusters: list[Cluster] = []

    def check(self) -> None:
        """Fails if a daemon has ended by itself."""
        for cluster in self.clusters:
            cluster.check()

    def save_status(self) -> None:
        for cluster in self.clusters:
            (self.logs / f"{cluster.label}status.txt").write_text(cluster.describe())

    def close(self) -> None:
        for cluster in self.clusters:
            cluster.close()


AnyLab = TypeVar("AnyLab", bound=Lab)


def parse_arguments(parser: argparse.ArgumentParser, steps: Collection[str] = ()) -> argparse.Namespace:
    """Adds `--pflex`. If the lab has `steps`, the parser must have an argument of that name."""
    parser.add_argument("--pflex", type=Path, default=DEFAULT_BINARY, help="the binary; also $PFLEX")
    arguments = parser.parse_intermixed_args()
    if steps and (unknown := set(arguments.steps).difference(steps)):
        parser.error(f"unknown step: {', '.join(sorted(unknown))}")
    if not arguments.pflex.is_file():
        parser.error(f"{arguments.pflex} does not exist")
    if os.geteuid() != 0:
        parser.error("this lab needs root")
    return arguments


def begin(name: str) -> Path:
    """Makes signals run the clean-up, and returns a new directory."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    for number in SIGNALS:
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    for variable in ("PFLEX_CONTEXT", "PFLEX_MDM"):
        os.environ.pop(variable, None)
    # The build directory is on a real disk, while /tmp may be a tmpfs. In a guest it is the guest's own disk.
    (TARGET_DIR / "scratch").mkdir(parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(prefix=f"{name}.", dir=TARGET_DIR / "scratch"))


def ignore_signals() -> None:
    """Keeps a second Ctrl-C from interrupting the clean-up."""
    for number in SIGNALS:
        signal.signal(number, lambda *_: None)


@contextlib.contextmanager
def temporary_lab(name: str, create: Callable[[Path], AnyLab]) -> Iterator[AnyLab]:
    """Removes everything at the end, also after a signal. After an exception the logs stay."""
    lab = create(work := begin(name))
    passed = False
    try:
        yield lab
        passed = True
    finally:
        ignore_signals()
        lab.close()
        if passed:
            shutil.rmtree(work)
        else:
            for directory in work.iterdir():
                if directory.is_dir() and directory != lab.logs:
                    shutil.rmtree(directory, ignore_errors=True)
            print(f"the logs are in {lab.logs}")


@contextlib.contextmanager
def temporary_mount_root() -> Iterator[Path]:
    """Also turns a failure outside the steps into the exit status."""
    # The user `postgres` must be able to reach the mount points, which the build directory may not allow.
    mount_root = Path(tempfile.mkdtemp(prefix="pflex-test-", dir="/run"))
    mount_root.chmod(0o755)
    try:
        yield mount_root
    except Failure as failure:
        sys.exit(f"error: {failure}")
    finally:
        if str(mount_root) not in Path("/proc/mounts").read_text():
            shutil.rmtree(mount_root)


def run_steps(lab: Lab, steps: Iterable[Callable[[], str]]) -> None:
    for step in steps:
        started = time.monotonic()
        try:
            result, summary = "PASS", step()
            lab.check()
            panicked = [log.name for log in lab.logs.iterdir() if b"panicked at" in log.read_bytes()]
            require(not panicked, f"there is a panic in {', '.join(panicked)}")
        except Failure as failure:
            result, summary = "FAIL", str(failure)
        print_row(result, f"{step.__name__.replace('_', '-')} ({time.monotonic() - started:.0f} s)", summary)
        if result == "FAIL":
            lab.save_status()
            sys.exit(1)


def print_row(result: str, name: str, summary: str) -> None:
    lines = [part for line in summary.splitlines() for part in textwrap.wrap(line, 92, break_long_words=False)]
    print(f"{result}  {name:21} " + f"\n{'':28}".join(lines))
