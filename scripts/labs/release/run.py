"""The labs' results for the sources in the current directory. A pass counts only for the same sources and inputs."""

import contextlib
import fcntl
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from release.job import Job
from release.table import Lab

PASSED, FAILED, NOT_RUN = "passed", "failed", "not run"
# A lab of this length hangs, even if it has had to build pflex first.
LAB_SECONDS = 8 * 3600.0
BUILD_INPUTS = ("PFLEX", "PFLEX_CSI", "PROFILE", "PGO")
# These would shorten or vary a lab, which would then count as passed. The first ones carry make's command line.
WITHHELD = """MAKEFLAGS MFLAGS MAKEOVERRIDES MAKELEVEL ARGS NEMESIS WORKLOAD TIME MDMS TLS ENCRYPTED WRITEBACK CONVERTED
    MIXED RAW ERASURE COMPRESSION KILLS OUTAGE COUNT EXAMPLES DOCUMENT CHAOS""".split()
SKIPPED_PART = re.compile(r"\b(?:SKIP|SKIPPED) +([^\s:]+)|\bskipping ([^\s:]+):")


@dataclass
class Attempt:
    result: str
    seconds: float
    inputs: dict[str, str]
    note: str


class Run:
    def __init__(self, labs: Sequence[Lab], results: Path) -> None:
        self._labs = labs
        self._sources = sources()
        self._directory = results / self._sources
        self._file = self._directory / "results.json"
        self._attempts = self._load()
        self._signals: list[int] = []
        # Why a lab that was started has no result.
        self._abandoned: dict[str, str] = {}

    def execute(self, names: Collection[str], lab_seconds: float = LAB_SECONDS) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        with (self._directory.parent / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                sys.exit("error: another `make test-release` is running; ARGS=--status shows its results")
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                # nohup ignores SIGHUP.
                if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                    signal.signal(number, lambda received, _: self._signals.append(received))
            due = [lab for lab in self._labs if lab.name in names and self._row(lab)[0] != PASSED and not lacks(lab)]
            # A lab that keeps failing must not delay those that have never run.
            for lab in sorted(due, key=lambda lab: self._row(lab)[0] == FAILED):
                if not self._signals and not self._abandoned:
                    self._attempt(lab, lab_seconds)

    def report(self) -> int:
        """Prints the table, and returns the exit status."""
        rows = {lab.name: self._row(lab) for lab in self._labs}
        say(f"\n{'lab':20} {'result':8} {'minutes':>7}  note")
        for name, (result, minutes, note) in rows.items():
            say(f"{name:20} {result:8} {minutes:>7}  {note}".rstrip())
        results = [row[0] for row in rows.values()]
        say(f"\nthe logs are in {self._directory}")
        say("test-release: " + ", ".join(f"{results.count(result)} {result}" for result in (PASSED, FAILED, NOT_RUN)))
        return 128 + self._signals[0] if self._signals else int(FAILED in results or bool(self._abandoned))

    def _attempt(self, lab: Lab, lab_seconds: float) -> None:
        attempts = self._attempts.setdefault(lab.name, [])
        log = self._directory / f"{lab.name}.{len(attempts) + 1}.log"
        say(f"test-release: {lab.name} ({log})")
        # KERNEL, for one, would also replace the two kernels of `make test-kernel`.
        withheld = {name for other in self._labs for name in other.inputs}.difference(lab.inputs).union(WITHHELD)
        environment = {name: value for name, value in os.environ.items() if name not in withheld}
        started, used = time.monotonic(), inputs(lab)
        job = Job(("make", *lab.make), environment, log)
        job.wait(lab_seconds, lambda: bool(self._signals))
        status, seconds = job.status, time.monotonic() - started
        if status is None:
            say(f"test-release: stopping {lab.name}; Ctrl-C twice kills it without its clean-up")
        # Only Ctrl-C counts: one SIGTERM can arrive twice, because make passes it on.
        job.stop(lambda: self._signals.count(signal.SIGINT) > 1)
        if status is None and self._signals:
            self._abandoned[lab.name] = "interrupted"
            return
        if sources() != self._sources:
            self._abandoned[lab.name] = "the sources changed while it ran"
            return
        if status == 0:
            parts = dict.fromkeys("".join(match) for match in SKIPPED_PART.findall(log.read_text(errors="replace")))
            attempts.append(Attempt(PASSED, seconds, used, f"skipped {', '.join(parts)}" if parts else ""))
        else:
            attempts.append(Attempt(FAILED, seconds, used, f"{'timed out; ' * (status is None)}see {log.name}"))
        self._save()
        say(f"test-release: {lab.name} {attempts[-1].result}")

    def _row(self, lab: Lab) -> tuple[str, str, str]:
        """Returns the result, the minutes and a note."""
        attempts = self._attempts.get(lab.name, [])
        if not attempts or (attempts[-1].result == PASSED and attempts[-1].inputs != inputs(lab)):
            otherwise = "passed only with other inputs" if attempts else "not started"
            return NOT_RUN, "", lacks(lab) or self._abandoned.get(lab.name, otherwise)
        last = attempts[-1]
        # A lab that fails now and then has found a bug, so a later pass does not hide the failure.
        earlier = [f"{lab.name}.{n}.log" for n, attempt in enumerate(attempts[:-1], 1) if attempt.result == FAILED]
        notes = (last.note, f"failed before: {', '.join(earlier)}" if earlier else "")
        return last.result, f"{last.seconds / 60:.0f}", "; ".join(filter(None, notes))

    def _load(self) -> dict[str, list[Attempt]]:
        try:
            saved = json.loads(self._file.read_text())
            return {name: [Attempt(**fields) for fields in attempts] for name, attempts in saved.items()}
        except FileNotFoundError:
            return {}
        except (ValueError, TypeError, AttributeError) as error:
            sys.exit(f"error: {self._file} is damaged ({error}); delete it to start again")

    def _save(self) -> None:
        """A lab may crash the machine, and the earlier results must survive that."""
        staged = self._file.with_suffix(".new")
        with staged.open("w") as file:
            json.dump(self._attempts, file, indent=2, default=asdict)
            file.flush()
            os.fsync(file.fileno())
        staged.rename(self._file)


def say(line: str) -> None:
    """Ctrl-C also ends a `tee` that reads the output, and the lab must still be stopped."""
    with contextlib.suppress(OSError):
        os.write(sys.stdout.fileno(), f"{line}\n".encode())


def lacks(lab: Lab) -> str:
    missing = [need.what for need in lab.needs if not need.is_met()]
    return f"needs {', '.join(missing)}" if missing else ""


def sources() -> str:
    """Returns the commit, with a hash of any changes to tracked files."""

    def git(*arguments: str) -> bytes:
        # Its own session keeps Ctrl-C from git.
        done = subprocess.run(("git", *arguments), capture_output=True, start_new_session=True)
        if done.returncode != 0:
            sys.exit(f"error: results are kept by commit, but git fails: {done.stderr.decode().strip()}")
        return done.stdout

    commit, changes = git("rev-parse", "HEAD").decode()[:12], git("diff", "--binary", "--no-ext-diff", "HEAD")
    return f"{commit}-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def inputs(lab: Lab) -> dict[str, str]:
    """Returns the values of the lab's variables. That of a file includes its time: a build may replace it."""
    values = {name: value for name in (*BUILD_INPUTS, *lab.inputs) if (value := os.environ.get(name))}
    for name, value in values.items():
        if os.path.isfile(value):
            values[name] = f"{os.path.abspath(value)} of {os.stat(value).st_mtime_ns}"
    return values
