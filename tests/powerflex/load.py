"""Real calls a second. A round creates a volume, reads it, grows it, lists volumes and pools, and removes it.

Three ways: with one login, as goscaleio does it; with the five requests that PyPowerFlex makes for each call, two of them logins;
and with a new TLS connection for each of those, as PyPowerFlex also has. In the last, Python's side of the handshakes takes more
processor time than the console's, so on one machine that figure is a lower bound.

usage: load.py PORT CERTIFICATE [SECONDS]    says of each way whether it reaches 200 calls a second
"""
import base64
import json
import multiprocessing
import os
import re
import socket
import ssl
import sys
import time

CLIENTS, TARGET = 8, 200
WAYS = {
    "one login": (False, False),
    "two logins a call": (True, False),
    "two logins and five connections a call": (True, True),
}
port, seconds = int(sys.argv[1]), float(sys.argv[3]) if len(sys.argv) > 3 else 10
tls = ssl.create_default_context(cafile=sys.argv[2])


class Client:
    def __init__(self, logs_in_each_time, reconnects):
        self.reconnects = reconnects
        self.logs_in_each_time, self.connection, self.calls = logs_in_each_time, None, 0
        self.token = self.request("login", "secret")

    def request(self, path, secret, body=None):
        if not self.connection:
            plain = socket.create_connection(("127.0.0.1", port))
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.connection = tls.wrap_socket(plain, server_hostname="127.0.0.1")
        method, data = ("POST", json.dumps(body)) if body else ("GET", "")
        basic = base64.b64encode(f"admin:{secret}".encode()).decode()
        headers = f"Host: localhost\r\nAuthorization: Basic {basic}\r\nContent-Length: {len(data)}"
        self.connection.sendall(f"{method} /api/{path} HTTP/1.1\r\n{headers}\r\n\r\n{data}".encode())
        with self.connection.makefile("rb") as stream:
            head = b""
            while (line := stream.readline()).strip():
                head += line
            answer = stream.read(int(re.search(rb"content-length: (\d+)", head)[1]))
        assert head.startswith(b"HTTP/1.1 200"), (path, answer)
        if self.reconnects:
            self.connection.close()
            self.connection = None
        return json.loads(answer)

    def call(self, path, body=None):
        self.calls += 1
        if not self.logs_in_each_time:
            return self.request(path, self.token, body)
        self.request("version", self.request("login", "secret"))
        token = self.request("login", "secret")
        answer = self.request(path, token, body)
        self.request("logout", token)
        return answer


def run(way):
    client = Client(*way)
    start, cpu = time.monotonic(), time.process_time()
    while time.monotonic() - start < seconds:
        pool = client.call("types/StoragePool/instances")[0]["id"]
        new = {"name": f"load{os.getpid()}", "storagePoolId": pool, "volumeSizeInGb": "8"}
        volume = "instances/Volume::" + client.call("types/Volume/instances", new)["id"]
        client.call(f"{volume}/action/setVolumeSize", {"sizeInGB": "16"})
        assert client.call(volume)["sizeInKb"] == 16 << 20
        client.call("types/Volume/instances")
        client.call(f"{volume}/action/removeVolume", {"removeMode": "ONLY_ME"})
    return client.calls / (time.monotonic() - start), client.calls, time.process_time() - cpu


if __name__ == "__main__":
    missed = False
    for what, way in WAYS.items():
        with multiprocessing.Pool(CLIENTS) as clients:
            rate, calls, cpu = map(sum, zip(*clients.map(run, [way] * CLIENTS, 1)))
        missed |= rate < TARGET
        cost = f"{calls} calls; this script took {1000 * cpu / calls:.1f} ms of CPU for each"
        print(f"{'PASS' if rate >= TARGET else 'FAIL'} {what}: {rate:.0f} calls a second ({cost})")
    sys.exit(missed)
