"""Runs story.py unmodified, and plays the operator who brings and removes the hardware.

The story creates a domain and a pool and at once a volume there, which needs servers with disks. So two are started when its pool
has been created, and removed when its pool has been deleted. No request and no answer is changed.

usage: with_servers.py PFLEX CLUSTER-DIR PORT [PID]    PID is killed just before the story maps its volume
"""
import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import requests

pflex_path, cluster_dir, port, *victims = sys.argv[1:]
servers = {}


def pflex(*words):
    return subprocess.run([pflex_path, *words, "-o", "json"], check=True, stdout=subprocess.PIPE).stdout


def add_servers():
    for number in range(2):
        name, home = f"story{number}", Path(tempfile.mkdtemp(dir=cluster_dir))
        first_port = int(port) + 10 + 3 * number
        (home / "config.toml").write_text(f"""
            name = "{name}"
            mdm = {json.dumps(os.environ["PFLEX_MDM"].split(","))}
            data_dir = "{home}/data"
            data = "127.0.0.1:{first_port}"
            control = "127.0.0.1:{first_port + 1}"
            management = "127.0.0.1:{first_port + 2}"
            [[device]]
            path = "{home}/device"
            size_bytes = {8 << 30}
        """)
        pflex("sds", "add", name, "--domain", "d1")
        with open(home / "log", "w") as log:
            servers[name] = subprocess.Popen([pflex_path, "sds", "--config", home / "config.toml"], stderr=log)
    deadline = time.monotonic() + 120
    while not all(devices(name) for name in servers):
        assert time.monotonic() < deadline, "the story's servers did not register"
        time.sleep(0.2)


def devices(server):
    return json.loads(pflex("device", "list", "--sds", server))


def remove_servers():
    for name, process in servers.items():
        process.terminate()
        process.wait()
        for device in devices(name):
            pflex("device", "remove", str(device["id"]), "--yes")
        pflex("sds", "remove", name, "--yes")


def send(session, request, send_unchanged=requests.Session.send, **options):
    if request.url.endswith("/addMappedSdc") and victims:
        os.kill(int(victims.pop()), signal.SIGKILL)
    answer = send_unchanged(session, request, **options)
    if answer.ok and request.method == "POST" and request.url.endswith("/types/StoragePool/instances"):
        add_servers()
    if answer.ok and request.url.endswith("/removeStoragePool"):
        remove_servers()
    return answer


requests.Session.send = send
sys.argv[1:] = [port]
try:
    runpy.run_path(str(Path(__file__).with_name("story.py")))
    assert not victims, "the story ended before the leader was killed"
finally:
    for server in servers.values():
        server.kill()
