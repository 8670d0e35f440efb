"""Recovers a guest from a source that is only frozen, and checks that the source cannot write when it wakes."""

import contextlib
import time
from collections.abc import Callable

from lab.process import require, wait_for
from migration.cluster import Storage
from migration.guest_log import GuestLog
from migration.node import Node, frozen


def recover(cluster: Storage, log: GuestLog, source: Node, qemu: int | None, start: Callable[[], object]) -> str:
    """Freezes the source's process `qemu`, or else the whole source. `start` boots the guest on the other node."""
    old = log.current
    refused = cluster.refusals(source.client)
    with contextlib.ExitStack() as isolation:
        with contextlib.ExitStack() as freeze, cluster.holding_writes(source.host):
            if not qemu:
                # The client wakes with a token that it believes in, so only the servers can stop it.
                isolation.enter_context(cluster.hiding_mdms(source.host))
            freeze.enter_context(frozen([qemu] if qemu else source.pids()))
            old.require_no_error()
            started = time.monotonic()
            start()
            seconds = time.monotonic() - started
            # The stuck write is for a block that the new guest has written by now.
            log.current.wait_for_writes()
        stuck = log.current.events("resumed")[0] + 1

        def outcomes() -> list[int]:
            return [block for block in old.events("acked", "write-failed") if block >= stuck]

        wait_for("the source's write to arrive", lambda: outcomes() or cluster.refusals(source.client) > refused, 0.2)
    wait_for("the source's guest to try 10 writes", lambda: len(outcomes()) >= 10, 0.2)
    verified = log.verify()
    log.current.wait_for_writes()

    require(outcomes() == old.events("write-failed"), "a write of the fenced guest has succeeded")
    require(outcomes()[0] == stuck, f"the write of block {stuck} was not in flight")
    refused = cluster.refusals(source.client) - refused
    require(qemu or refused, "no server has refused the source")
    state = source.attachments()[log.volume]["state"]
    require(state == "failed", f"the source's attachment is {state}")
    return (
        f"the guest was started again in {seconds:.1f} s; all {len(outcomes())} writes of the woken source failed, "
        f"and the servers refused it {refused} times; {verified} writes verified"
    )
