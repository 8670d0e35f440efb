"""A record, outside the clusters, of numbered commits and their times. The checks are pure."""

from dataclasses import dataclass, field

from lab.process import Failure


class WrongData(Failure):
    """A database is not what it must be. Other failures mean that it could not be examined."""


def require_data(condition: object, message: str) -> None:
    if not condition:
        raise WrongData(message)


@dataclass
class Ledger:
    """Commit n is at index n - 1. Each is sent after the one before was acknowledged. Times are wall clock seconds."""

    sent: list[float] = field(default_factory=list)
    acknowledged: list[float] = field(default_factory=list)

    def up_to(self, newest: int) -> "Ledger":
        """Returns the history of a database that continues from this commit."""
        return Ledger(self.sent[:newest], (self.acknowledged + self.sent[len(self.acknowledged) :])[:newest])

    def require_point(self, newest: int, earliest: float, latest: float, what: str) -> None:
        """Requires that the commits up to `newest` are the state of the database at a time in this range."""
        due = sum(time < earliest for time in self.acknowledged)
        require_data(due > 0, f"no commit was acknowledged before {what}, so there is nothing to check")
        if newest < due:
            age = earliest - self.acknowledged[newest]
            raise WrongData(f"commit {newest + 1} is missing, although it was acknowledged {age:.2f} s before {what}")
        require_data(newest <= len(self.sent), f"commit {newest} was never sent")
        late = self.sent[newest - 1] - latest
        require_data(late <= 0, f"commit {newest} was sent {late:.2f} s after the latest possible time for {what}")

    def lost_seconds(self, newest: int, end: float) -> float:
        """Returns how long before `end` the oldest missing commit was acknowledged."""
        return max(0.0, end - self.acknowledged[newest]) if newest < len(self.acknowledged) else 0.0
