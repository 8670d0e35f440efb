#!/usr/bin/env bash
# Builds the image of the test client that stands in for the CSI sidecars. BASE is a Debian image with a working apt.
# usage: build.sh BASE TAG [BUILDAH-OPTION...]
set -euo pipefail
here=$(dirname "$0")
. "$here/../../../lib/lib.sh"
[ $# -ge 2 ] || die "usage: build.sh BASE TAG [BUILDAH-OPTION...]"

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
cp "$here"/{Dockerfile,*.py,*.proto} "$root"/frontends/csi/proto/{controller,identity,types}.proto "$context"
buildah build --isolation chroot --pull-never --layers --build-arg "BASE=$1" --tag "$2" "${@:3}" "$context"
