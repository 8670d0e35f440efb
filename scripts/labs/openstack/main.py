"""Starts the cluster, and runs the story in a guest. run.sh starts this; times never decide the result."""

import argparse
import faulthandler
import gc
import logging
import os
import random
import shutil
import sys
import tempfile
import traceback
from pathlib import Path
from typing import cast

from cluster import Cluster
from lab import TARGET_DIR
from lab.guest import RemoteServers, run_in_guest
from lab.nvme import LOGS, PORT_OFFSET
from lab.process import HANG_SECONDS, Failure, require, run

# os-brick never gives up a path, so IO can wait forever.
STORY_SECONDS = 20 * HANG_SECONDS


def run_story(cluster: Cluster, seed: int) -> int:
    faulthandler.dump_traceback_later(STORY_SECONDS, exit=True)
    logging.basicConfig(filename=LOGS / "cinder.log", level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    logging.captureWarnings(True)
    print("importing Cinder", flush=True)
    # Collections during the import would only cost time.
    gc.disable()
    try:
        # Only the guest needs Cinder, and its heartbeats must run during the long import.
        from story import Story

        gc.freeze()
        gc.enable()
        Story(cluster, seed).run()
    except Exception:
        traceback.print_exc()
        return 1
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pflex", type=Path, default=os.environ.get("PFLEX") or TARGET_DIR / "release" / "pflex")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--kernel", type=Path)
    parser.add_argument("--control-port", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.control_port:
        # A normal exit would wait forever for the driver's thread that renews its token.
        os._exit(run_story(cast(Cluster, RemoteServers(arguments.control_port)), arguments.seed))

    run("ip", "link", "set", "lo", "up")
    TARGET_DIR.mkdir(parents=True, exist_ok=True)
    work = Path(tempfile.mkdtemp(prefix="openstack.", dir=TARGET_DIR))
    (work / "logs").mkdir()
    pflex = arguments.pflex.resolve()
    cluster = Cluster(work, pflex, pflex, PORT_OFFSET, mdms=1, sdss=3)
    try:
        cluster.create()
        command = [str(Path(__file__).resolve()), f"--seed={arguments.seed}"]
        require(run_in_guest(cluster, arguments.kernel, 1024, 1, work / "logs", command), "the guest's test failed")
        cluster.check()
    except Failure as failure:
        print(f"{failure}; seed {arguments.seed}, logs in {work / 'logs'}")
        return 1
    finally:
        cluster.close()
    shutil.rmtree(work)
    return 0


if __name__ == "__main__":
    sys.exit(main())
