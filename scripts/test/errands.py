#!/usr/bin/env python3
"""An operator's errands on a cluster of several hosts, at random, one after the other, by the documents: servers are added, drained,
removed, restarted, killed and maintained, disks come and go, MDMs too, the pool is filled and emptied, all hosts get new addresses.

Meanwhile an application writes, and `pflex status` is asked each second. It must name what is wrong soon after it is, name nothing else,
and be well again afterwards. As root: each host is an address in a network that the script makes for itself.

usage: errands.py [--minutes 60] [--seed N] [--only ERRAND,...]
"""
import argparse, json, os, random, re, shutil, subprocess, sys, tempfile, threading, time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
PFLEX = os.environ.get("PFLEX", str(TARGET / "release/pflex"))
CLIENT = 10  # the host of the client and its application
GIB = 1 << 30


class Wrong(Exception):
    """The product did not do, or not say, what it should."""


def say(what):
    print(f"{time.monotonic() - BEGAN:7.1f} s  {what}", flush=True)


def run(*command, check=True, timeout=600):
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, cwd=DIR)
    if check and done.returncode:
        raise Wrong(f"{' '.join(command)}: exit status {done.returncode}: {done.stderr.strip()[-600:]}")
    return done


def pflex(*words, check=True, timeout=600):
    return run(PFLEX, *words, check=check, timeout=timeout)


def ask(*words):
    return json.loads(pflex(*words, "-o", "json").stdout)


def wait(seconds, what, is_so):
    end = time.monotonic() + seconds
    while not is_so():
        if time.monotonic() > end:
            raise Wrong(f"after {seconds} s still not so: {what}; status: {STATUS.last()}")
        time.sleep(0.5)


class Status(threading.Thread):
    """What `pflex status` says, each second."""

    def __init__(self):
        super().__init__(daemon=True)
        self.seen, self.paused = [], False

    def run(self):
        while True:
            if not self.paused:
                done = pflex("status", "-o", "json", "--timeout", "5s", check=False)
                try:
                    status = json.loads(done.stdout)
                    reasons = [f"{r['object']}: {r['why']}" for r in status["reasons"] if r["severity"] != "info"]
                    self.seen.append((time.monotonic(), status["health"], reasons))
                except ValueError:
                    self.seen.append((time.monotonic(), "none", [f"no answer: {done.stderr.strip()[-300:]}"]))
            time.sleep(1)

    def last(self):
        return self.seen[-1][1:] if self.seen else None

    def since(self, moment):
        return [(at, health, reasons) for at, health, reasons in self.seen if at > moment]


class Network:
    """Which address each host has now."""

    def __init__(self):
        self.net, self.last = 1, 20

    def of(self, host):
        return f"10.99.{self.net}.{host}"

    def another(self):
        """A host that nothing was on before."""
        self.last += 1
        return self.last

    def renumber(self, hosts):
        before, self.net = self.net, self.net % 200 + 1
        for host in hosts:
            run("ip", "address", "add", f"{self.of(host)}/32", "dev", "lo")
            run("ip", "address", "del", f"10.99.{before}.{host}/32", "dev", "lo")
        return f"10.99.{before}."


class Process:
    """A daemon on a host of its own. It is started with a token the first time, and with its configuration from then on."""

    def __init__(self, role, host, *arguments):
        self.role, self.host, self.dir = role, host, DIR / f"{role}-{host}"
        self.config = self.dir / f"{role}.toml"
        self.stops = []
        run("ip", "address", "add", f"{NET.of(host)}/32", "dev", "lo", check=False)
        if not self.config.exists():
            token = pflex("cluster", "join-token", "create", "--role", role, "-o", "name", "--timeout", "60s").stdout.strip()
            self.spawn("--join", token, "--data-dir", str(self.dir), "--address", NET.of(host), *arguments)
            wait(60, f"{role} on host {host} has joined", self.config.exists)
        else:
            self.start()

    def spawn(self, *arguments):
        with open(DIR / f"{self.role}-{self.host}.log", "ab") as log:
            self.child = subprocess.Popen([PFLEX, self.role, *arguments], stderr=log, cwd=DIR)

    def start(self):
        self.spawn("--config", str(self.config))

    def stop(self, signal=15):
        self.stops.append(time.monotonic())
        self.child.send_signal(signal)
        self.child.wait(60)

    def name(self):
        return re.search(r'^name = "(.*)"', self.config.read_text(), re.M).group(1)

    def id(self):
        return re.search(r"^id = (\d+)", self.config.read_text(), re.M).group(1)


