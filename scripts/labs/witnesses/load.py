"""Keeps all witnesses writing during a fault."""

import functools
import threading
from collections.abc import Callable, Sequence
from typing import Self

from lab.process import Background
from witnesses.witness import Witness

PAUSE_SECONDS = 0.1


class Load:
    """Opens the witnesses, and closes them again unless the step has failed."""

    def __init__(self, witnesses: Sequence[Witness]) -> None:
        self._witnesses = witnesses
        self._locks = {witness: threading.Lock() for witness in witnesses}
        self._done = threading.Event()

    def __enter__(self) -> Self:
        for_each(self._witnesses, lambda witness: witness.open())
        self._writers = _start(self._witnesses, self._write_until_done)
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self._done.set()
        if not failure:
            for writer in self._writers:
                writer.result()
            for_each(self._witnesses, lambda witness: witness.close())

    def write_cold(self) -> None:
        """Returns when each witness has written both hot and cold data."""

        def write(witness: Witness) -> None:
            with self._locks[witness]:
                witness.write_hot()
                witness.write_cold()

        for_each(self._witnesses, write)

    def run(self, witness: Witness, write: Callable[[], None]) -> None:
        with self._locks[witness]:
            write()

    def _write_until_done(self, witness: Witness) -> None:
        while not self._done.wait(PAUSE_SECONDS):
            self.run(witness, witness.write_hot)


def for_each(witnesses: Sequence[Witness], function: Callable[[Witness], None]) -> None:
    """Runs the function for all witnesses at once."""
    threads = _start(witnesses, function)
    try:
        for thread in threads:
            thread.result()
    finally:
        # No thread may attach or mount anything after the clean-up.
        for thread in threads:
            thread.wait()


def _start(witnesses: Sequence[Witness], function: Callable[[Witness], None]) -> list[Background[None]]:
    return [Background(witness.name, functools.partial(function, witness)) for witness in witnesses]
