#!/usr/bin/env bash
# Tests the files of `make dist`: their checksums and linters, the tarball on the oldest glibc as an ordinary user, and
# the packages with the real dpkg and rpm. Needs root. All that it installs goes to overlays in private namespaces.
# systemd is not involved: `make test-deploy` runs the services.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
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

# main_job HOME COMMAND...: a quorum, a volume, and a killed leader. COMMAND runs pflex with that home directory.
main_job() {
  local home=$1 pflex=("${@:2}") uri=nbd://127.0.0.1:8005/db began leader
  began=$(now_ms)
  "${pflex[@]}" up --device-size 1GiB
  "${pflex[@]}" volume create db --size 64MiB
  "${pflex[@]}" volume map db sdc1 --wait
  qemu-io -f raw -c 'write -P 7 0 4M' $uri
  leader=$("${pflex[@]}" cluster status -o json | jq .leader)
  kill -KILL "$(cat "$home/.local/share/pflex/local/mdm$leader/pid")"
  "${pflex[@]}" volume create logs --size 64MiB
  [ "$("${pflex[@]}" cluster status -o json | jq .leader)" != "$leader" ] || die "the killed MDM is still the leader"
  qemu-io -f raw -c 'read -P 7 0 4M' $uri
  say "dist: a quorum, a volume and a new leader took $(($(now_ms) - began)) ms"
  "${pflex[@]}" down --wipe --yes
} >/dev/null

# A root directory with nothing but the tarball, the toolchain's glibc and its libgcc.
test_tarball() {
  local jail=$scratch/jail from dir
  from=$(toolchain_dir "$(uname -m)")/$(uname -m)-conda-linux-gnu
  mkdir -p "$jail"/{dev,home,opt,proc,sys,tmp}
  cp -a "$from/sysroot/lib64" "$jail"
  ln -s lib64 "$jail/lib"
  cp -L "$("${from%/*}/bin/${from##*/}-gcc" -print-file-name=libgcc_s.so.1)" "$jail/lib64"
  [ -e "$jail/lib64/libc-$oldest_glibc.so" ] || die "the toolchain's glibc is not $oldest_glibc"
  tar -xzf "$dist"/pflex-*.tar.gz -C "$jail/opt" --strip-components 1
  for dir in dev proc sys; do mount --rbind "/$dir" "$jail/$dir"; done
  chown nobody "$jail/home" "$jail/tmp"
  main_job "$jail/home" env HOME=/home chroot --userspec="$(id -u nobody):$(id -g nobody)" "$jail" /opt/bin/pflex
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
"$root/scripts/build/deb.sh" "$scratch" 2
"$root/scripts/build/rpm.sh" "$scratch" 2
say "dist: dpkg"
test_package 'dpkg --install' 'dpkg --purge' "$dist"/pflex_*.deb "$scratch"/pflex_*.deb
say "dist: rpm"
# This host's libraries are not in rpm's database.
test_package "rpm --dbpath $scratch/rpm --nodeps --upgrade" "rpm --dbpath $scratch/rpm --erase" "$dist"/*.rpm "$scratch"/*.rpm
say "dist: all files work"
