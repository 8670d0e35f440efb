"""Runs one lab's command, and ends every process that it has started."""

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
# A lab needs this long at most to detach its devices and remove its cgroups.
CLEAN_UP_SECONDS = 300.0


class Job:
    def __init__(self, command: Sequence[str], environment: Mapping[str, str], log: Path) -> None:
        # Daemons leave their session and their parent. They then become children of this process.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        files = [
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(log), os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o644),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ]
        ignored_by_python = (signal.SIGPIPE, signal.SIGXFSZ)
        self._pid = os.posix_spawnp(
            command[0], list(command), environment, file_actions=files, setsid=True, setsigdef=ignored_by_python
        )
        self.status: int | None = None

    def wait(self, seconds: float, gives_up: Callable[[], bool]) -> None:
        self._wait_until(lambda: self.status is not None or gives_up(), seconds)

    def stop(self, is_urgent: Callable[[], bool]) -> None:
        """Begins as Ctrl-C does, so that the lab removes its own mounts and devices."""
        if self.status is None:
            os.killpg(self._pid, signal.SIGINT)
            self.wait(CLEAN_UP_SECONDS, is_urgent)
        signal_descendants(signal.SIGTERM)
        self._wait_until(lambda: not descendants(os.getpid()) or is_urgent(), CLEAN_UP_SECONDS)
        # A process that waits for a device survives even this.
        self._wait_until(lambda: not signal_descendants(signal.SIGKILL), 10)

    def _wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Also reaps orphans, because a lab may wait for a daemon's pid to disappear."""
        deadline = time.monotonic() + seconds
        while True:
            with contextlib.suppress(ChildProcessError):
                while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                    if ended[0] == self._pid and self.status is None:
                        self.status = os.waitstatus_to_exitcode(ended[1])
            if condition() or time.monotonic() > deadline:
                return
            time.sleep(0.05)


def descendants(ancestor: int) -> list[int]:
    children: dict[int, list[int]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):
            parent = int((process / "stat").read_bytes().rpartition(b") ")[2].split()[1])
            children.setdefault(parent, []).append(int(process.name))
    found = [ancestor]
    for pid in found:
        found += children.pop(pid, [])
    return found[1:]


def signal_descendants(number: signal.Signals) -> bool:
    """Returns whether there were any."""
    pids = descendants(os.getpid())
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
    return bool(pids)
