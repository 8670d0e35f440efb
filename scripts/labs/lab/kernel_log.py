"""Follows the kernel's log, because the messages of a long outage can overrun its buffer."""

import contextlib
import os
import re
import threading
import time
import uuid
from collections.abc import Iterable
from pathlib import Path

from lab.devices import Device
from lab.process import require, wait_for

IO_ERROR = re.compile(r"I/O error|error, dev |EXT4-fs error|[Cc]orrupt|[Ss]hut(ting)? ?down|[Aa]borting journal")
KERNEL_BUG = re.compile(r"BUG:|WARNING:|Oops|general protection fault|Out of memory")


class KernelLog:
    def __init__(self, copy: Path) -> None:
        self._lines: list[str] = []
        self._log = os.open("/dev/kmsg", os.O_RDONLY)
        os.lseek(self._log, 0, os.SEEK_END)
        threading.Thread(target=self._follow, args=(copy,), daemon=True).start()

    def _follow(self, copy: Path) -> None:
        with copy.open("w", buffering=1) as file:
            while True:
                with contextlib.suppress(BrokenPipeError):
                    line = os.read(self._log, 8192).decode(errors="replace").partition(";")[2].partition("\n")[0]
                    file.write(f"{time.strftime('%T', time.gmtime())} {line}\n")
                    self._lines.append(line)

    def mark(self, text: str) -> int:
        """Logs a line, and returns its position once all earlier lines have been read."""
        line = f"pflex test {uuid.uuid4().hex[:8]}: {text}"
        Path("/dev/kmsg").write_text(f"{line}\n")
        wait_for("the kernel's log", lambda: line in self._lines)
        return self._lines.index(line)

    def require_no_io_error(self, since: int, devices: Iterable[Device]) -> None:
        names = re.compile(rf"\b({'|'.join(device.disk.name for device in devices)})(p\d+)?\b")
        errors = [line for line in self.since(since) if names.search(line) and IO_ERROR.search(line)]
        require(not errors, f"the kernel logged {len(errors)} errors: {errors[:3]}")

    def require_no_bug(self, since: int) -> None:
        bugs = [line for line in self.since(since) if KERNEL_BUG.search(line)]
        require(not bugs, f"the kernel logged: {bugs[:3]}")

    def since(self, position: int) -> list[str]:
        return self._lines[position : self.mark("checking the log")]
