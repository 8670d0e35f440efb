"""A volume that fills the pool. It has no snapshots, so it needs whole MiBs and cannot use holes."""

from lab.process import run, wait_for
from lab.sites import Site
from witnesses.content import MIB

VOLUME = "filler"


class Filler:
    def __init__(self, site: Site) -> None:
        self._site = site
        site.pflex("volume", "create", VOLUME, "--size", "1GiB")
        self._uri = site.export(VOLUME)
        self._mebibytes = 0

    def leave(self, free_bytes: int) -> None:
        """The pool reports its usage late, so this approaches the goal in steps."""
        while (excess := (self.free_bytes() - free_bytes) // MIB) > 0:
            self._grow(excess if excess < 16 else excess * 3 // 4)

    def free_bytes(self) -> int:
        pool = self._site.query("pool", "show", "default")
        return int(pool["capacity_bytes"] - pool["used_bytes"])

    def delete(self) -> None:
        self._site.unmap(VOLUME)
        self._site.pflex("volume", "delete", VOLUME, "--yes")

    def _grow(self, mebibytes: int) -> None:
        """One block allocates its whole MiB."""
        writes = [f"--cmd=write -q {self._mebibytes + index}M 4k" for index in range(mebibytes)]
        run(*self._site.host.prefix, "qemu-io", "-fraw", *writes, self._uri)
        self._mebibytes += mebibytes
        wait_for("the pool to report the filler", lambda: self._allocated_bytes() >= self._mebibytes * MIB, 0.2)

    def _allocated_bytes(self) -> int:
        return int(self._site.query("volume", "show", VOLUME)["allocated_bytes"] or 0)
