# shellcheck shell=bash disable=SC2154  # pflex and cluster_dir are those of cluster.sh
# Attaches one volume of the script's cluster as a block device, through a private attach service. Source after
# cluster.sh, and call attached_end at exit, before the cluster stops.

attached_volume=''

# attached_start NAME: attaches a volume, which other clients may have too, and sets attached_device and
# attached_driver. Prints the reason and fails if this host or user cannot attach it.
# shellcheck disable=SC2034  # read by the script that sources this file
attached_start() {
  [ "$(id -u)" = 0 ] || { say "skipping the attached device: attaching needs root"; return 1; }
  export PFLEX_ATTACH_ROOT=$cluster_dir/attach
  attached_volume=$1
  attached_device=$("$pflex" volume attach "$1" --shared --client-dir "$cluster_dir/sdc1/data" 2>"$cluster_dir/attach.log") ||
    { say "skipping the attached device: $(cat "$cluster_dir/attach.log")"; attached_end 2>/dev/null; return 1; }
  attached_driver=$("$pflex" volume attachments -o json | jq -r '.[0].driver')
}

# Detaches the volume. The attach service then exits by itself.
attached_end() {
  local output
  [ -z "$attached_volume" ] || output=$("$pflex" volume detach "$attached_volume" --force 2>&1) || say "$output"
  attached_volume=''
}
