"""The `pflex` command, aimed at one cluster."""

import json
from collections.abc import Sequence
from typing import Any

from lab.process import HANG_SECONDS, attempt, run

# Long enough for a job of any size that a test or a benchmark starts.
JOB_SECONDS = 1800.0


class Cli:
    def __init__(self, *command: object, runs_jobs: bool = False) -> None:
        """With `runs_jobs`, a command may wait for a job, which `--timeout` would cut short."""
        self._command = command
        self._options = [] if runs_jobs else ["--timeout=2m"]
        self._seconds = JOB_SECONDS if runs_jobs else HANG_SECONDS

    @property
    def command(self) -> Sequence[object]:
        return self._command

    def pflex(self, *arguments: object) -> str:
        return run(*self.command, *arguments, *self._options, timeout=self._seconds)

    def query(self, *arguments: object) -> Any:
        """Returns the command's JSON, if it prints any."""
        return json.loads(self.pflex(*arguments, "-ojson") or "null")

    def is_healthy(self) -> bool:
        return attempt(*self.command, "status", "--check")[0] == 0
