"""An application that writes all the time, knows what each block must hold, and takes any error for a failure.

It reaches its volume as a virtual machine does: through QEMU's NBD client, which connects again when the SDC restarts and passes on
every error that the SDC returns.
"""
import random, subprocess, sys, threading, time
from concurrent.futures import ThreadPoolExecutor

from lab import ROOT, eventually, run, say

sys.path.append(str(ROOT / "scripts" / "test"))
from acked_writes import BLOCK, FUA, READ, WRITE, Nbd, stamp

LANES, BLOCKS = 4, 1024
STRIDE = 128 << 10  # spreads the blocks over 128 chunks, and so over most placement groups
PAUSE = 0.02  # leaves processor time to the hosts


class Load:
    """Writes while it is entered, and verifies every block when it is left. It may be entered again."""

    def __init__(self, host, volume):
        self.host, self.volume, self.holds, self.writes, self.longest = host, volume, {}, [0] * LANES, 0

    def __enter__(self):
        source = f"driver=nbd,server.type=inet,server.host=127.0.0.1,server.port=8005,export={self.volume},reconnect-delay=150,open-timeout=120"
        self.relay = subprocess.Popen([*self.host.network(), "qemu-nbd", "--persistent", "--shared=0", f"--bind={self.host.address}",
                                       "--image-opts", source])
        eventually(lambda: run("ss -Hltn sport 10809 | grep .", within=self.host.network()))
        self.over, threads = threading.Event(), ThreadPoolExecutor(LANES)
        self.lanes = [threads.submit(self.write, lane) for lane in range(LANES)]
        self.goes_on()
        return self

    def __exit__(self, failed, *_):
        self.over.set()
        try:
            if not failed:
                for lane in self.lanes:
                    lane.result()
                self.verify()
                say(f"{sum(self.writes)} writes verified, no IO error; the longest read and write took {self.longest:.1f} s")
        finally:
            self.relay.kill()
            self.relay.wait()

    def goes_on(self):
        """Waits until every lane has written more."""
        for lane, before in enumerate(list(self.writes)):
            while self.writes[lane] < before + 20:
                if self.lanes[lane].done():
                    self.over.set()
                    raise self.lanes[lane].exception()
                time.sleep(0.1)

    def connect(self):
        return Nbd(f"nbd://{self.host.address}:10809/")

    def is_right(self, nbd, block):
        return nbd.request(READ, block * STRIDE, BLOCK) == self.holds[block]

    def write(self, lane):
        nbd, blocks = self.connect(), random.Random(self.writes[lane] * LANES + lane)
        while not self.over.wait(PAUSE):
            block, began = blocks.randrange(lane, BLOCKS, LANES), time.monotonic()
            # Before it is overwritten, which would hide a lost write.
            assert block not in self.holds or self.is_right(nbd, block), f"block {block} is not as it was written"
            self.holds[block] = stamp(1, block, self.writes[lane])
            nbd.request(WRITE, block * STRIDE, BLOCK, self.holds[block], FUA)
            self.writes[lane] += 1
            self.longest = max(self.longest, time.monotonic() - began)

    def verify(self):
        nbd = self.connect()
        wrong = [block for block in self.holds if not self.is_right(nbd, block)]
        assert not wrong, f"blocks {wrong} are not as they were written"
        planted = next(iter(self.holds))
        nbd.request(WRITE, planted * STRIDE, BLOCK, bytes(BLOCK), FUA)
        assert not self.is_right(nbd, planted), "a planted fault went unnoticed"
        del self.holds[planted]
