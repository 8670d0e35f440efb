#!/bin/sh
# Stands in for Docker or Podman. A container is a file with its `run` command, beside the link to this script.
set -eu
PATH=/usr/bin:/bin
cd "$(dirname "$0")"
if [ "$(cat failing 2>/dev/null)" = "$1" ]; then
  echo "planted failure" >&2
  exit 125
fi
case $1 in
  ps) ls containers ;;
  image) exit 1 ;;
  pull) echo "progress" ;;
  run) [ ! -e "containers/$4" ] && echo "$*" >"containers/$4" && touch volume ;;
  stop) [ -e "containers/$2" ] ;;
  rm) rm "containers/$3" ;;
  volume) [ -z "$(ls containers)" ] && rm -f volume ;;
  *) exit 125 ;;
esac
