"""PostgreSQL under pgbench.

Each transaction adds one amount to an account, a teller, a branch and the history, so the four sums agree unless a
write was lost, torn or applied twice.
"""

import re
import shutil
import signal
from pathlib import Path

from lab.process import Daemon, attempt, require, run, wait_for

SUMS = """select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
    (select sum(bbalance) from pgbench_branches), (select coalesce(sum(delta), 0) from pgbench_history)"""

ERROR_LINE = re.compile(r".*(?:PANIC|ERROR|WARNING|aborted|could not (?:read|write|fsync)).*")


class Postgres:
    def __init__(self, mounted: Path, logs: Path) -> None:
        versions = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name))
        require(versions, "PostgreSQL is not installed: run `scripts/build/setup.sh postgres`")
        self._programs = versions[-1]
        self._data = mounted / "data"
        self._socket = mounted.with_name("postgres-socket")
        self._connection = ("--host", self._socket, "postgres")
        self._transactions = 0
        # Few buffers and frequent checkpoints make the tables reach the device too, and not only the log.
        settings = ("listen_addresses=", "shared_buffers=4MB", "checkpoint_timeout=30s", "max_wal_size=64MB")
        server = self._command("postgres", "-D", self._data, "-k", self._socket, *(f"--{each}" for each in settings))
        self._server = Daemon("postgres", logs, *server)
        bench = self._command("pgbench", "--no-vacuum", "--client=2", "--rate=30", "--time=86400", *self._connection)
        self._bench = Daemon("pgbench", logs, *bench)

    def start(self) -> None:
        for directory in (self._data, self._socket):
            directory.mkdir()
            shutil.chown(directory, "postgres")
        run(*self._command("initdb", "--data-checksums", "--auth=trust", "-D", self._data))
        self._start_server()
        run(*self._command("pgbench", "--initialize", "--quiet", *self._connection))
        self._sql("update pgbench_accounts set abalance = 1 where aid = 7")
        require(not self._sums_agree(), "the check of the sums missed a planted inconsistency")
        self._sql("update pgbench_accounts set abalance = 0 where aid = 7")
        self._bench.start()

    def make_progress(self) -> None:
        before = self._count()

        def committed() -> bool:
            self._bench.check()
            return self._count() > before + 5

        wait_for("PostgreSQL to commit", committed, 0.2)
        errors = ERROR_LINE.findall(self._bench.log.read_text() + self._server.log.read_text())
        require(not errors, f"PostgreSQL reported: {errors[:2]}")
        require(self._sums_agree(), "the sums of the tables differ")

    def finish(self) -> None:
        self.make_progress()
        self._bench.stop()
        sessions = "select count(*) from pg_stat_activity where application_name = 'pgbench'"
        wait_for("the sessions of pgbench to end", lambda: self._sql(sessions) == "0")
        self._transactions = self._count()
        self._server.stop(signal.SIGINT)

    def verify(self) -> str:
        run(*self._command("pg_checksums", "--check", "-D", self._data))
        self._start_server()
        require(self._sums_agree(), "the sums of the tables differ after a restart")
        require(self._count() == self._transactions, f"not all of {self._transactions} transactions are there")
        run(*self._command("pg_amcheck", "--install-missing", "--heapallindexed", *self._connection))
        self._server.stop(signal.SIGINT)
        return f"{self._transactions} transactions, sums, pg_checksums and pg_amcheck are right"

    def abort(self) -> None:
        """Does not wait, because the processes may be blocked on the device."""
        for daemon, how in ((self._bench, signal.SIGKILL), (self._server, signal.SIGQUIT)):
            if daemon.process:
                daemon.process.send_signal(how)

    def _start_server(self) -> None:
        self._server.start()

        def ready() -> bool:
            self._server.check()
            return attempt(*self._command("pg_isready", "--host", self._socket))[0] == 0

        wait_for("PostgreSQL to start", ready, 0.2)

    def _command(self, program: str, *arguments: object) -> tuple[object, ...]:
        user = ("--reuid=postgres", "--regid=postgres", "--init-groups")
        return ("setpriv", *user, self._programs / program, *arguments)

    def _sql(self, query: str) -> str:
        return run(*self._command("psql", "-qAtX", "--command", query, *self._connection))

    def _count(self) -> int:
        return int(self._sql("select count(*) from pgbench_history"))

    def _sums_agree(self) -> bool:
        return len(set(self._sql(SUMS).split("|"))) == 1
