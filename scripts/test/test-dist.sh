#!/usr/bin/env bash
# Tests the files of `make dist`: their checksums and linters, the tarball on the oldest glibc as an ordinary user, the
# image, and the packages with the real dpkg and rpm. Needs root. All that it installs goes to overlays in private
# namespaces.
# systemd is not involved: `make test-deploy` runs the services.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/main-job.sh"
. "$root/scripts/lib/toolchain.sh"

[ "$(id -u)" = 0 ] || die "this test needs root"
if [ -z "${IN_NAMESPACES:-}" ]; then
  mkdir -p "$target_dir/scratch"
  scratch=$(realpath "$(mktemp -d "$target_dir/scratch/dist.XXXXXX")")
  trap 'rm -rf "$scratch"' EXIT
  IN_NAMESPACES=$scratch unshare --mount --net --pid --fork --kill-child --mount-proc "$0"
  exit
fi
scratch=$IN_NAMESPACES dist=$(realpath "$target_dir/dist")
ip link set lo up
unset PFLEX_MDM XDG_CONFIG_HOME XDG_DATA_HOME

# main_job_in DIRECTORY USER:GROUP HOME PROGRAM: the main job, with that directory as the root.
main_job_in() {
  local dir
  for dir in dev proc sys; do mount --rbind "/$dir" "$1/$dir"; done
  main_job "$1$3" env HOME="$3" chroot --userspec="$2" "$1" "$4"
}

# A root directory with nothing but the tarball, the toolchain's glibc and its libgcc.
test_tarball() {
  local jail=$scratch/jail from
  from=$(toolchain_dir "$(uname -m)")/$(uname -m)-conda-linux-gnu
  mkdir -p "$jail"/{dev,home,opt,proc,sys,tmp}
  cp -a "$from/sysroot/lib64" "$jail"
  ln -s lib64 "$jail/lib"
  cp -L "$("${from%/*}/bin/${from##*/}-gcc" -print-file-name=libgcc_s.so.1)" "$jail/lib64"
  [ -e "$jail/lib64/libc-$oldest_glibc.so" ] || die "the toolchain's glibc is not $oldest_glibc"
  tar -xzf "$dist"/pflex-*.tar.gz -C "$jail/opt" --strip-components 1
  chown nobody "$jail/home" "$jail/tmp"
  main_job_in "$jail" "$(id -u nobody):$(id -g nobody)" /home /opt/bin/pflex
}

# With the user, the home directory and the entry point that the image names.
test_image() {
  local buildah=(buildah --root "$scratch/storage" --runroot "$scratch/run" --storage-driver vfs) container config files
  container=$("${buildah[@]}" from --quiet "oci-archive:$(echo "$dist"/*.oci.tar)")
  config=$("${buildah[@]}" inspect "$container" | jq .OCIv1.config)
  files=$("${buildah[@]}" mount "$container")
  [ ! -s "$files/etc/resolv.conf" ] || die "the image has the resolver of this host"
  chroot "$files" pflex-csi --version >/dev/null
  main_job_in "$files" "$(jq -r .User <<<"$config")" "$(jq -r '.Env[] | select(startswith("HOME="))[5:]' <<<"$config")" \
    "$(jq -r '.Entrypoint[0]' <<<"$config")"
}

# test_package INSTALL REMOVE PACKAGE NEWER-PACKAGE
test_package() {
  local install=$1 remove=$2 layers dir data
  layers=$(mktemp -d "$scratch/layers.XXXXXX")
  for dir in etc usr var; do
    mkdir "$layers/$dir" "$layers/$dir.work"
    mount -t overlay overlay -o "lowerdir=/$dir,upperdir=$layers/$dir,workdir=$layers/$dir.work" "/$dir"
  done
  # The scripts of the packages must not reach this host's systemd.
  mount -t tmpfs tmpfs /run
  $install "$3"
  [ "$(stat -c %U /var/lib/pflex/sds)" = pflex ] || die "$3 has not made the user and its directories"
  mkdir "$layers/home"
  main_job "$layers/home" env HOME="$layers/home" /usr/bin/pflex
  echo PFLEX_LOG=warn >>/etc/default/pflex
  echo data | tee /var/lib/pflex/sds/device /etc/pflex/sds.toml >/dev/null
  data() { cat /var/lib/pflex/sds/device /etc/pflex/sds.toml; }
  data=$(data)
  $install "$4"
  grep -qx PFLEX_LOG=warn /etc/default/pflex || die "the upgrade has replaced /etc/default/pflex"
  /usr/bin/pflex --version >/dev/null
  [ "$(data)" = "$data" ] || die "the upgrade has changed data"
  $remove pflex
  [ ! -e /usr/bin/pflex ] || die "the removal has left the program"
  [ "$(data)" = "$data" ] || die "the removal has changed data"
  umount --lazy /run /etc /usr /var
}

say "dist: checksums and linters"
(cd "$dist" && sha256sum --check --quiet SHA256SUMS)
lintian --allow-root --fail-on error "$dist"/pflex{,-proxmox}_*.deb
rpmlint --rpmlintrc "$root/deploy/rpmlintrc" "$dist"/*.rpm
say "dist: the tarball on glibc $oldest_glibc"
test_tarball
say "dist: the image"
test_image
"$root/scripts/build/deb.sh" "$scratch" 2
"$root/scripts/build/rpm.sh" "$scratch" 2
say "dist: dpkg"
test_package 'dpkg --install' 'dpkg --purge' "$dist"/pflex_*.deb "$scratch"/pflex_*.deb
say "dist: rpm"
# This host's libraries are not in rpm's database.
test_package "rpm --dbpath $scratch/rpm --nodeps --upgrade" "rpm --dbpath $scratch/rpm --erase" "$dist"/*.rpm "$scratch"/*.rpm
say "dist: all files work"
