"""SQLite on ext4 as a witness. It uses its write-ahead log and its rollback journal in turn."""

import contextlib
import itertools
import os
import random
import sqlite3
from collections.abc import Iterable, Iterator
from pathlib import Path

from lab.process import Failure, require, run
from lab.sites import Site
from witnesses.content import BLOCK
from witnesses.images import Images
from witnesses.witness import Check, Witness

HOT_KEYS = [f"hot-{number}" for number in range(200)]
# Only the table has a key and its value side by side. A change of that key makes the index disagree.
FIRST_KEY = "the-first-key"
FIRST_VALUE = b"the-first-value"


class Sqlite(Witness):
    name = "sqlite"
    volumes = (name,)

    def __init__(self, site: Site, mount_root: Path) -> None:
        self._site = site
        self._mount = mount_root / self.name
        self._record: dict[str, dict[str, bytes]] = {"hot": {}, "cold": {}}
        self._journal_modes = itertools.cycle(("wal", "delete"))

    def create(self) -> None:
        self._site.pflex("volume", "create", self.name, "--size", "32MiB")
        run("mkfs.ext4", "-q", "-b", BLOCK, self._site.attach(self.name).path)
        self.open()
        for table in self._record:
            self._connection.execute(f"create table {table} (key text primary key, value blob)")
        self._commit("cold", {FIRST_KEY: FIRST_VALUE})
        self._commit("hot", _rows(HOT_KEYS))
        self.close()

    def open(self) -> None:
        self._site.mount(self._site.attach(self.name), self._mount, "-odiscard")
        self._connection = sqlite3.connect(self._mount / "database", check_same_thread=False)
        self._connection.execute(f"pragma journal_mode = {next(self._journal_modes)}")
        self._connection.execute("pragma synchronous = extra")

    def close(self) -> None:
        self._connection.close()
        self._site.unmount(self.name)

    def write_hot(self) -> None:
        self._commit("hot", _rows(random.sample(HOT_KEYS, 5)))

    def write_cold(self) -> None:
        first = len(self._record["cold"])
        self._commit("cold", _rows(f"cold-{first + number:06}" for number in range(200)))
        # Closing moves the data from both logs to its place.
        self.close()
        self.open()

    def checks(self) -> list[Check]:
        return [
            Check("e2fsck", lambda images: run("e2fsck", "-fn", images.path(self.name)), b"lost+found"),
            Check("integrity_check", self._check_integrity, FIRST_KEY.encode() + FIRST_VALUE),
            Check("record", self._check_rows),
        ]

    def _commit(self, table: str, rows: dict[str, bytes]) -> None:
        with self._connection:
            self._connection.executemany(f"replace into {table} values (?, ?)", rows.items())
        self._record[table] |= rows

    def _check_integrity(self, images: Images) -> None:
        with self._copy(images) as copy:
            findings = [finding for (finding,) in copy.execute("pragma integrity_check")]
        require(findings == ["ok"], "; ".join(findings[:3]))

    def _check_rows(self, images: Images) -> None:
        with self._copy(images) as copy:
            for table, rows in self._record.items():
                require(dict(copy.execute(f"select * from {table}")) == rows, f"the {table} rows are not as committed")

    @contextlib.contextmanager
    def _copy(self, images: Images) -> Iterator[sqlite3.Connection]:
        try:
            with (
                images.mounted(self.name) as directory,
                contextlib.closing(sqlite3.connect(f"file:{directory}/database?immutable=1", uri=True)) as connection,
            ):
                yield connection
        except sqlite3.Error as error:
            raise Failure(str(error)) from None


def _rows(keys: Iterable[str]) -> dict[str, bytes]:
    return {key: os.urandom(random.choice((20, 500, 3 * BLOCK))) for key in keys}
