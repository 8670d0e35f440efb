#!/usr/bin/env bash
# Fetches the metrics store that one guide needs, and runs the commands of the guides.
# usage: test-manual.sh [ARGUMENT...]      those of manual.py
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/telemetry-tools.sh"

PATH=$PATH:$tools/bin
has victoria-metrics || debian_packages victoria-metrics
exec "$root/scripts/test/manual.py" "$@"
