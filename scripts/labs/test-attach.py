#!/usr/bin/env -S python3 -B
"""The acceptance test of `pflex volume attach`. Needs root. Times are reported, but never decide the result."""

import argparse
import os
import random
import shutil
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import cast

from attach import steps
from attach.administration import lvm, numbers
from attach.client import Client
from attach.container import container
from attach.csi_node import csi
from attach.endurance import Endurance
from attach.queues import queues
from lab import TARGET_DIR
from lab.cluster import Cluster
from lab.guest import RemoteCluster, run_in_guest
from lab.kernel_log import KernelLog
from lab.load import Load
from lab.process import Failure, best_effort, require, run
from lab.runner import begin, ignore_signals, print_row

DRIVERS = ("fuse", "nbd", "ublk")
SCENARIO = {
    "restarts": "KILLS restarts of the SDC, attachd or both, by SIGKILL or SIGTERM.",
    "outage": "All daemons are killed, and the servers stay down for OUTAGE seconds.",
    "upgrade": "Each daemon is restarted into a replaced binary; the servers start as PREVIOUS.",
    "resize": "The volumes and their file systems grow.",
}
SINGLE_STEPS: dict[str, Callable[..., str]] = {
    function.__name__.replace("_", "-"): function
    for function in (
        *(steps.checker, steps.limits, steps.trim, steps.zeroes, steps.read_only, steps.force, steps.unmap),
        *(steps.deadline, steps.throttle, steps.flusher, steps.memory, queues, container, csi, numbers, lvm),
        steps.many,
    )
}
GUEST_ONLY = ("flusher", "memory", "queues", "container", "csi", "numbers", "lvm")


