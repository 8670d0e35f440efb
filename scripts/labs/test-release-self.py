#!/usr/bin/env -S python3 -B
"""Tests `make test-release` on fake labs, and that its table covers the Makefile. `make test` runs this."""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from lab import ROOT
from release.run import Run
from release.table import EXCLUDED, LABS, Lab, given, table_errors

SCRIPT = Path(__file__).resolve()
MAKEFILE = """
test-good:
	@echo good$(ARGS)$(FAKE_INPUT) >>ran; echo 'SKIPPED part: needs more'
test-planted:
	@echo planted >>ran; echo the planted failure; test ! -e broken
test-slow:
	@echo slow >>ran; test ! -e hangs || sh hangs
test-needy:
	@echo needy >>ran; test ! -e edits || echo >>Makefile
"""
# The daemon leaves the lab's session and parent, as those of `pflex up` do.
HANGS = """trap 'touch cleaned; exit 1' INT
(setsid sh -c 'echo $$ >pid.new; mv pid.new pid; exec sleep 600' &)
while :; do sleep 0.1; done
"""
FAKE_LABS = (
    *(Lab(name, (f"test-{name}",)) for name in ("good", "planted", "slow")),
    Lab("needy", ("test-needy",), (given("FAKE_INPUT", "FILE"),), ("FAKE_INPUT",)),
)


class Table(unittest.TestCase):
    makefile = (ROOT / "Makefile").read_text()

    def test_every_test_target_is_run_or_excluded(self) -> None:
        self.assertEqual(table_errors(self.makefile, LABS, EXCLUDED), [])

    def test_a_new_or_removed_target_is_reported(self) -> None:
        for makefile, expected in (
            (self.makefile + "test-new2: build\n", "neither runs nor excludes `make test-new2`"),
            (self.makefile.replace("\nfuzz:", "\nfuzz soak:"), "neither runs nor excludes `make soak`"),
            (self.makefile.replace("\ntest-fio:", "\n#"), "`make test-fio`, which does not exist"),
        ):
            (error,) = table_errors(makefile, LABS, EXCLUDED)
            self.assertIn(expected, error)


class FakeLabs(unittest.TestCase):
    def setUp(self) -> None:
        self.tree = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # Without the caller's variables, which may point git at the real repository.
        self.environment = {"PATH": os.environ["PATH"]}
        (self.tree / "Makefile").write_text(MAKEFILE)
        self.git("init")
        self.git("add", "Makefile")
        self.git("commit", "--message=first")

    def test_a_second_run_repeats_only_what_has_not_passed(self) -> None:
        (self.tree / "broken").touch()
        output = self.finish(self.start(ARGS="shorter"), 1, "good planted slow")
        self.assertRegex(output, r"good +passed +\d+  skipped part\nplanted +failed +\d+  see planted.1.log\n")
        self.assertRegex(output, r"needy +not run +needs FAKE_INPUT=FILE\n")
        self.assertIn("2 passed, 1 failed, 1 not run", output)
        self.assertIn("the planted failure", next(self.tree.glob("results/*/planted.1.log")).read_text())
        (self.tree / "broken").unlink()
        output = self.finish(self.start(FAKE_INPUT="one"), 0, "needy planted")
        self.assertRegex(output, r"planted +passed +\d+  failed before: planted.1.log\n")
        self.assertIn("4 passed, 0 failed, 0 not run", self.finish(self.start(FAKE_INPUT="one"), 0, ""))

    def test_a_pass_counts_only_for_the_same_sources_and_inputs(self) -> None:
        self.finish(self.start(FAKE_INPUT="one"), 0, "good planted slow needy")
        (self.tree / "edits").touch()
        self.assertRegex(self.finish(self.start(FAKE_INPUT="two"), 1, "needy"), "not run +the sources changed")
        self.finish(self.start(), 0, "good planted slow")
        self.git("commit", "--all", "--message=second")
        self.finish(self.start(), 0, "good planted slow")

    def test_an_interrupt_ends_the_processes_and_keeps_the_results(self) -> None:
        (self.tree / "hangs").write_text(HANGS)
        run = self.start(FAKE_INPUT="one")
        while not (self.tree / "pid").exists():
            self.assertIsNone(run.poll())
            time.sleep(0.02)
        self.assertIn("another `make test-release` is running", self.finish(self.start(), 1, "good planted slow"))
        run.send_signal(signal.SIGINT)
        self.assertRegex(self.finish(run, 130, ""), r"slow +not run +interrupted\nneedy +not run +not started\n")
        self.assertTrue((self.tree / "cleaned").exists())
        self.assertFalse(Path("/proc", (self.tree / "pid").read_text().strip()).exists())
        (self.tree / "hangs").unlink()
        self.finish(self.start(FAKE_INPUT="one"), 0, "slow needy")

    def test_the_labs_run_when_nothing_reads_the_output(self) -> None:
        run = self.start()
        assert run.stdout
        run.stdout.close()
        self.assertEqual((run.wait(), (self.tree / "ran").read_text().split()), (0, ["good", "planted", "slow"]))

    def test_a_lab_that_hangs_fails(self) -> None:
        (self.tree / "hangs").write_text("exec sleep 600")
        output, _ = (run := self.start("slow", FAKE_SECONDS="0.5")).communicate()
        self.assertEqual((run.returncode, re.findall(r"(\w+) +failed +\d+  timed out", output)), (1, ["slow"]), output)

    def git(self, *arguments: str) -> None:
        command = ("git", "-c", "user.name=test", "-c", "user.email=test@localhost", *arguments)
        subprocess.run(command, cwd=self.tree, env=self.environment, capture_output=True, check=True)

    def start(self, *labs: str, **variables: str) -> subprocess.Popen[str]:
        command, environment = (sys.executable, "-B", str(SCRIPT), "--fake", *labs), self.environment | variables
        run = subprocess.Popen(
            command, cwd=self.tree, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.addCleanup(run.wait)
        self.addCleanup(run.terminate)
        return run

    def finish(self, run: subprocess.Popen[str], status: int, labs: str) -> str:
        """Checks the exit status, and which labs have started since the last call."""
        output, _ = run.communicate()
        (ran := self.tree / "ran").touch()
        self.assertEqual((run.returncode, ran.read_text().split()), (status, labs.split()), output)
        ran.unlink()
        return output


def run_fake_labs(names: list[str]) -> int:
    run = Run(FAKE_LABS, Path("results").resolve())
    run.execute(names or [lab.name for lab in FAKE_LABS], float(os.environ.get("FAKE_SECONDS", 300)))
    return run.report()


if __name__ == "__main__":
    if sys.argv[1:2] == ["--fake"]:
        sys.exit(run_fake_labs(sys.argv[2:]))
    unittest.main()
