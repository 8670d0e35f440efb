"""PostgreSQL with its data and its WAL on two attached volumes, under pgbench and a writer of numbered commits."""

import contextlib
import os
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Protocol

from disaster.ledger import Ledger, WrongData, require_data
from lab.devices import Device
from lab.postgres import SUMS
from lab.process import Background, Daemon, attempt, children, require, run, wait_for

COMMIT_INTERVAL = 0.02
# Few buffers and frequent checkpoints make the data volume change as often as the WAL.
SETTINGS = ("listen_addresses=", "shared_buffers=4MB", "checkpoint_timeout=30s", "max_wal_size=64MB")
# A killed server leaves its shared memory behind, unless that is in an IPC namespace of its own.
PRIVATE_MEMORY = ("shared_memory_type=mmap", "dynamic_shared_memory_type=sysv")


class Volumes(Protocol):
    """A site, or copies of its volumes."""

    def attach(self, volume: str) -> Device: ...
    def mount(self, device: Device, directory: Path) -> None: ...
    def detach(self, volume: str) -> None: ...


class Database:
    def __init__(self, name: str, site: Volumes, volumes: tuple[str, str], mount_root: Path, logs: Path) -> None:
        versions = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name))
        require(versions, "PostgreSQL is not installed: run `scripts/build/setup.sh postgres`")
        self._programs = versions[-1]
        self._site = site
        self._root = mount_root / name
        self._mounts = dict(zip(volumes, (self._root / "data", self._root / "wal"), strict=True))
        self._data = self._root / "data" / "postgres"
        self.ballast = self._root / "data" / "ballast"
        self._connection = ("--host", self._root, "postgres")
        options = (f"--{setting}" for setting in SETTINGS + PRIVATE_MEMORY)
        server = self._command("postgres", "-D", self._data, "-k", self._root, *options)
        self._server = Daemon(f"postgres-{name}", logs, "unshare", "--ipc", *server)
        bench = self._command("pgbench", "--no-vacuum", "--client=2", "--rate=30", "--time=86400", *self._connection)
        self._bench = Daemon(f"pgbench-{name}", logs, *bench)
        self._stopping = threading.Event()
        self._writer: Background[None] | None = None

    def create(self, ballast_bytes: int) -> None:
        """Formats the volumes. The ballast is a file that cannot be compressed, and never changes."""
        self.mount(formatted=False)
        wal = self._root / "wal" / "postgres"
        for directory in (self._data, wal):
            directory.mkdir()
            shutil.chown(directory, "postgres")
        run(*self._command("initdb", "--data-checksums", "--auth=trust", "--no-sync", "-D", self._data, "-X", wal))
        # A relative link, so that a copy of the volumes never uses the WAL of the original.
        (self._data / "pg_wal").unlink()
        (self._data / "pg_wal").symlink_to("../../wal/postgres")
        self.ballast.write_bytes(os.urandom(ballast_bytes))
        run("sync", "--file-system", *self._mounts.values())
        self.start()
        run(*self._command("pgbench", "--initialize", "--quiet", *self._connection))
        self.sql("create table ledger (number int primary key)")

    def recover(self) -> int:
        """Mounts the volumes, starts the server and checks all data. Returns the number of the newest commit."""
        self.mount()
        # The file may name a process that is running: the server of the original volumes.
        (self._data / "postmaster.pid").unlink(missing_ok=True)
        self.start()
        self.require_equal_sums()
        self.require_intact_relations()
        return self.newest_commit()

    def require_intact_relations(self) -> None:
        amcheck = self._command("pg_amcheck", "--install-missing", "--heapallindexed", *self._connection)
        status, *output = attempt(*amcheck)
        require_data(status == 0, f"pg_amcheck: {''.join(output)[-400:]}")

    def require_intact_pages(self) -> None:
        """The server must have been stopped in order."""
        status, *output = attempt(*self._command("pg_checksums", "--check", "-D", self._data))
        require_data(status == 0, f"pg_checksums: {''.join(output)[-400:]}")

    def newest_commit(self) -> int:
        count, newest = map(int, self.sql("select count(*), coalesce(max(number), 0) from ledger").split("|"))
        require_data(count == newest, f"commit {newest} is present, but {newest - count} earlier ones are missing")
        return newest

    def require_equal_sums(self) -> None:
        status, sums, error = attempt(*self._command("psql", "-qAtX", "--command", SUMS, *self._connection))
        require_data(status == 0, f"the tables cannot be read: {error.strip()}")
        require_data(len(set(sums.strip().split("|"))) == 1, f"the sums of pgbench's tables differ: {sums.strip()}")

    def start_load(self, ledger: Ledger, commits: int = 100) -> None:
        self._stopping.clear()
        self._bench.start()
        self._writer = Background("the writer of the ledger", lambda: self._write(ledger))
        self.wait_for_commits(ledger, commits)

    def wait_for_commits(self, ledger: Ledger, count: int = 100) -> None:
        goal = len(ledger.acknowledged) + count

        def committed() -> bool:
            self._bench.check()
            require(self._writer and self._writer.running(), f"the writer has ended; see {self._server.log}")
            return len(ledger.acknowledged) >= goal

        wait_for("PostgreSQL to commit", committed)

    def sql(self, query: str) -> str:
        return run(*self._command("psql", "-qAtX", "--command", query, *self._connection))

    def stop(self) -> None:
        self._stopping.set()
        if self._writer:
            self._writer.result()
        self._bench.stop()
        self._server.stop(signal.SIGINT)

    def close(self) -> None:
        """Stops the server, checks its checksums and both file systems, and detaches the volumes."""
        self.stop()
        self.require_intact_pages()
        for volume in self._mounts:
            self._site.detach(volume)

    def kill(self) -> None:
        """Does not wait, because the processes may be blocked on a device."""
        self._stopping.set()
        for daemon in (self._bench, self._server):
            if daemon.process and daemon.process.poll() is None:
                # Stopped, the server forks no further children.
                daemon.process.send_signal(signal.SIGSTOP)
                for pid in (*children([daemon.pid]), daemon.pid):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)

    def mount(self, formatted: bool = True) -> None:
        for volume, directory in self._mounts.items():
            device = self._site.attach(volume)
            if not formatted:
                run("mkfs.ext4", "-q", "-b4096", "-Elazy_itable_init=0,lazy_journal_init=0", device.path)
            self._site.mount(device, directory)
        shutil.chown(self._root, "postgres")

    def start(self) -> None:
        def ready() -> bool:
            if self._server.process and self._server.process.poll() is not None:
                lines = self._server.log.read_text().splitlines()
                causes = [line for line in lines if "PANIC" in line or "FATAL" in line and "starting up" not in line]
                raise WrongData(f"PostgreSQL does not start: {(causes or lines)[0].partition('] ')[2]}")
            return attempt(*self._command("pg_isready", "--host", self._root))[0] == 0

        self._server.start()
        wait_for("PostgreSQL to start", ready, 0.2)

    def _write(self, ledger: Ledger) -> None:
        command = [str(word) for word in self._command("psql", "-AtX", "--set=ON_ERROR_STOP=1", *self._connection)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0, cwd="/") as psql:
            assert psql.stdin and psql.stdout
            while not self._stopping.wait(COMMIT_INTERVAL):
                ledger.sent.append(time.time())
                psql.stdin.write(f"insert into ledger values ({len(ledger.sent)});\n".encode())
                require(psql.stdout.readline() == b"INSERT 0 1\n", f"commit {len(ledger.sent)} failed")
                ledger.acknowledged.append(time.time())

    def _command(self, program: str, *arguments: object) -> tuple[object, ...]:
        user = ("--reuid=postgres", "--regid=postgres", "--init-groups")
        return ("setpriv", *user, self._programs / program, *arguments)
