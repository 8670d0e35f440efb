#!/usr/bin/env bash
# Reads every shell script of the project for mistakes: bash's own parser always, shellcheck where it is installed.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
cd "$root"
scripts=(scripts/*/*.sh .ci/run deploy/debian/{postinst,prerm,postrm} deploy/systemd/pflex-generator deploy/container/pflex-container)
for script in "${scripts[@]}"; do bash -n "$script"; done
# Most scripts are run by targets outside `make test`, where a missing mode bit would go unnoticed.
for script in scripts/*/*.{sh,py}; do
  if [ "$(head -c 2 "$script")" = '#!' ] && [ ! -x "$script" ]; then die "$script is not executable: chmod +x it"; fi
done
if has shellcheck; then shellcheck --external-sources --source-path=SCRIPTDIR "${scripts[@]}"; fi
