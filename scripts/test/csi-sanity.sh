#!/usr/bin/env bash
# Runs csi-sanity, the conformance suite of the Kubernetes CSI project, against both plugins and a temporary cluster.
# Needs root. SIDECARS names a directory with the binary `csi-sanity`; PFLEX and PFLEX_CSI name the binaries to test.
# usage: csi-sanity.sh [ext4|xfs|block]...      default: all three
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"

pflex_csi=${PFLEX_CSI:-$target_dir/release/pflex-csi}
sanity=${SIDECARS:-}/csi-sanity
# The only spec that may be skipped: it would attach as many volumes as a node can have.
allowed_skip='testnodevolumeattachlimit not enabled'
work='' attachd='' controller='' node=''

[ $# -gt 0 ] || set -- ext4 xfs block
for kind; do [[ $kind =~ ^(ext4|xfs|block)$ ]] || die "unknown volume type '$kind': use ext4, xfs or block"; done
[ "$(id -u)" = 0 ] || die "attaching and mounting volumes needs root"
[ -x "$sanity" ] || die "set SIDECARS to a directory that has the binary csi-sanity"
[ -x "$pflex_csi" ] || die "$pflex_csi is missing: run 'make csi'"
for tool in jq findmnt mkfs.ext4 mkfs.xfs; do has "$tool" || die "$tool is missing"; done

stop() { [ -z "$1" ] || { kill "$1" 2>/dev/null || true; wait "$1" || true; }; }

# Prints the mounts and attachments that are left.
mounts() { findmnt -ln -o TARGET | grep -F "$work/csi/" | tac || true; }
attachments() { "$pflex" volume attachments -o json | jq -r '.[].volume'; }

clean_up() {
  local status=$1 name
  set +e
  trap : INT TERM
  stop "$node"
  stop "$controller"
  # Detach first: Ctrl-C also stops the attach service, and unmounting would wait for its paused IO.
  [ -z "$attachd" ] || for name in $(attachments); do "$pflex" volume detach "$name" --force >/dev/null; done
  mounts | while read -r name; do umount "$name" || umount --lazy "$name"; done
  stop "$attachd"
  [ -z "$work" ] || rm -rf --one-file-system "$work"
  cluster_end "$status"
}

# run_suite KIND: runs all specs with a new node plugin, prints the counts, and fails unless all passed.
run_suite() {
  local kind=$1 access=mount file_system=$1 report=$cluster_dir/$1.json log=$cluster_dir/node-$1.log status=0
  if [ "$kind" = block ]; then access=block file_system=ext4; fi
  # csi-sanity never names a file system, so the plugin's default decides.
  PFLEX_LOG=info "$pflex_csi" node --socket "$work/node.sock" --client-name sdc1 --state-dir "$work/state" \
    --client-dir "$cluster_dir/sdc1/data" --default-fs-type "$file_system" >"$log" 2>&1 &
  node=$!
  wait_for 60 "the node plugin" test -S "$work/node.sock" || die "$(tail -n 5 "$log")"

  "$sanity" -csi.endpoint "$work/node.sock" -csi.controllerendpoint "$work/controller.sock" \
    -csi.mountdir "$work/csi/mount" -csi.stagingdir "$work/csi/staging" -csi.testvolumeaccesstype "$access" \
    -csi.testvolumesize $((512 << 20)) -csi.testvolumeexpandsize $((1 << 30)) \
    -csi.testvolumeparameters "$work/parameters.yaml" -csi.testvolumemutableparameters "$work/mutable.yaml" \
    -ginkgo.no-color -ginkgo.timeout 20m -ginkgo.json-report "$report" >"$cluster_dir/$kind.log" 2>&1 || status=1
  stop "$node"
  node=''

  [ -s "$report" ] || die "csi-sanity wrote no report: $(tail -n 5 "$cluster_dir/$kind.log")"
  jq -r --arg kind "$kind" --arg allowed "$allowed_skip" '
    [.[].SpecReports[] | select(.LeafNodeType == "It")] as $specs
    | [$specs[] | select(.State != "passed")] as $others
    | "\($kind): " + ($specs | group_by(.State) | map("\(length) \(.[0].State)") | join(", ")),
      ($others[] | "  \(.State): \(.ContainerHierarchyTexts + [.LeafNodeText] | join(" / "))",
        "    " + (.Failure.Message // "disabled in csi-sanity itself" | gsub("\\s+"; " ") | .[:300])),
      if $specs == $others then "error: no spec passed\n" | halt_error(1)
      elif any($others[]; .State == "skipped" and .Failure.Message != $allowed)
      then "error: a spec was skipped unexpectedly\n" | halt_error(1)
      else empty end' "$report" || status=1
  [ -z "$(mounts)$(attachments)" ] || die "$kind: mounts or attachments are left: $(mounts) $(attachments)"
  [ "$kind" = block ] || grep -q "volume formatted.*$kind" "$log" || die "no volume was formatted with $kind"
  return "$status"
}

cluster_start csi-sanity 22800 --mdm 1 --sds 2
trap 'clean_up $?' EXIT
# Not in the cluster's directory: the path of a unix socket has at most 107 bytes.
work=$(mktemp -d)
mkdir "$work/csi" "$work/state"
echo 'bandwidthLimit: 500MiB' >"$work/parameters.yaml"
echo 'iopsLimit: "20000"' >"$work/mutable.yaml"

export PFLEX_ATTACH_ROOT=$work/attach PFLEX_MDM=${PFLEX_MDM%%,*}
"$pflex" attachd >"$cluster_dir/attachd.log" 2>&1 &
attachd=$!
"$pflex_csi" controller --socket "$work/controller.sock" >"$cluster_dir/controller.log" 2>&1 &
controller=$!
wait_for 60 "the attach service" test -S "$work/attach/run/service.sock" ||
  die "$(tail -n 5 "$cluster_dir/attachd.log")"
wait_for 60 "the controller" test -S "$work/controller.sock" || die "$(tail -n 5 "$cluster_dir/controller.log")"

failed=()
for kind; do run_suite "$kind" || failed+=("$kind"); done
[ ${#failed[@]} = 0 ] || die "csi-sanity failed for: ${failed[*]}"
