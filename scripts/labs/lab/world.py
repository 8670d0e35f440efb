"""Two sites joined by a delayed link, a spare site, and an S3 server that all of them reach without a delay."""

import contextlib
from pathlib import Path

from lab.network import DelayedLink, Host, connect
from lab.process import best_effort
from lab.runner import Lab, temporary_lab
from lab.s3_server import S3Server
from lab.sites import Site


class World(Lab):
    """Only creates the hosts. The caller starts what it needs."""

    def __init__(self, work: Path, binary: Path, delay_ms: float) -> None:
        super().__init__(work, binary)
        self.s3 = S3Server(Host("store", 9), work, self.logs)
        hosts = [Host(name, number) for number, name in enumerate(("east", "west", "spare"), 1)]
        self.east, self.west, self.spare = (Site(host, binary, work, self.logs) for host in hosts)
        self.clusters += (self.east, self.west, self.spare)
        for host in hosts:
            connect(host, self.s3.host)
        self.link = DelayedLink(self.east.host, self.west.host, delay_ms, self.logs)

    def check(self) -> None:
        super().check()
        self.s3.daemon.check()
        self.link.daemon.check()

    def close(self) -> None:
        super().close()
        self.s3.close()
        best_effort(self.link.daemon.stop)


def temporary_world(name: str, binary: Path, delay_ms: float) -> contextlib.AbstractContextManager[World]:
    return temporary_lab(name, lambda work: World(work, binary.resolve(), delay_ms))