class Application:
    """Writes stamped blocks while an errand is run, and misses none afterwards."""

    COMMAND, URI = (sys.executable, str(ROOT / "scripts/test/acked_writes.py")), "nbd://127.0.0.1:8005/db"

    def __enter__(self):
        self.child = subprocess.Popen([*self.COMMAND, "write", self.URI, str(DIR / "acked"), "100000"],
                                      stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def __exit__(self, kind, *_):
        self.child.terminate()
        said = self.child.communicate()[0]
        if kind is not None:
            return
        if self.child.returncode:
            raise Wrong(f"the application failed: {said[-500:]}")
        run(*self.COMMAND, "check", self.URI, str(DIR / "acked"))


# Errands. `may` names what status may say meanwhile; `watched` is what it has to say.

def watched(seconds, must):
    """Something is wrong now, and status says so in time, in words that name it."""
    began = time.monotonic()
    wait(seconds, f"status says {must}", lambda: any(
        re.search(must, reason) for at, _, reasons in STATUS.since(began) for reason in reasons))
    SAID.append(time.monotonic() - began)


def some_server():
    return random.choice(SERVERS)


def add_server():
    """may: nothing"""
    host = NET.another()
    SERVERS.append(Process("sds", host, "--device", str(DIR / f"disk-{host}"), "--device-size", "2GiB"))
    name = SERVERS[-1].name()
    wait(60, f"{name} has a disk", lambda: any(row["sds"] == name and row["in_service"] for row in ask("device", "list")))


def remove_server():
    """may: nothing"""
    if len(SERVERS) < 4:
        add_server()
    server = some_server()
    pflex("sds", "drain", server.name(), "--wait")
    pflex("sds", "remove", server.name(), "--yes")
    SERVERS.remove(server)
    server.stop()


def restart_server():
    """may: sds NAME|groups?\\b|device"""
    server = some_server()
    server.stop()
    server.start()


def kill_server():
    """may: sds|groups?\\b|device"""
    server = some_server()
    server.stop(9)
    watched(15, f"sds {server.name()}\\b")
    server.start()


def maintain_server():
    """may: groups?\\b|copies|copy|it was stopped"""
    server = some_server()
    pflex("sds", "maintenance", "enter", server.name(), "--wait")
    server.stop()
    time.sleep(15)
    server.start()
    pflex("sds", "maintenance", "exit", server.name(), "--wait")


def add_and_remove_disk():
    """may: nothing"""
    server, path = some_server(), DIR / f"spare-{random.randrange(1 << 30)}"
    before = server.config.read_text()
    server.config.write_text(before + f'\n[[device]]\npath = "{path}"\nsize_bytes = {2 * GIB}\nformat_if_blank = true\n')
    server.child.send_signal(1)
    found = lambda: [row["id"] for row in ask("device", "list") if row["path"] == str(path) and row["in_service"]]
    wait(60, f"{server.name()} has taken {path}", found)
    device = str(found()[0])
    pflex("device", "drain", device, "--wait")
    server.config.write_text(before)
    pflex("device", "remove", device, "--yes")
    server.child.send_signal(1)


def restart_leader():
    """may: mdm|member|quorum"""
    leader = str(ask("cluster", "status")["leader"])
    mdm = next(mdm for mdm in MDMS if mdm.id() == leader)
    mdm.stop()
    mdm.start()


def kill_mdm():
    """may: mdm|member|quorum|no answer"""
    mdm = random.choice(MDMS)
    mdm.stop(9)
    watched(20, f"mdm {mdm.id()}\\b")
    mdm.start()


def replace_mdm():
    """may: mdm|member|quorum"""
    old = random.choice(MDMS[1:])
    new = Process("mdm", NET.another())
    MDMS.append(new)
    wait(120, "the new MDM votes", lambda: any(
        str(row["id"]) == new.id() and row["role"] in ("leader", "follower") for row in ask("cluster", "status")["members"]))
    pflex("cluster", "remove-node", old.id(), "--yes")
    MDMS.remove(old)
    old.stop()


def restart_client():
    """may: sdc"""
    CLIENTS[0].stop()
    CLIENTS[0].start()


def is_balanced():
    """A rebalance begins only some seconds after a disk came, so an empty list of jobs does not say that it is over."""
    status = ask("status")
    uses_all_disks = (status["writable_bytes"] or 0) >= 0.9 * status["capacity_bytes"]
    return uses_all_disks and not ask("rebuild", "list", "--unfinished")


def fill_and_empty():
    """may: pool|capacity|full|room|written"""
    # A server that was just added has room as copies move there.
    wait(300, "copies have moved", is_balanced)
    room = ask("status")["writable_bytes"]
    size = room * 96 // 100 >> 20
    pflex("volume", "create", "bulk", "--size", f"{size}MiB")
    pflex("volume", "map", "bulk", "sdc1", "--wait")
    wait(20, "the volume is served", lambda: run("qemu-img", "info", "nbd://127.0.0.1:8005/bulk", check=False).returncode == 0)
    run("fio", "--name=fill", "--ioengine=nbd", "--uri=nbd://127.0.0.1:8005/bulk", "--rw=write", "--bs=1m", "--iodepth=4",
        f"--size={size}m", timeout=1200)
    watched(30, "pool|full|room")
    pflex("volume", "unmap", "bulk", "sdc1", "--wait")
    pflex("volume", "delete", "bulk", "--yes")


def rotate_keys():
    """may: nothing"""
    done = pflex("cluster", "rotate-secret", check=False)
    # The one before takes until its last token has expired.
    if done.returncode and "in progress" not in done.stderr:
        raise Wrong(done.stderr)
    done = pflex("cluster", "authority", "rotate", check=False)
    # Four are trusted at a time, and one that signed is needed for two hours.
    if done.returncode and "are trusted" not in done.stderr:
        raise Wrong(done.stderr)


def renumber_hosts():
    """may: .*"""
    STATUS.paused = True
    everybody = [*CLIENTS, *SERVERS, *MDMS]
    for process in everybody:
        process.stop()
    old = NET.renumber([process.host for process in everybody])
    for process in everybody:
        process.config.write_text(process.config.read_text().replace(old, f"10.99.{NET.net}."))
    members = [f"{mdm.id()}={NET.of(mdm.host)}:8001" for mdm in MDMS]
    for mdm in MDMS:
        pflex("cluster", "readdress", "--config", str(mdm.config), *members)
    context = DIR / ".config/pflex/config.toml"
    context.write_text(context.read_text().replace(old, f"10.99.{NET.net}."))
    for process in [*MDMS, *SERVERS, *CLIENTS]:
        process.start()
    wait(60, "the MDMs have a leader", lambda: pflex("status", "--timeout", "5s", check=False).returncode == 0)
    STATUS.paused = False


ERRANDS = [add_server, remove_server, restart_server, kill_server, maintain_server, add_and_remove_disk, restart_leader, kill_mdm,
           replace_mdm, restart_client, fill_and_empty, rotate_keys, renumber_hosts]
# The application's connection ends with the client.
ALONE = {restart_client, renumber_hosts}


def begin():
    """The first start, as `docs/guides/several-hosts.md` has it."""
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", f"{NET.of(1)}/32", "dev", "lo")
    pflex("cluster", "init", "--address", NET.of(1), "--data-dir", str(DIR / "mdm-1"))
    MDMS.append(Process("mdm", 1))
    MDMS.extend(Process("mdm", host) for host in (2, 3))
    SERVERS.extend(Process("sds", host, "--device", str(DIR / f"disk-{host}"), "--device-size", "2GiB") for host in (11, 12, 13))
    CLIENTS.append(Process("sdc", CLIENT))
    wait(60, "three disks", lambda: sum(row["in_service"] for row in ask("device", "list")) == 3)
    pflex("pool", "create", "default", "--domain", "default")
    pflex("volume", "create", "db", "--size", "64MiB")
    pflex("volume", "map", "db", "sdc1", "--wait")


def is_well():
    return pflex("status", "--check", check=False).returncode == 0


def counts_real_stops(reason: str, at: float) -> bool:
    """Earlier errands can add up to `mdm-unstable`. The MDM learns of a stop up to a minute late."""
    found = re.match(r"mdm (\d+): failed or restarted (\d+) times in 10m", reason)
    stops = [stop for mdm in MDMS if found and mdm.id() == found[1] for stop in mdm.stops if 0 < at - stop < 660]
    return bool(found) and len(stops) >= int(found[2])


def do(errand):
    began = time.monotonic()
    may = re.search(r"may: (.*)", errand.__doc__).group(1)
    errand()
    wait(300, f"all is well after {errand.__name__}", is_well)
    # What was being said while that was asked.
    time.sleep(2)
    for at, health, reasons in STATUS.since(began):
        for reason in reasons:
            if counts_real_stops(reason, at):
                continue
            if may == "nothing" or not re.search(may.replace("NAME", ""), reason):
                raise Wrong(f"{errand.__name__}: status says without need ({health}): {reason}")
    say(f"{errand.__name__}: {time.monotonic() - began:.0f} s")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 31))
    parser.add_argument("--only", default="")
    args = parser.parse_args()
    random.seed(args.seed)
    say(f"errands with --seed {args.seed} in {DIR}")
    begin()
    wait(120, "the cluster is well", is_well)
    STATUS.start()
    say("the cluster is there")
    errands = [errand for errand in ERRANDS if not args.only or errand.__name__ in args.only.split(",")]
    done, left = 0, []
    while time.monotonic() - BEGAN < args.minutes * 60:
        if not left:
            left = random.sample(errands, len(errands))
        errand = left.pop()
        if errand in ALONE:
            do(errand)
        else:
            with Application():
                do(errand)
        done += 1
    say(f"{done} errands; status named what was wrong after {max(SAID, default=0):.1f} s at most, and nothing else")


if __name__ == "__main__":
    if "PFLEX_OWN_NETWORK" not in os.environ:
        os.environ["PFLEX_OWN_NETWORK"] = "1"
        os.execvp("setpriv", ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc",
                              sys.executable, *sys.argv])
    BEGAN = time.monotonic()
    (TARGET / "scratch").mkdir(parents=True, exist_ok=True)
    DIR = Path(tempfile.mkdtemp(prefix="errands.", dir=TARGET / "scratch"))
    os.environ["HOME"] = str(DIR)
    os.environ.pop("XDG_CONFIG_HOME", None)
    NET, STATUS, MDMS, SERVERS, CLIENTS, SAID = Network(), Status(), [], [], [], []
    try:
        main()
    except Wrong as wrong:
        say(f"error: {wrong}")
        say(f"logs and data are in {DIR}")
        sys.exit(1)
    shutil.rmtree(DIR)
