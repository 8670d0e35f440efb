"""Starts the cluster, and runs the story in a guest. run.sh starts this; times never decide the result."""

import faulthandler
import gc
import logging
import os
import traceback
from typing import cast

from cluster import Cluster
from lab.guest import RemoteCluster
from lab.nvme import LOGS, guest_parser, serve_guest
from lab.process import HANG_SECONDS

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


def main() -> None:
    arguments = guest_parser(__doc__).parse_args()
    if arguments.control_port:
        # A normal exit would wait forever for the driver's thread that renews its token.
        os._exit(run_story(cast(Cluster, RemoteCluster(arguments.control_port)), arguments.seed))
    serve_guest("openstack", Cluster, arguments, memory=1024, cpus=1)


if __name__ == "__main__":
    main()
