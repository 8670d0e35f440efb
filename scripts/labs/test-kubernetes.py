#!/usr/bin/env -S python3 -B
"""Tests the Helm chart and the CSI driver on two real Kubernetes nodes in namespaces. Needs root.

Times are reported, but never decide the result. After each step its claims are deleted, and no volume, snapshot, mount
or device may be left.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from kubernetes import disasters, faults, installs, measures, volumes
from kubernetes.kube import Kube
from kubernetes.lab import HERE, Lab, until
from kubernetes.release import SIDECARS, Release
from lab import CACHE, TARGET_DIR, loops
from lab.process import Failure, require, run

STEPS: dict[str, Callable[[Release], str]] = {
    function.__name__.replace("_", "-"): function
    for function in (
        *(installs.install, installs.join, volumes.checker, faults.scenario, volumes.ext4, volumes.clone),
        *(volumes.block, volumes.read_only, volumes.single_pod, volumes.group_snapshot, volumes.limits),
        *(volumes.encryption, volumes.bad_claims, volumes.refused_expansion, measures.one, measures.many),
        *(faults.node_loss, faults.node_cut, faults.reboot, installs.upgrade, installs.eviction),
        *(installs.old_chart, installs.external, installs.platforms),
        *(disasters.drain, disasters.lost_mdms, disasters.restore, installs.sanity),
    )
}
NEED_REAL_SIDECARS = ("group-snapshot", "refused-expansion", "sanity")
COMMANDS = {
    "up": "Starts a new lab, runs `install`, `join` and the given steps, and leaves it up. Later runs use it.",
    "down": "Removes the lab.",
    "reload": "Rebuilds the image, upgrades the chart, and restarts the release's pods.",
    "shell": "Runs the remaining arguments as a command, or a shell, on node1, with kubectl and helm.",
}
CONDA_PACKAGES = (
    *(f"kubernetes-{part}=1.34.3" for part in ("server", "node", "client")),
    *("kubernetes-helm", "coredns"),
)


def parse_arguments() -> argparse.Namespace:
    lines = ["steps (default: all):", *(f"  {name:15} {step.__doc__}" for name, step in STEPS.items())]
    lines += ["commands:", *(f"  {name:15} {text}" for name, text in COMMANDS.items())]
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="\n".join(lines), formatter_class=argparse.RawDescriptionHelpFormatter
    )

    def option(variable: str, default: Path | None, text: str) -> None:
        name, value = "--" + variable.lower().replace("_", "-"), os.environ.get(variable) or default
        parser.add_argument(name, type=lambda path: Path(path).resolve(), default=value, metavar=variable, help=text)

    option("PFLEX", TARGET_DIR / "release" / "pflex", "the binary")
    option("PFLEX_CSI", TARGET_DIR / "release" / "pflex-csi", "the driver's binary")
    option("KUBERNETES", None, "a directory with Kubernetes 1.34, helm and coredns (default: from conda-forge)")
    programs = ", ".join([*SIDECARS.values(), "snapshot-controller", "csi-sanity"])
    option("SIDECARS", None, f"a directory with static {programs}, and crds/*.yaml (default: a stand-in)")
    option("LAB", TARGET_DIR / "kubernetes", "the directory of the nodes' disks, the images and the logs")
    parser.add_argument("words", nargs=argparse.REMAINDER, metavar="[COMMAND] STEP...")
    arguments = parser.parse_args()
    arguments.command = arguments.words.pop(0) if arguments.words and arguments.words[0] in COMMANDS else None
    if arguments.command != "shell" and (unknown := set(arguments.words) - set(STEPS)):
        parser.error(f"unknown step: {', '.join(sorted(unknown))}")
    if os.geteuid() != 0:
        parser.error("this test needs root")
    os.environ |= {"PFLEX": str(arguments.pflex), "PFLEX_CSI": str(arguments.pflex_csi)}
    os.environ["SIDECARS"] = str(arguments.sidecars or "")
    return arguments


def kubernetes_programs(directory: Path | None) -> Path:
    if not directory:
        prefix = CACHE / "kubernetes" / "programs"
        directory = prefix / "bin"
        if not (directory / "kubelet").exists():
            require(shutil.which("micromamba"), "install micromamba, or set KUBERNETES to a directory of programs")
            print(f"kubernetes: fetching Kubernetes from conda-forge into {prefix}")
            options = ("--quiet", "--yes", "--prefix", prefix, "--override-channels", "--channel", "conda-forge")
            run("micromamba", "create", *options, *CONDA_PACKAGES, timeout=1800)
    servers = [f"kube-{name}" for name in ("apiserver", "controller-manager", "scheduler", "proxy")]
    missing = [name for name in (*servers, "kubelet", "kubectl", "helm", "coredns") if not (directory / name).exists()]
    require(not missing, f"{directory} lacks {', '.join(missing)}")
    return directory


def build_images(lab: Lab, arguments: argparse.Namespace) -> None:
    sidecars = [arguments.sidecars / program for program in SIDECARS.values()] if arguments.sidecars else []
    command = [HERE / "images.sh", lab.images, arguments.pflex, arguments.pflex_csi, *sidecars]
    require(subprocess.run(command).returncode == 0, "the images could not be built")


def start(kube: Kube, arguments: argparse.Namespace) -> None:
    programs = kubernetes_programs(arguments.kubernetes)
    build_images(kube.lab, arguments)
    kube.lab.up(programs, arguments.sidecars)
    kube.wait_until_serving()
    kube.wait_ready("Node", "node1")
    if not arguments.sidecars:
        run("kubectl", "apply", "--filename", HERE / "sidecars" / "snapshots.yaml")
    definitions = ("customresourcedefinitions", "--all", "--for=condition=Established", "--timeout=3m")
    run("kubectl", "wait", *definitions)


def reload(release: Release) -> None:
    for node in release.lab.nodes:
        if node.is_running():
            node.run("ctr", "--namespace", "k8s.io", "images", "import", release.lab.images / "pflex.tar")
    release.helm("upgrade", {}, "--reset-then-reuse-values")
    run("kubectl", "delete", "pods", "--selector", f"app.kubernetes.io/instance={release.name}")
    release.wait_until_healthy()


def run_step(release: Release, name: str) -> bool:
    result, note, started = "PASS", "", time.monotonic()
    try:
        if name in NEED_REAL_SIDECARS and not release.has_real_sidecars:
            result, note = "SKIP", "needs SIDECARS"
        else:
            release.delete_workloads()
            note = STEPS[name](release)
            devices = release.attached_devices()
            release.delete_workloads()
            release.wait_until_nothing_is_left()
            until("the loop devices to go", lambda: not loops.remaining(devices))
    except Exception as error:
        result, note = "FAIL", str(error) if isinstance(error, Failure) else traceback.format_exc()
        release.kube.save_state(directory := release.lab.logs / name)
        note += f"\n  events and logs are in {directory}"
    print(f"{result} {name:15} {time.monotonic() - started:4.0f} s  {note}", flush=True)
    return result != "FAIL"


def test(lab: Lab, arguments: argparse.Namespace) -> bool:
    """Stops at the first failure, which leaves the cluster in an unknown state."""
    kube, steps = Kube(lab), arguments.words or ([] if arguments.command else list(STEPS))
    if arguments.command == "up" or not lab.is_up():
        start(kube, arguments)
        steps = list(dict.fromkeys(["install", "join", *steps]))
    else:
        if arguments.command == "reload":
            build_images(lab, arguments)
        lab.enter()
        if arguments.command == "reload":
            reload(Release(kube))
        steps = [name for name in steps if name != "install"]
    return all(run_step(Release(kube), name) for name in steps)


def main() -> int:
    arguments = parse_arguments()
    lab = Lab(arguments.lab)
    if arguments.command in ("shell", "reload"):
        require(lab.is_up(), "the lab is not up")
    if arguments.command == "shell":
        os.execvp("nsenter", [*lab.node1.enter(), *(arguments.words or ["bash"])])
    stays_up = arguments.command != "down" and (arguments.command == "up" or lab.is_up())
    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    for number in signals:
        signal.signal(number, signal.default_int_handler)
    try:
        return 0 if arguments.command == "down" or test(lab, arguments) else 1
    finally:
        for number in signals:
            signal.signal(number, signal.SIG_IGN)
        if stays_up:
            print("the lab is still up; the command `down` removes it")
        else:
            lab.down()


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        traceback.print_exc()
        sys.exit(130)
