"""Commands, daemons and threads with time limits.

IO on a paused device cannot be interrupted, so nothing here waits without a limit, not even for a killed process.
"""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Generic, TypeVar

T = TypeVar("T")

# A wait of this length is a hang, even in an emulated guest on a busy machine.
HANG_SECONDS = 180.0


class Failure(Exception):
    """A check has failed."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def wait_for(what: str, condition: Callable[[], object], interval: float = 0.05) -> None:
    deadline = time.monotonic() + HANG_SECONDS
    while not condition():
        require(time.monotonic() < deadline, f"timed out after {HANG_SECONDS:.0f} s waiting for {what}")
        time.sleep(interval)


def attempt(*command: object, timeout: float = HANG_SECONDS) -> tuple[int, str, str]:
    """Returns the exit status, stdout and stderr."""
    words = [str(word) for word in command]
    pipe = subprocess.PIPE
    process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True, cwd="/")
    try:
        stdout, stderr = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        raise Failure(f"`{' '.join(words)}` did not end within {timeout:.0f} s") from None
    finally:
        process.kill()
    return process.returncode, stdout, stderr


def run(*command: object, timeout: float = HANG_SECONDS) -> str:
    """Returns the stdout of a command that must succeed."""
    status, stdout, stderr = attempt(*command, timeout=timeout)
    words = " ".join(map(str, command))
    require(status == 0, f"`{words}` ended with status {status}: {(stdout + stderr).strip()[-600:]}")
    return stdout.strip()


def best_effort(function: Callable[..., object], *arguments: object) -> bool:
    try:
        function(*arguments)
    except (Failure, OSError) as error:
        print(f"clean-up: {error}")
        return False
    return True


def accepts_connections(path: Path) -> bool:
    """Connects through the directory's descriptor, because a socket's address is limited to 107 bytes."""
    with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
        directory = os.open(path.parent, os.O_PATH)
        stack.callback(os.close, directory)
        stack.enter_context(socket.socket(socket.AF_UNIX)).connect(f"/proc/self/fd/{directory}/{path.name}")
        return True
    return False


def install(source: Path, destination: Path) -> None:
    """Replaces a binary as a package manager does: running processes keep the deleted file."""
    staged = destination.with_suffix(".new")
    staged.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, staged)
    staged.rename(destination)


def stat_fields(task: Path) -> list[str]:
    """Returns the fields of /proc/PID/stat after the name, or none if the task has ended."""
    try:
        return (task / "stat").read_text().rpartition(") ")[2].split()
    except OSError:
        return []


def children(parents: Iterable[int]) -> list[int]:
    wanted = set(map(str, parents))
    tasks = ((task, stat_fields(task)) for task in Path("/proc").glob("[0-9]*"))
    return [int(task.name) for task, fields in tasks if fields and fields[0] != "Z" and fields[1] in wanted]


def kibibytes(file: Path, key: str) -> int:
    """Reads a line such as `MemTotal: 1024 kB`."""
    return next(int(line.split()[1]) for line in file.read_text().splitlines() if line.startswith(f"{key}:"))


class Daemon:
    def __init__(self, name: str, logs: Path, *command: object) -> None:
        self.name = name
        self.log = logs / f"{name}.log"
        self.command = [str(word) for word in command]
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self.process, f"{self.name} is not started"
        return self.process.pid

    def start(self) -> None:
        """Does nothing if the daemon was started already."""
        if self.process:
            return
        with self.log.open("ab") as log:
            # Its own session keeps Ctrl-C from the daemon, which the clean-up still needs.
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/", start_new_session=True
            )

    def check(self) -> None:
        if self.process and (status := self.process.poll()) is not None:
            self.process = None
            raise Failure(f"{self.name} ended by itself with status {status}: {self.log.read_text()[-400:]}")

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        self.check()
        if not (process := self.process):
            return
        process.send_signal(how)
        wait_for(f"{self.name} to end after {how.name}", lambda: process.poll() is not None)
        self.process = None
        require(how == signal.SIGKILL or process.returncode == 0, f"{self.name} ended with status {process.returncode}")

    def pause(self) -> None:
        """Returns when all threads have stopped."""
        os.kill(self.pid, signal.SIGSTOP)
        tasks = Path(f"/proc/{self.pid}/task")
        wait_for(f"{self.name} to pause", lambda: all(stat_fields(task)[:1] in ([], ["T"]) for task in tasks.iterdir()))

    def runs_binary(self, binary: Path) -> bool:
        return os.path.samefile(f"/proc/{self.pid}/exe", binary)


class Background(Generic[T]):
    """Runs a function in a thread that does not keep the test from ending."""

    def __init__(self, what: str, function: Callable[[], T]) -> None:
        self.what = what
        self.error: Exception | None = None
        self.seconds = 0.0
        self._thread = threading.Thread(target=self._run, args=(function,), daemon=True)
        self._thread.start()

    def _run(self, function: Callable[[], T]) -> None:
        started = time.monotonic()
        try:
            self._value = function()
        except Exception as error:
            self.error = error
        self.seconds = time.monotonic() - started

    def running(self) -> bool:
        return self._thread.is_alive()

    def is_blocked(self) -> bool:
        """Whether the thread waits for IO. A device's `inflight` is no help: it omits requests that are not started."""
        return stat_fields(Path(f"/proc/self/task/{self._thread.native_id}"))[:1] == ["D"]

    def wait(self, timeout: float = HANG_SECONDS) -> None:
        self._thread.join(timeout)
        require(not self.running(), f"{self.what} still waits after {timeout:.0f} s")

    def result(self, timeout: float = HANG_SECONDS) -> T:
        self.wait(timeout)
        require(self.error is None, f"{self.what}: {self.error}")
        return self._value
