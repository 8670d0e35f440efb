# shellcheck shell=bash disable=SC2154  # pflex and cluster_dir are those of cluster.sh
# Runs fio through the client library against the script's cluster. Source after cluster.sh; needs `make fio-engine`.

# library_volume NAME SIZE [CREATE-ARGUMENTS...]: creates a volume and a client, and prints fio's arguments, one per line:
#   mapfile -t target < <(library_volume fast 1GiB); fio --name=job "${target[@]}" ...
# The client runs inside fio, so cpu_us does not count it.
library_volume() {
  local engine config
  engine=$(realpath -m "$(dirname "$pflex")/fio-pflex.so")
  [ -e "$engine" ] || die "$engine is missing: run 'make fio-engine'"
  config=$(library_client "fio-$1" "$@") || return
  printf '%s\n' "--ioengine=$engine" "--config=$config" "--volume=$1"
}

# library_client CLIENT VOLUME SIZE [CREATE-ARGUMENTS...]: creates and maps both; prints the client's config path.
library_client() {
  local dir; dir=$(realpath "$cluster_dir")/$1
  { "$pflex" sdc add "$1" && "$pflex" volume create "$2" --size "$3" "${@:4}" && "$pflex" volume map "$2" "$1"; } >/dev/null || return
  printf 'name = "%s"\nmdm = ["%s"]\ndata_dir = "%s"\n' "$1" "${PFLEX_MDM//,/\", \"}" "$dir" >"$dir.toml"
  echo "$dir.toml"
}
