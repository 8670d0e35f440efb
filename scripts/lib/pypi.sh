# shellcheck shell=bash
# Clients from PyPI for tests, each installed once into a directory of its own. Source after lib.sh.

cache=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/python-clients/$(python3 -c 'import sys; print(sys.implementation.cache_tag)')

pip() { python3 -m pip "$1" --quiet --disable-pip-version-check "${@:2}" >&2; }

# package NAME==VERSION [PIP-ARGUMENTS...]: installs it in $cache/NAME==VERSION, the directory for PYTHONPATH.
package() {
  [ ! -d "$cache/$1" ] || return 0
  say "installing $1"
  rm -rf "$cache/$1.new"
  PIP_ROOT_USER_ACTION=ignore pip install --no-compile --no-warn-conflicts --target "$cache/$1.new" "$@" && mv "$cache/$1.new" "$cache/$1"
}
