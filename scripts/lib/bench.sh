# shellcheck shell=bash
# What every benchmark begins with: lib.sh, cluster.sh, and its options. Source this file.

. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"

# read_options VARIABLES ARGUMENT...: `--a-b VALUE` sets a_b, if that is among VARIABLES. The other arguments go to
# $words. --help prints the comment at the top of the script.
read_options() {
  local variables=$1 variable; shift
  words=()
  while [ $# -gt 0 ]; do
    variable=${1#--}; variable=${variable//-/_}
    if [[ $1 = -h || $1 = --help ]]; then
      sed -n '/^# shellcheck/d; 2,/^set /s/^# \?//p' "$0"; exit
    elif [[ $1 = --?* ]] && among "$variable" "$variables"; then
      [ $# -gt 1 ] || die "$1 needs a value"
      printf -v "$variable" %s "$2"; shift
    else
      words+=("$1")
    fi
    shift
  done
}

# allow_words LIST: fails if $words has any other.
allow_words() { local word; for word in "${words[@]}"; do among "$word" "$1" || die "unknown argument $word (see --help)"; done; }

# new_scratch NAME: sets $scratch to a new directory on the build's disk. /tmp may be a tmpfs, where flushes are free.
# shellcheck disable=SC2034  # read by the scripts that source this file
new_scratch() { mkdir -p "$target_dir/scratch"; scratch=$(mktemp -d "$target_dir/scratch/$1.XXXXXX"); }

# mdm_config K CLUSTER-UUID DIR HOST FIRST-PORT: prints the configuration of the K-th of three MDMs, ten ports apart.
mdm_config() {
  local member port
  printf 'cluster = "%s"\nid = %s\ndir = "%s"\n' "$2" "$1" "$3"
  for member in 1 2 3; do
    port=$(($5 + 10 * (member - 1)))
    printf '[[members]]\nid = %s\napi = "%s"\nraft = "%s"\nstore = "00000000-0000-4000-8000-%012d"\n' \
      "$member" "$4:$port" "$4:$((port + 1))" "$member"
  done
}

# floor_target ENGINE MIB [OPTION...]: writes a file in $scratch for floor.c, and prints fio's arguments, one per line.
floor_target() {
  [ -e "$scratch/floor" ] || dd if=/dev/zero of="$scratch/floor" bs=1M count="$2" oflag=direct conv=fsync status=none
  printf '%s\n' --thread "--ioengine=$1" "--disk=$scratch/floor" "${@:3}"
}

# fio_report FILE JQ-ARGUMENT...: fio may print notes before its JSON.
fio_report() { sed -n '/^{/,$p' "$1" | jq "${@:2}"; }
