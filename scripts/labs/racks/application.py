"""An application on one host. It reads and overwrites one block in each chunk of its volume in turn."""

import ctypes
import errno
import socket
import struct
import threading
import time
from contextlib import suppress

from lab.load import BLOCK, stamp
from lab.network import CLONE_NEWNET
from lab.process import Background, require
from racks.site import Host

# Enough to reach every server.
CHUNKS = 48
REST_SECONDS = 0.05
READ, WRITE, FUA = 0, 1, 1


class Application:
    def __init__(self, host: Host) -> None:
        self.volume = f"volume-{host.name}"
        self.writes = self.connections = 0
        self._host = host
        # A write without a reply may have happened.
        self._possible = [[bytes(BLOCK)] for _ in range(CHUNKS)]
        self._since, self._longest = time.monotonic(), 0.0
        self._stop = threading.Event()

    def start(self) -> None:
        self._thread = Background(f"the load on {self.volume}", self._run)

    def stop(self) -> None:
        self._stop.set()

    def check(self) -> None:
        if not self._thread.running():
            self._thread.result()

    def reset_wait(self) -> None:
        self._since, self._longest = time.monotonic(), 0.0

    def longest_wait(self) -> float:
        return max(self._longest, time.monotonic() - self._since)

    def _run(self) -> None:
        with self._host.namespace.open() as namespace:
            require(ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0, "cannot enter the host")
        while not self._stop.wait(0.2):
            with suppress(ConnectionError), socket.create_connection(("127.0.0.1", 8005)) as connection:
                _receive(connection, 18)
                connection.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, len(self.volume)) + self.volume.encode())
                _receive(connection, 10)
                self.connections += 1
                while not self._stop.wait(REST_SECONDS):
                    self._overwrite(connection, self.writes % CHUNKS)

    def _overwrite(self, connection: socket.socket, chunk: int) -> None:
        self._request(connection, READ, chunk, b"")
        found = _receive(connection, BLOCK)
        require(found in self._possible[chunk], f"chunk {chunk} has wrong data: {found[:32].hex()}")
        data = stamp(self.volume, chunk, self.writes)
        self._possible[chunk] = [found, data]
        self._request(connection, WRITE, chunk, data)
        self._possible[chunk] = [data]
        self.writes += 1

    def _request(self, connection: socket.socket, kind: int, chunk: int, data: bytes) -> None:
        connection.sendall(struct.pack(">IHHQQI", 0x25609513, FUA if data else 0, kind, 0, chunk << 20, BLOCK) + data)
        error = struct.unpack(">IIQ", _receive(connection, 16))[1]
        if error == errno.ESHUTDOWN:
            raise ConnectionError
        require(error == 0, f"a request for chunk {chunk} failed with error {error}")
        self._since, self._longest = time.monotonic(), self.longest_wait()


def _receive(connection: socket.socket, length: int) -> bytes:
    if len(data := connection.recv(length, socket.MSG_WAITALL)) < length:
        raise ConnectionError
    return data
