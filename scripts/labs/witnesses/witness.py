"""What the lab asks of a program that stores data on volumes."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass

from witnesses.images import Images


@dataclass(frozen=True)
class Check:
    name: str
    run: Callable[[Images], object]
    # The check must fail if a bit is flipped wherever these bytes begin. Without them, it must fail on older images.
    sensitive_to: bytes | None = None


class Witness(ABC):
    """Each write is durable when it returns, and the witness keeps a record of it outside the cluster."""

    name: str
    volumes: tuple[str, ...]
    snapshots: tuple[str, ...] = ()

    @abstractmethod
    def create(self) -> None:
        """Leaves the witness closed."""

    @abstractmethod
    def open(self) -> None: ...

    @abstractmethod
    def close(self) -> None:
        """Nothing writes to the volumes afterwards, and they need no recovery."""

    @abstractmethod
    def write_hot(self) -> None:
        """Changes a little of the data that changes all the time."""

    @abstractmethod
    def write_cold(self) -> None:
        """Writes data that is never written again, so that no later write can repair it."""

    @abstractmethod
    def checks(self) -> list[Check]:
        """Those that change the images come last."""
