#!/usr/bin/env bash
# Runs ruff on every Python file that python-exempt.txt does not list, and mypy on those that are not tests.
# usage: check-python.sh [TREE]      default: the repository
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/sources.sh"
cd "${1:-$root}"

exempt_list=scripts/lint/python-exempt.txt
requirements=$root/scripts/lint/requirements.txt

lab_steps='^/scripts/labs/(attach|disaster|kubernetes|migration|openstack)/'
is_test() { [[ /$1 =~ /tests/|^/scripts/test/|$lab_steps|/(test_[^/]*|[^/]*_test|conftest)\.py$ ]]; }

# Sets $venv. Its name depends on the pinned versions and on Python's, so that a change of either creates a new one.
install_linters() {
  local key
  "$root/scripts/build/setup.sh" check-python
  key=$({ python3 --version; cat "$requirements"; } | sha256sum)
  venv=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/python-lint-${key:0:12}
  mkdir -p "${venv%/*}"
  exec 9>"$venv.lock"
  flock 9
  if [ ! -e "$venv/complete" ]; then
    say "check: installing ruff and mypy into $venv"
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check --requirement "$requirements" ||
      die "pip could not install ruff and mypy"
    touch "$venv/complete"
  fi
  exec 9>&-
}

declare -A exempt=()
while IFS= read -r file || [ -n "$file" ]; do
  case $file in '' | '#'*) continue ;; esac
  [ -f "$file" ] || die "$exempt_list lists $file, which does not exist: remove the entry"
  exempt[$file]=1
done <"$exempt_list"

found=$(source_files py 'python[0-9.]*')
files=()
while IFS= read -r file; do
  if [ -n "$file" ] && [ -z "${exempt[$file]:-}" ]; then files+=("$file"); fi
done <<<"$found"
if [ ${#files[@]} = 0 ]; then
  say "check: no Python files other than the ${#exempt[@]} exempt ones"
  exit 0
fi

install_linters
status=0
"$venv/bin/ruff" check --quiet --no-cache --config "$root/ruff.toml" -- "${files[@]}" || status=1
# One run per file, because mypy rejects scripts with the same module name in different directories.
for file in "${files[@]}"; do
  is_test "$file" ||
    "$venv/bin/mypy" --config-file "$root/mypy.ini" --cache-dir "$target_dir/mypy" --no-error-summary "$file" ||
    status=1
done
exit "$status"
