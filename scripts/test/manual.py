#!/usr/bin/env python3
"""Runs the `console` blocks of pages of the manual, and compares what the commands print with what the page shows.

Each page gets an empty home directory, and a new local cluster unless its first command is `pflex up`.
A command follows "$ ", and continues after a backslash or in a here-document. Variables and files last for the page.
The lines below a command must be printed, in any order. Digits do not count, and "..." stands for any text.
A command must fail exactly if one of its shown lines begins with "error:".
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
STEP_TIMEOUT_S = 180
# A view may take a moment to show the result of an earlier command, so it is repeated until it does.
VIEW = re.compile(r"(pflex (status|health|why|[a-z -]+? (list|show|status))|curl -s \S+/query)\b[^;&]*")
PRELUDE = r"""
exec 2>&1
set -o allexport -o pipefail
[ ! -e "$HOME/.variables" ] || . "$HOME/.variables"
trap 'export -p >"$HOME/.variables"' EXIT
pflex() {
  if [ "$1" != up ]; then command pflex "$@"; return; fi
  [[ $* == *--device-size* ]] || set -- "$@" --device-size 4GiB
  command pflex "$@" --port-offset "$OFFSET"
}
"""


@dataclass(frozen=True)
class Step:
    command: str
    shown: list[str]


def steps_of(page: str) -> Iterator[Step]:
    for block in re.findall(r"^( *)```console\n(.*?)^ *```", page, re.MULTILINE | re.DOTALL):
        indent, text = block
        lines = [line.removeprefix(indent) for line in text.splitlines()]
        while lines:
            assert lines[0].startswith("$ "), f"a console block begins with {lines[0]!r}"
            command = [lines.pop(0).removeprefix("$ ")]
            while command[-1].endswith("\\"):
                command.append(lines.pop(0))
            if document := re.search(r"<<'?(\w+)", "\n".join(command)):
                while command[-1] != document[1]:
                    command.append(lines.pop(0))
            shown = []
            while lines and not lines[0].startswith("$ "):
                shown.append(lines.pop(0))
            yield Step("\n".join(command), shown)


def shape(line: str) -> str:
    return " ".join(re.sub(r"\d", "", line).split())


def missing_lines(shown: list[str], printed: str) -> list[str]:
    shapes = [shape(line) for line in printed.splitlines()] + [""]

    def is_printed(line: str) -> bool:
        pattern = ".*".join(re.escape(shape(part)) for part in line.split("..."))
        return any(re.fullmatch(pattern, printed_shape) for printed_shape in shapes)

    return [line for line in shown if not is_printed(line)]


class Shell:
    def __init__(self, home: Path, pflex: Path, offset: int) -> None:
        self.home = home
        self.offset = offset
        (home / "bin").mkdir(exist_ok=True)
        (home / "bin/pflex").symlink_to(pflex.resolve())
        self.environment = {
            "PATH": f"{home}/bin:{os.environ['PATH']}:/usr/sbin:/sbin",
            "HOME": str(home),
            "OFFSET": str(offset),
            "PFLEX_ATTACH_ROOT": str(home / "attach"),
        }
        # Leads the process group of all commands, so that those in the background can be ended.
        self.leader = subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0)

    def end_background(self) -> None:
        os.killpg(self.leader.pid, signal.SIGKILL)
        self.leader.wait()

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        moved = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(int(port[0]) + self.offset), command)
        return subprocess.run(
            ["bash", "-c", PRELUDE + moved],
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            errors="replace",
            timeout=STEP_TIMEOUT_S,
            process_group=self.leader.pid,
        )

    def check(self, step: Step) -> str | None:
        """Returns how the command's result differs from the page."""
        deadline = time.monotonic() + STEP_TIMEOUT_S / 3
        must_fail = any(line.startswith("error:") for line in step.shown)
        while True:
            result = self.run(step.command)
            if (result.returncode != 0) != must_fail:
                return f"$ {step.command}\nexited with {result.returncode}:\n{result.stdout}"
            missing = missing_lines(step.shown, result.stdout)
            if not missing:
                return None
            if not VIEW.fullmatch(step.command) or time.monotonic() > deadline:
                return f"$ {step.command}\ndid not print {missing[0]!r}, but:\n{result.stdout}"
            time.sleep(0.25)


def follow(steps: list[Step], shell: Shell) -> str | None:
    """Returns the first difference."""
    if not steps[0].command.startswith("pflex up"):
        steps = [Step("pflex up", []), *steps]
    return next(filter(None, map(shell.check, steps)), None)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pages", nargs="*", type=Path, help="default: all guides")
    parser.add_argument("--port-offset", type=int, default=21000, help="added to every port of 127.0.0.1")
    parser.add_argument("--home", type=Path, help="a prepared home directory for one page, whose cluster stays")
    options = parser.parse_args()
    pflex = Path(os.environ.get("PFLEX", ROOT / "target/release/pflex"))
    failures = 0
    commands = 0
    for page in options.pages or sorted((ROOT / "docs/guides").rglob("*.md")):
        steps = list(steps_of(page.read_text()))
        if not steps:
            continue
        with tempfile.TemporaryDirectory() as home:
            shell = Shell(options.home or Path(home), pflex, options.port_offset)
            try:
                difference = follow(steps, shell)
            finally:
                if not options.home:
                    shell.run("pflex down --wipe --yes --timeout 1ms")
                shell.end_background()
        print(f"{page.name}: {difference or f'{len(steps)} commands work as shown'}", flush=True)
        failures += difference is not None
        commands += len(steps)
    if commands == 0:
        sys.exit("error: the pages have no console block")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
