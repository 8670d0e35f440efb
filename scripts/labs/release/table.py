"""The slow labs, and what each needs from the host. The labs install their own Debian packages."""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from lab import ROOT


@dataclass(frozen=True)
class Need:
    what: str
    is_met: Callable[[], object]


@dataclass(frozen=True)
class Lab:
    name: str
    # The target and its arguments.
    make: tuple[str, ...]
    needs: tuple[Need, ...] = ()
    # The variables that the lab takes, besides those of the build.
    inputs: tuple[str, ...] = ()


def succeeds(*command: str) -> bool:
    return bool(shutil.which(command[0])) and subprocess.run(command, capture_output=True).returncode == 0


def given(variable: str, kind: str) -> Need:
    """A wrong path meets the need, so that the lab fails on it."""
    return Need(f"{variable}={kind}", lambda: os.environ.get(variable))


ROOT_USER = Need("root", lambda: os.geteuid() == 0)
NAMESPACES = Need("namespaces", lambda: succeeds("unshare", "--net", "--mount", "--pid", "--fork", "true"))
USER_NAMESPACES = Need("user namespaces", lambda: succeeds("unshare", "--map-root-user", "--net", "true"))
FUSE = Need("FUSE", Path("/dev/fuse").exists)
LOOP = Need("loop devices", Path("/dev/loop-control").exists)
TUN = Need("TUN devices", Path("/dev/net/tun").exists)
CGROUP2 = Need("cgroup2", lambda: " cgroup2 " in Path("/proc/mounts").read_text())
# The guests are emulated, so they need no KVM. They run this host's programs.
AMD64 = Need("amd64", lambda: os.uname().machine == "x86_64")
UBLK = Need(
    "ublk_drv or KERNEL=LINUX-IMAGE.deb",
    lambda: os.environ.get("KERNEL") or Path("/dev/ublk-control").exists() or succeeds("modprobe", "-n", "ublk_drv"),
)
KUBERNETES = Need(
    "micromamba or KUBERNETES=DIRECTORY", lambda: os.environ.get("KUBERNETES") or shutil.which("micromamba")
)
MICROMAMBA = Need("micromamba", lambda: shutil.which("micromamba"))
PRIVATE_BINFMT = Need(
    "binfmt_misc in user namespaces (Linux 6.7)",
    lambda: succeeds("unshare", "--map-root-user", "--mount", "mount", "-t", "binfmt_misc", "none", "/mnt"),
)
HOSTS = (ROOT_USER, NAMESPACES)
DEVICES = (*HOSTS, FUSE, LOOP)


def chaos_variants() -> list[Lab]:
    """Together they take hours, so each has a result of its own."""
    lines = (ROOT / "scripts/test/chaos-variants.txt").read_text().splitlines()
    rows = [line.split() for line in lines if not line.startswith("#")]
    return [Lab(f"chaos-{name}", ("chaos", "PGO=1", *variables), DEVICES) for name, *variables in rows]


# Roughly the shortest first. A lab that would skip its faults without root needs root here.
LABS = (
    Lab("lint", ("test-lint",)),
    Lab("libvirt", ("test-libvirt",)),
    Lab("manual", ("test-manual",)),
    Lab("fio", ("test-fio",)),
    Lab("powerflex", ("test-powerflex",)),
    Lab("openapi", ("test-openapi",), (USER_NAMESPACES,)),
    Lab("ublk", ("test-ublk", "PGO="), (ROOT_USER, UBLK), ("KERNEL",)),
    Lab("proxmox", ("test-proxmox",), (*DEVICES, given("PVE", "DIRECTORY")), ("PVE",)),
    Lab("mixed", ("test-mixed",), (given("PREVIOUS", "BINARY"),), ("PREVIOUS",)),
    Lab("erasure", ("test-erasure",), DEVICES),
    Lab("disaster", ("test-disaster",), (*DEVICES, TUN)),
    Lab("witnesses", ("test-witnesses",), DEVICES, ("PREVIOUS",)),
    Lab("attach", ("test-attach",), (ROOT_USER, FUSE, LOOP), ("PREVIOUS",)),
    Lab("partitions", ("partitions",), HOSTS),
    Lab("acceptance", ("acceptance",), DEVICES),
    Lab("chaos", ("chaos",), DEVICES),
    Lab("saturation", ("test-saturation",), DEVICES),
    Lab("offsite", ("test-offsite",)),
    Lab("links", ("test-links",)),
    Lab("telemetry", ("test-telemetry",), DEVICES),
    Lab("deploy", ("test-deploy",), (*DEVICES, CGROUP2), ("PREVIOUS",)),
    Lab("migration", ("test-migration",), (*DEVICES, AMD64)),
    Lab("kernel", ("test-kernel",), (*HOSTS, AMD64), ("PREVIOUS",)),
    Lab("openstack", ("test-openstack",), (*HOSTS, AMD64)),
    Lab("containers", ("test-containers",), HOSTS, ("IMAGE",)),
    Lab("kubernetes", ("test-kubernetes",), (*DEVICES, KUBERNETES), ("KUBERNETES", "SIDECARS")),
    # Without SIDECARS the lab above skips these steps, and still passes.
    Lab(
        "kubernetes-sidecars",
        ("test-kubernetes", "ARGS=group-snapshot refused-expansion sanity"),
        (*DEVICES, KUBERNETES, given("SIDECARS", "DIRECTORY")),
        ("KUBERNETES", "SIDECARS"),
    ),
    Lab("stalls", ("test-stalls",)),
    Lab("racks", ("test-racks",), (*HOSTS, LOOP)),
    Lab("pgo", ("test-fio", "test-witnesses", "PGO=1"), DEVICES, ("PREVIOUS",)),
    *chaos_variants(),
    Lab("dist", ("test-dist",), (*HOSTS, MICROMAMBA)),
    Lab("arm64", ("test-arm64",), (*HOSTS, MICROMAMBA, AMD64, PRIVATE_BINFMT)),
    Lab("install", ("test-install",), (USER_NAMESPACES,)),
    Lab("outage", ("test-outage",), DEVICES),
    Lab("errands", ("errands",), HOSTS),
    Lab("fuzz", ("fuzz",)),
)

# The test targets that are not labs, and why.
EXCLUDED = {
    "chaos-variants": "each of its runs is a lab",
    "test": "CI runs it on every commit",
    "test-unprivileged": "CI runs it on every commit",
    "test-quick": "it is a part of `make test`",
    "test-mutants": "it measures the tests, and its survivors need a reader",
    "test-release": "it is this program",
}


def table_errors(makefile: str, labs: Sequence[Lab], excluded: Collection[str]) -> list[str]:
    """Compares the table with the Makefile's `test` and `test-*`, and with all targets of its section Test."""

    def targets(text: str) -> set[str]:
        return set(" ".join(re.findall(r"^(\w[\w -]*):(?!=)", text, re.MULTILINE)).split())

    section = makefile.partition("##@ Test\n")[2].partition("##@")[0]
    tests = targets(section) | {target for target in targets(makefile) if target.split("-")[0] == "test"}
    known = {lab.make[0] for lab in labs}.union(excluded)
    table = "scripts/labs/release/table.py"
    errors = [f"{table} neither runs nor excludes `make {target}`" for target in sorted(tests - known)]
    return errors + [f"{table} names `make {target}`, which does not exist" for target in sorted(known - tests)]
