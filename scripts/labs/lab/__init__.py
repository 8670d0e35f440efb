"""What the Python labs share: processes, clusters, hosts, loads and the running of steps.

Python looks for modules beside the program that it runs, so each lab's program is beside this package.
"""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET_DIR = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve()
DEFAULT_BINARY = Path(os.environ.get("PFLEX") or TARGET_DIR / "release" / "pflex")
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pflex"
