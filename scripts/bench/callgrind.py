#!/usr/bin/env python3
"""Counts the instructions of a request with callgrind, for bench-instructions.sh.

usage: callgrind.py run PROFILE COMMAND...
           becomes the command under callgrind, which writes PROFILE.1, PROFILE.2 and so on
       callgrind.py count REQUESTS IDLE-SHARE IDLE-DIRECTORY DIRECTORY
           writes DIRECTORY/counts.json: by function, the profiles there less a share of the idle ones, for one request
       callgrind.py report FUNCTIONS RESULTS [BASELINE]
           prints the total of each RESULTS/*/counts.json, and that many of its functions
"""

import ctypes
import errno
import json
import os
import re
import struct
import sys
from collections import defaultdict
from pathlib import Path

Counts = dict[str, float]

# Callgrind hides the processor's SHA extensions, so it would count a fallback that no server runs.
LEFT_OUT = re.compile(r"sha256_block|sha256::.*compress")
PRCTL_NUMBERS = {"x86_64": 157, "aarch64": 167}
PR_SET_SECCOMP = 22
PR_SET_NO_NEW_PRIVS = 38
PR_GET_AUXV = 0x41555856


def refuse_get_auxv() -> None:
    """rustix asks the kernel for the vDSO, which valgrind has unmapped. If refused, rustix reads valgrind's copy."""
    load = 0x20
    jump_if_equal = 0x15
    finish = 0x06
    steps = [
        (load, 0, 0, 0),
        (jump_if_equal, 0, 3, PRCTL_NUMBERS[os.uname().machine]),
        (load, 0, 0, 16),
        (jump_if_equal, 0, 1, PR_GET_AUXV),
        (finish, 0, 0, 0x0005_0000 | errno.EINVAL),
        (finish, 0, 0, 0x7FFF_0000),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    unused = [ctypes.c_ulong(0)] * 3
    if libc.prctl(PR_SET_NO_NEW_PRIVS, ctypes.c_ulong(1), *unused) or libc.prctl(PR_SET_SECCOMP, 2, program):
        sys.exit(f"error: cannot install a seccomp filter: {os.strerror(ctypes.get_errno())}")


def run(profile: str, command: list[str]) -> None:
    refuse_get_auxv()
    options = ["--tool=callgrind", "--fair-sched=yes", f"--callgrind-out-file={profile}"]
    os.execvp("valgrind", ["valgrind", *options, *command])


def own_costs(directory: Path) -> Counts:
    """The instructions of each function, without those of the functions that it calls."""
    costs: Counts = defaultdict(float)
    for profile in directory.glob("callgrind.*"):
        names: dict[tuple[str, str], str] = {}
        current = {"fn": "", "ob": ""}
        is_call = False
        for line in profile.read_text(errors="replace").splitlines():
            # A name is spelled out once, and later given by its number.
            if named := re.match(r"(c?)(fn|ob)=\((\d+)\) ?(.*)", line):
                of_callee, kind, number, name = named.groups()
                name = names.setdefault((kind, number), name)
                if not of_callee:
                    current[kind] = name
            elif line.startswith("calls="):
                is_call = True
            elif cost := re.fullmatch(r"[-+*\d]\S* (\d+)", line):
                if not is_call and not LEFT_OUT.search(current["fn"]) and not current["ob"].endswith("/fio"):
                    # A quote and a number mark a level of recursion.
                    costs[re.sub(r"'\d+$", "", current["fn"])] += int(cost[1])
                is_call = False
    if not costs:
        sys.exit(f"error: {directory} has no profile")
    return costs


def count(requests: int, idle_share: float, idle_directory: Path, directory: Path) -> None:
    busy = own_costs(directory)
    idle = own_costs(idle_directory)
    counts = {name: (busy[name] - idle_share * idle[name]) / requests for name in sorted({*busy, *idle})}
    (directory / "counts.json").write_text(json.dumps(counts))


def row(label: str, now: float, before: float | None) -> str:
    change = "" if before is None else f" {before:9,.0f} {now - before:+9,.0f}"
    return f"{now:9,.0f}{change}  {label}"


def report(functions: int, results: Path, baseline: Path | None) -> None:
    print(f"{'now':>9}{f' {baseline.name[:9]:>9}    change' if baseline else ''}  instructions for a request")
    for file in sorted(results.glob("*/counts.json"), key=os.path.getmtime):
        now: Counts = json.loads(file.read_text())
        other = baseline / file.relative_to(results) if baseline else None
        before: Counts = json.loads(other.read_text()) if other and other.exists() else {}
        total = sum(now.values())
        ratio = f" ({total / sum(before.values()) - 1:+.1%})" if before else ""
        print(row(file.parent.name + ratio, total, sum(before.values()) if before else None))
        changes = {name: abs(now.get(name, 0) - before.get(name, 0)) for name in {*now, *before}}
        for name in sorted(changes, key=changes.__getitem__, reverse=True)[:functions]:
            print(row(f"    {name[:150]}", now.get(name, 0), before.get(name, 0) if before else None))


def main() -> None:
    match sys.argv[1:]:
        case ["run", profile, *command]:
            run(profile, command)
        case ["count", requests, idle_share, idle_directory, directory]:
            count(int(requests), float(idle_share), Path(idle_directory), Path(directory))
        case ["report", functions, results, *baseline]:
            report(int(functions), Path(results), Path(baseline[0]) if baseline else None)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
