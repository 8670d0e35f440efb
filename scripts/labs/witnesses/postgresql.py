"""PostgreSQL on two ext4 as a witness, under pgbench and a writer of numbered commits."""

import contextlib
import hashlib
from collections.abc import Iterator
from pathlib import Path

from disaster.database import Database
from disaster.ledger import Ledger
from lab.process import require, run
from lab.sites import Site
from witnesses.images import Images
from witnesses.witness import Check, Witness

VOLUMES = ("pg-data", "pg-wal")
COLD_ROWS = 5000


class Postgresql(Witness):
    name = "postgresql"
    volumes = VOLUMES

    def __init__(self, site: Site, mount_root: Path, logs: Path) -> None:
        self._site = site
        self._mount_root = mount_root
        self._logs = logs
        self._database = Database("live", site, VOLUMES, mount_root, logs)
        self._ledger = Ledger()
        self._cold_tables: list[str] = []

    def create(self) -> None:
        for volume in VOLUMES:
            self._site.pflex("volume", "create", volume, "--size", "160MiB")
        self._database.create(ballast_bytes=0)
        self.write_cold()
        self.close()

    def open(self) -> None:
        self._database.mount()
        self._database.start()
        self._database.start_load(self._ledger, commits=1)

    def close(self) -> None:
        self._database.stop()
        for volume in VOLUMES:
            self._site.unmount(volume)

    def kill(self) -> None:
        self._database.kill()

    def write_hot(self) -> None:
        """The load runs by itself."""
        self._database.wait_for_commits(self._ledger, 1)

    def write_cold(self) -> None:
        """Freezing keeps later reads from writing hints into the pages."""
        table = f"cold_{len(self._cold_tables)}"
        self._database.sql(f"create table {table} (number int, key text primary key)")
        self._database.sql(f"insert into {table} select n, md5('{table}' || n) from generate_series(1, {COLD_ROWS}) n")
        self._database.sql(f"vacuum freeze {table}")
        self._database.sql("checkpoint")
        self._cold_tables.append(table)

    def checks(self) -> list[Check]:
        key = _keys(self._cold_tables[0])[0].encode()
        return [
            Check("e2fsck", self._check_file_systems, b"lost+found"),
            Check("pg_checksums", self._check_pages, key),
            Check("pg_amcheck", self._check_relations, key),
            Check("record", self._check_commits),
        ]

    def _check_file_systems(self, images: Images) -> None:
        for volume in VOLUMES:
            run("e2fsck", "-fn", images.path(volume))

    def _check_pages(self, images: Images) -> None:
        with self._copy(images) as copy:
            copy.require_intact_pages()

    def _check_relations(self, images: Images) -> None:
        with self._copy(images) as copy:
            copy.start()
            copy.require_intact_relations()

    def _check_commits(self, images: Images) -> None:
        with self._copy(images) as copy:
            copy.start()
            copy.require_equal_sums()
            newest = copy.newest_commit()
            acknowledged = len(self._ledger.acknowledged)
            require(newest == acknowledged, f"the database has {newest} of {acknowledged} acknowledged commits")
            for table in self._cold_tables:
                keys = copy.sql(f"select key from {table} order by number").split()
                require(keys == _keys(table), f"{table} is not as committed")

    @contextlib.contextmanager
    def _copy(self, images: Images) -> Iterator[Database]:
        copy = Database(images.name, images, VOLUMES, self._mount_root, self._logs)
        with contextlib.ExitStack() as stack:
            for volume in VOLUMES:
                stack.callback(images.detach, volume)
            stack.callback(copy.kill)
            stack.callback(copy.stop)
            copy.mount()
            yield copy


def _keys(table: str) -> list[str]:
    return [hashlib.md5(f"{table}{number + 1}".encode()).hexdigest() for number in range(COLD_ROWS)]
