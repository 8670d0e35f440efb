"""Runs the deployment tests, each on fresh hosts. scripts/test/test-deploy.sh starts this inside its namespaces."""
import os, shutil, sys
from pathlib import Path

import attach, chores, containers, guide, package, upgrade
from lab import Lab, run, say

TESTS = {"package": package.test, "attach": attach.test, "guide": guide.test, "chores": chores.test, "upgrade": upgrade.test, "compose": containers.compose, "helm": containers.helm}

base, scratch, cgroup = (Path(path).resolve() for path in sys.argv[1:4])
names = sys.argv[4:]
if unknown := set(names) - set(TESTS):
    sys.exit(f"error: no test {', '.join(unknown)}; there are {', '.join(TESTS)}")
run("ip link set lo up; ip link add lan address 02:00:00:00:00:fe up type bridge; ip address add 10.0.0.254/24 dev lan")
for name in names:
    if name == "helm" and not shutil.which("helm"):
        if os.environ.get("CI"):
            sys.exit("error: no test may be skipped under CI: helm is missing")
        say("SKIPPED helm: THE CHART WAS NOT TESTED; put helm on the PATH, or micromamba, which fetches it")
        continue
    with Lab(base, scratch / name, cgroup / name) as lab:
        TESTS[name](lab)
    say(f"PASS {name}")