def parse_arguments() -> argparse.Namespace:
    described = SCENARIO | {name: function.__doc__ for name, function in SINGLE_STEPS.items()}
    lines = [f"  {name:10} {text}" for name, text in described.items()]
    lines.insert(0, "steps on mounted ext4 and XFS under a verifying load, followed by fsck:")
    lines.insert(len(SCENARIO) + 1, "other steps:")
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="\n".join(lines), formatter_class=argparse.RawDescriptionHelpFormatter
    )

    def option(name: str, variable: str, kind: type, default: object, text: str) -> None:
        value = os.environ.get(variable) or default
        parser.add_argument(name, type=kind, default=value, metavar=variable, help=f"{text} (default: {value})")

    parser.add_argument("words", nargs="*", metavar="DRIVER|STEP", help="fuse (default), nbd or ublk; steps, or `all`")
    option("--pflex", "PFLEX", Path, TARGET_DIR / "release" / "pflex", "the binary")
    option("--pflex-csi", "PFLEX_CSI", Path, TARGET_DIR / "release" / "pflex-csi", "the binary for the step `csi`")
    option("--previous", "PREVIOUS", Path, None, "the servers' binary before `upgrade`, and attachd's in `queues`")
    option("--kills", "KILLS", int, 20, "the number of restarts")
    option("--outage", "OUTAGE", float, 180, "the outage in seconds")
    option("--count", "COUNT", int, 1000, "the number of volumes in the step `many`")
    option("--seed", "PFLEX_SEED", int, random.randrange(1 << 32), "the seed of the load")
    option("--port-offset", "PORT_OFFSET", int, 22870, "added to the cluster's ports")
    parser.add_argument("--postgres", action=argparse.BooleanOptionalAction, help="default: only without a guest")
    parser.add_argument("--kernel", type=Path, help="run the client in a guest; test-kernel.sh gives this")
    parser.add_argument("--memory", type=int, help="the guest's memory in MiB (default: 384, more for `many`)")
    parser.add_argument("--cpus", type=int, help="the guest's processors (default: 1, or 2 with `queues`)")
    parser.add_argument("--keep", action="store_true", help="keep the logs after a success too")
    parser.add_argument(
        "--script", type=Path, help="run this bash script as a step, with PFLEX, DRIVER, CLIENT_DIR and LOGS set"
    )
    parser.add_argument("--control-port", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_intermixed_args()

    words = set(arguments.words)
    if unknown := words - {*DRIVERS, *described, "all"}:
        parser.error(f"unknown driver or step: {', '.join(sorted(unknown))}")
    drivers = words.intersection(DRIVERS) or {"fuse"}
    if len(drivers) > 1 or min(arguments.kills, arguments.count) < 1:
        parser.error("give at most one driver, and at least 1 for KILLS and COUNT")
    arguments.driver = drivers.pop()
    in_guest = bool(arguments.kernel or arguments.control_port)
    possible = [name for name in described if in_guest or name not in GUEST_ONLY]
    if arguments.driver == "fuse" and "csi" in words:
        parser.error("the step `csi` needs `make test-kernel` with nbd or ublk")
    if arguments.driver == "fuse" and in_guest:
        # The plugin always takes the best driver that the kernel has.
        possible.remove("csi")
    if impossible := words.intersection(described).difference(possible):
        parser.error(f"only `make test-kernel` can run: {', '.join(sorted(impossible))}")
    arguments.steps = [name for name in possible if name in words or "all" in words]
    if not arguments.steps and not arguments.script:
        arguments.steps = [name for name in possible if name != "many"]
    if arguments.postgres is None:
        arguments.postgres = not in_guest
    plugin = arguments.pflex_csi if "csi" in arguments.steps else None
    for file in (arguments.pflex, plugin, arguments.previous, arguments.kernel, arguments.script):
        if file and not file.is_file():
            parser.error(f"{file} does not exist")
    if os.geteuid() != 0:
        parser.error("this test needs root")
    return arguments


class Runner:
    """Runs the steps on the client's host, which is this machine or a guest."""

    def __init__(self, arguments: argparse.Namespace, client: Client) -> None:
        self.arguments = arguments
        self.client = client
        self.in_guest = bool(arguments.control_port)
        self.kernel_log = KernelLog(client.logs / "kernel.log")
        self.rows: list[tuple[str, str, str]] = []

    def run(self) -> bool:
        print(f"driver {self.client.driver}, Linux {os.uname().release}, seed {self.arguments.seed}")
        try:
            if self._step("start", self._start):
                self._run_scenario()
                self._run_single_steps()
        finally:
            ignore_signals()
            self.client.close()
            print(f"\nresults for {self.client.driver} on Linux {os.uname().release}:")
            for row in self.rows:
                print_row(*row)
        return all(result == "PASS" for result, _, _ in self.rows)

    def _start(self) -> str:
        self.client.create()
        return run(self.client.installed, "--version")

    def _run_scenario(self) -> None:
        arguments = self.arguments
        load = Load(0.2 if self.in_guest else 0.02, arguments.seed)
        scenario = Endurance(self.client, self.kernel_log, load, arguments.postgres)
        disruptions: dict[str, Callable[[], str]] = {
            "restarts": partial(scenario.restarts, arguments.kills),
            "outage": partial(scenario.outage, arguments.outage),
            "upgrade": scenario.upgrade,
            "resize": scenario.resize,
        }
        chosen = [(name, function) for name, function in disruptions.items() if name in arguments.steps]
        if not chosen:
            return
        passing = True
        try:
            for name, function in [("mount", scenario.mount), *chosen, ("verify", scenario.verify)]:
                if passing:
                    passing = self._step(name, function)
                else:
                    self.rows.append(("SKIP", name, "an earlier step has failed"))
        finally:
            scenario.abort()

    def _run_single_steps(self) -> None:
        functions = SINGLE_STEPS | {
            "deadline": partial(steps.deadline, kernel_log=self.kernel_log),
            "csi": partial(csi, binary=self.arguments.pflex_csi),
            "queues": partial(queues, previous=self.arguments.previous),
            "many": partial(steps.many, count=self.arguments.count),
        }
        chosen = [(name, function) for name, function in functions.items() if name in self.arguments.steps]
        if self.arguments.script:
            chosen.append(("script", self._run_script))
        for name, function in chosen:
            if self.rows[-1][0] != "PASS" and not best_effort(self._recover):
                self.rows.append(("SKIP", name, "an earlier failure could not be cleaned up"))
                return
            self._step(name, partial(self._leaving_nothing, function))

    def _leaving_nothing(self, function: Callable[[Client], str]) -> str:
        summary = function(self.client)
        self.client.require_nothing_left()
        return summary

    def _run_script(self, client: Client) -> str:
        variables = {"PFLEX": client.installed, "DRIVER": client.driver, "CLIENT_DIR": client.data_dir}
        variables |= {"LOGS": client.logs, "SDC_PID": client.sdc.pid, "ATTACHD_PID": client.attachd.pid}
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        status = subprocess.run(["bash", self.arguments.script], env=environment, check=False).returncode
        require(status == 0, f"the script ended with status {status}")
        client.detach_all()
        return str(self.arguments.script)

    def _recover(self) -> None:
        self.client.servers.start()
        self.client.detach_all()
        self.client.start()
        self.client.require_nothing_left()
        self.client.devices.clear()

    def _step(self, name: str, function: Callable[[], str]) -> bool:
        started = time.monotonic()
        position = self.kernel_log.mark(f"step {name}")
        try:
            result, summary = "PASS", function()
            self.client.check()
            self.client.servers.check()
            if self.in_guest:
                self.kernel_log.require_no_bug(position)
        except SystemExit:
            self.rows.append(("FAIL", name, "interrupted"))
            raise
        except Exception as error:
            if not isinstance(error, Failure):
                traceback.print_exc()
            result, summary = "FAIL", str(error)
            if self.in_guest:
                # Adds the stacks of blocked tasks to the kernel's log.
                Path("/proc/sysrq-trigger").write_text("w")
        self.rows.append((result, f"{name} ({time.monotonic() - started:.0f} s)", summary))
        print_row(*self.rows[-1])
        return result == "PASS"


def run_on_host(arguments: argparse.Namespace, work: Path) -> bool:
    logs = work / "logs"
    logs.mkdir()
    binary = arguments.pflex.resolve()
    mdms, sdss = (1, 2) if arguments.kernel else (3, 3)
    previous = arguments.previous or binary
    servers = Cluster(work, logs, binary, previous=previous, mdms=mdms, sdss=sdss, port_offset=arguments.port_offset)
    try:
        if arguments.kernel:
            run("ip", "link", "set", "lo", "up")
        servers.create()
        if not arguments.kernel:
            return Runner(arguments, Client(work, logs, binary, servers, arguments.driver)).run()
        # The guest does not inherit the variables.
        options = [f"--{name}={getattr(arguments, name)}" for name in ("kills", "outage", "count", "seed")]
        memory = arguments.memory or 384 + (4 * arguments.count if "many" in arguments.steps else 0)
        command = [__file__, *sys.argv[1:], *options, f"--pflex={binary}"]
        command.append(f"--pflex-csi={arguments.pflex_csi.resolve()}")
        if arguments.previous:
            command.append(f"--previous={arguments.previous.resolve()}")
        cpus = arguments.cpus or (2 if "queues" in arguments.steps else 1)
        return run_in_guest(servers, arguments.kernel, memory, cpus, logs, command)
    except Failure as failure:
        print(f"FAIL  {failure}")
        return False
    finally:
        ignore_signals()
        servers.close()


def main() -> int:
    arguments = parse_arguments()
    work = begin("attach")
    os.environ["XDG_CONFIG_HOME"] = str(work / "config")
    if arguments.control_port:
        servers = cast(Cluster, RemoteCluster(arguments.control_port))
        client = Client(work, Path("/run/output"), arguments.pflex, servers, arguments.driver)
        return 0 if Runner(arguments, client).run() else 1
    passed = False
    try:
        passed = run_on_host(arguments, work)
    finally:
        if passed and not arguments.keep:
            shutil.rmtree(work)
        else:
            for large in ("cluster", "servers", "client"):
                shutil.rmtree(work / large, ignore_errors=True)
            print(f"the logs are in {work / 'logs'}")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
