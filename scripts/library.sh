# shellcheck shell=bash disable=SC2154  # pflex and cluster_dir are those of cluster.sh
# fio on the client library, against the cluster of a script. Sourced after cluster.sh; needs `make fio-engine`.

# library_volume NAME SIZE [CREATE-ARGUMENTS...]: makes a volume and a client for it, and prints fio's arguments, one a line:
#   mapfile -t target < <(library_volume fast 1GiB); fio --name=job "${target[@]}" ...
# The client runs inside fio, so cpu_us does not count it.
library_volume() {
  local client=fio-$1 engine dir
  engine=$(realpath -m "$(dirname "$pflex")/fio-pflex.so") dir=$(realpath "$cluster_dir")/$client
  [ -e "$engine" ] || die "$engine is missing: run 'make fio-engine'"
  { "$pflex" sdc add "$client" && "$pflex" volume create "$1" --size "$2" "${@:3}" && "$pflex" volume map "$1" "$client"; } \
    >/dev/null || return
  printf 'name = "%s"\nmdm = ["%s"]\ndata_dir = "%s"\n' "$client" "${PFLEX_MDM//,/\", \"}" "$dir" >"$dir.toml"
  printf '%s\n' "--ioengine=$engine" "--config=$dir.toml" "--volume=$1"
}
