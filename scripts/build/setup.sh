#!/usr/bin/env bash
# Installs missing Debian packages with apt, as root or through sudo; otherwise lists them and fails.
# Packages are detected by the files they provide, so tools from other sources count and a second run does not call apt.
# usage: setup.sh [SET]      default: all. Every set includes `build`.
#   build             the compiler toolchain
#   check             shellcheck, perlcritic and check-python, for `make check`
#   check-python      Python with venv, for ruff and mypy
#   deb, deploy, fio  for `make deb`, `make test-deploy` and `make fio-engine`
#   erasure           ISA-L, which `make bench-erasure` compares against
#   profdata          llvm-profdata for `PGO=1`, if rustup cannot install it
#   chaos             the tools of the faults that need root, libfaketime, and the S3 server seaweedfs
#   containers        the image builder, Docker and Compose of `make test-containers`
#   kubernetes        the container runtime, the image builder and etcd of `make test-kubernetes`
#   all               for the tests, the demo and the benchmarks; the following sets include it
#   dist, dist-test   the package and image builders of `make dist`; their linters, for `make test-dist`
#   arm64             the package builders and the emulator of `make dist-arm64`
#   peers             the systems that `make bench-mdm` compares against
#   floor             liburing, for `make bench FLOOR=1`
#   instructions      valgrind, for `make bench NAME=instructions`
#   telemetry         the package clients with which `make test-telemetry` fetches its tools
#   postgres          the database of `make acceptance ARGS=postgres`, `make test-attach` and `make test-witnesses`
#   libvirt           the XML validator of `make test-libvirt`
#   proxmox           the libraries of Proxmox's modules, for `make test-proxmox`
#   migration         QEMU, Linux 6.12 and libvirt for `make test-migration`; the last two are not installed
#   kernel            the virtual machine of with-kernel.sh
#   kernel-images     the same, and Debian's Linux 6.1 and 6.12 for `make test-kernel`: downloaded, not installed
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

missing=()
# What a missing package provides, for distributions whose packages have other names.
declare -A provides=([libclang-dev]='libclang and its headers')
tool() { has "$1" || [ -x "/usr/sbin/$1" ] || [ -x "/sbin/$1" ] || { missing+=("$2") && provides[$2]=$1; }; }
libraries() {
  local package
  for package; do
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
  done
}

# bindgen loads libclang at build time and reads the compiler's own headers beside it.
libclang() {
  local lib
  [ -n "${LIBCLANG_PATH:-}" ] && return
  for lib in /usr/lib/llvm-*/lib/libclang.so /usr/lib{,64}/libclang.so*; do
    [ -e "$lib" ] || continue
    # Fedora keeps the library in lib64, and the headers in lib.
    if compgen -G "${lib%/*}/clang/*/include/stddef.h" || compgen -G "${lib%64/*}/clang/*/include/stddef.h"; then
      return
    fi >/dev/null
  done
  missing+=(libclang-dev)
}

tool gcc gcc
tool g++ g++
tool strip binutils
tool flock util-linux
libclang
if [[ ${1:-all} =~ ^(arm64|deb|deploy|dist|fio|proxmox)$ ]]; then tool dpkg-shlibdeps dpkg-dev; fi
if [[ ${1:-all} =~ ^(deb|deploy)$ ]]; then tool python3 python3; fi
if [[ ${1:-all} =~ ^(arm64|dist|dist-test)$ ]]; then tool rpmbuild rpm; fi
if [ "${1:-all}" = arm64 ]; then tool qemu-aarch64-static qemu-user-static; fi
if [ "${1:-all}" = dist ]; then
  tool buildah buildah
  tool mmdebstrap mmdebstrap
  tool newuidmap uidmap
fi
if [ "${1:-all}" = dist-test ]; then
  tool lintian lintian
  tool rpmlint rpmlint
  tool systemd-sysusers systemd-standalone-sysusers
  tool systemd-tmpfiles systemd-standalone-tmpfiles
fi
if [ "${1:-all}" = fio ]; then tool fio fio; fi
if [ "${1:-all}" = erasure ] && [ ! -e /usr/include/isa-l.h ]; then missing+=(libisal-dev); fi
if [[ ${1:-all} =~ ^(check|all)$ ]]; then
  tool shellcheck shellcheck
  tool perlcritic libperl-critic-perl
fi
if [[ ${1:-all} =~ ^(check|check-python|all)$ ]]; then
  python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
fi
if [ "${1:-all}" = deploy ]; then
  tool git git
  tool ip iproute2
  tool curl curl
  tool qemu-nbd qemu-utils
  tool mmdebstrap mmdebstrap
  tool lintian lintian
  python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
fi
if [[ ! ${1:-all} =~ ^(build|check|check-python|containers|deb|deploy|erasure|fio)$ ]]; then
  tool mke2fs e2fsprogs
  tool mkfs.xfs xfsprogs
  tool mount mount
  tool faketime faketime
  tool ip iproute2
  tool nft nftables
fi
if [ "${1:-all}" = chaos ]; then tool nbdfuse libnbd-bin; fi
if [[ ! ${1:-all} =~ ^(build|chaos|check|check-python|containers|deb|deploy|erasure|fio|kubernetes)$ ]]; then
  tool jq jq
  tool curl curl
  tool fio fio
  tool mkfs.btrfs btrfs-progs
  tool openssl openssl
  tool nbdcopy libnbd-bin
  tool nbdkit nbdkit
  tool fincore util-linux-extra
  tool qemu-img qemu-utils
  tool qemu-storage-daemon qemu-system-common # later versions of qemu-utils have it
  tool python3 python3
  python3 -m pip --version >/dev/null 2>&1 || missing+=(python3-pip)
  tool npm npm
  tool chromium chromium
  tool chromedriver chromium-driver
  perl -MJSON -MJSON::XS -MTest::More -e1 2>/dev/null || missing+=(perl libjson-perl libjson-xs-perl)
fi
wants_s3=true
if [[ ${1:-all} =~ ^(build|check|check-python|containers|deb|deploy|erasure|fio|kubernetes)$ || -n ${PFLEX_WEED:-} ]]; then wants_s3=false; fi
if { $wants_s3 || [ "${1:-all}" = all ]; } && ! has micromamba; then
  tool curl curl
  tool unzip unzip
  tool zstd zstd
fi
if [ "${1:-all}" = floor ] && [ ! -e /usr/include/liburing.h ]; then missing+=(liburing-dev); fi
if [ "${1:-all}" = profdata ]; then tool llvm-profdata-19 llvm-19; fi
if [ "${1:-all}" = instructions ]; then tool valgrind valgrind; fi
if [ "${1:-all}" = peers ]; then
  tool etcd etcd-server
  tool etcdctl etcd-client
fi
if [ "${1:-all}" = kubernetes ]; then
  for package in buildah conntrack containerd curl git iptables jq mmdebstrap openssl python3 runc; do
    tool $package $package
  done
  tool etcd etcd-server
  [ -x /usr/lib/cni/bridge ] || missing+=(containernetworking-plugins)
fi
if [ "${1:-all}" = containers ]; then
  for package in buildah curl jq mmdebstrap unzip zstd; do tool $package $package; done
  tool dockerd docker.io
  tool ip iproute2
  tool nbdcopy libnbd-bin
  tool qemu-img qemu-utils
fi
if [ "${1:-all}" = libvirt ]; then tool xmllint libxml2-utils; fi
if [ "${1:-all}" = proxmox ]; then
  libraries lib{anyevent,clone,devel-cycle,file-chdir,filesys-df,linux-inotify2,net-dbus,net-ip,netaddr-ip}-perl \
    lib{posix-strptime,string-shellquote,timedate,uri,www,xml-libxml}-perl
fi
if [ "${1:-all}" = migration ]; then
  libraries lib{apparmor1,curl3-gnutls,json-c5,nl-3-200,numa1,sasl2-2,ssh-4,ssh2-1,tirpc3,xml2} # of libvirt
fi
qemu_from_backports=false
if [[ ${1:-all} =~ ^(kernel|kernel-images|migration)$ ]]; then
  # Bookworm's own emulator conflicts with a qemu-utils from backports.
  if ! has qemu-system-x86_64 && [[ $(dpkg-query --show qemu-utils 2>/dev/null) = *~bpo12* ]]; then
    qemu_from_backports=true
  else
    tool qemu-system-x86_64 qemu-system-x86
  fi
  tool depmod kmod
fi
if [[ ${1:-all} =~ ^kernel(-images)?$ ]]; then
  tool nvme nvme-cli
  tool partprobe parted
  tool vgcreate lvm2
  tool udevadm udev
fi
if [[ ${1:-all} =~ ^(kernel|kernel-images|kubernetes|migration)$ ]]; then
  if ! has busybox || ldd "$(command -v busybox)" &>/dev/null; then missing+=(busybox-static); fi
fi
if [ "${1:-all}" = postgres ] && ! compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null; then missing+=(postgresql); fi

# axe_core: fetches the accessibility rules for tests/console/basics.rs. All other tests run without them.
axe_core() {
  local version=4.14.1 dir=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/axe-core
  if grep -qs "\"version\": \"$version\"" "$dir/node_modules/axe-core/package.json"; then return; fi
  say "setup: fetching axe-core $version into $dir"
  mkdir -p "$dir"
  # Without a network each call of make would otherwise wait for minutes. CI has one, and needs the rules.
  local limits=(--fetch-retries=0 --fetch-timeout=10000)
  [ -z "${CI:-}" ] || limits=()
  npm install --silent --no-audit --no-fund --ignore-scripts "${limits[@]}" \
    --prefix "$dir" "axe-core@$version" >&2 ||
    say "setup: npm could not fetch axe-core, so THE CONSOLE'S ACCESSIBILITY WILL NOT BE TESTED"
}

# nginx_binary: for the test of the manual's proxy. The package is unpacked and not installed, which would start a web server on port 80.
nginx_binary() {
  local dir=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/nginx
  if has nginx || [ -x "$dir/usr/sbin/nginx" ]; then return; fi
  say "setup: unpacking nginx into $dir"
  mkdir -p "$dir"
  # Package lists may be missing or outdated.
  (cd "$dir" &&
    { apt-get download -qq nginx || { "${as_root[@]}" apt-get update -qq && apt-get download -qq nginx; }; } 2>/dev/null &&
    dpkg-deb -x nginx_*.deb . && rm nginx_*.deb) ||
    say "setup: apt-get could not fetch nginx, so THE MANUAL'S PROXY WILL NOT BE TESTED"
}

# conda_program NAME PROGRAM VERSION BUILD SHA256: a self-contained binary from conda-forge, which Debian lacks.
conda_program() {
  local name=$1 program=bin/$2 version=$3 package=$1-$3-$4 sha256=$5
  local dir=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/$name
  if [ -x "$dir/$program" ] && grep -qsx "$version" "$dir/version"; then return; fi
  say "setup: fetching $name $version into $dir"
  rm -rf "$dir"
  if has micromamba; then
    micromamba create -y -q -p "$dir" --override-channels -c conda-forge "$name=$version" >&2 || return
  elif [ "$(uname -m)" = x86_64 ]; then
    mkdir -p "$dir"
    curl -fsSL --connect-timeout 10 -o "$dir/package.zip" \
      "https://conda.anaconda.org/conda-forge/linux-64/$package.conda" || return
    sha256sum --check --quiet <<<"$sha256  $dir/package.zip" >&2 || return
    unzip -p "$dir/package.zip" "pkg-$package.tar.zst" | tar --zstd -x -C "$dir" "$program" || return
    rm "$dir/package.zip"
  else
    return 1
  fi
  echo "$version" >"$dir/version"
}

# nextest: the test runner, in the same version for users and CI. The Makefile and cargo.sh put it first in PATH.
nextest() {
  local version=0.9.132 dir=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/cargo-nextest
  if conda_program cargo-nextest cargo-nextest $version hb17b654_0 \
    a77214b86490ccf69d3f3fe90cdd25fb537d9b55a717b9ba86cc1b7ade0e45a1 || has cargo-nextest; then return; fi
  say "setup: cannot fetch cargo-nextest, so cargo compiles it"
  cargo install --locked --root "$dir" cargo-nextest@$version
  echo $version >"$dir/version"
}

# use_bookworm_sources: sets $bookworm to the options with which apt sees Debian 12 and its backports. The sources and
# their package lists are in a temporary directory, so the machine's own stay as they are.
use_bookworm_sources() {
  local signed='[arch=amd64 signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]'
  [ -z "$apt_dir" ] || return 0
  apt_dir=$(mktemp -d)
  trap 'rm -rf "$apt_dir" 2>/dev/null || "${as_root[@]}" rm -rf "$apt_dir"' EXIT
  chmod 755 "$apt_dir"
  mkdir -p "$apt_dir/lists/partial" "$apt_dir/cache/archives/partial" "$apt_dir/parts"
  printf "deb $signed http://deb.debian.org/%s main\n" 'debian bookworm' 'debian bookworm-backports' \
    'debian-security bookworm-security' >"$apt_dir/sources.list"
  bookworm=(-o "Dir::Etc::SourceList=$apt_dir/sources.list" -o "Dir::Etc::SourceParts=$apt_dir/parts"
    -o "Dir::State::Lists=$apt_dir/lists" -o "Dir::Cache=$apt_dir/cache")
  apt-get "${bookworm[@]}" update -qq >&2 || die "apt-get could not read the package lists of Debian 12"
}

# kernel_image SERIES: downloads the newest kernel of a series. The cloud kernels lack 9p, which with-kernel.sh needs.
kernel_image() {
  local file=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/kernels/linux-$1.deb name
  [ ! -e "$file" ] || return 0
  use_bookworm_sources
  name=$(apt-cache "${bookworm[@]}" pkgnames "linux-image-$1." | grep -E '[0-9]-amd64-unsigned$' |
    sort -V | tail -n 1) || die "Debian 12 has no package of Linux $1: give KERNEL=LINUX-IMAGE.deb"
  say "setup: downloading $name to $file"
  (cd "$apt_dir" && apt-get "${bookworm[@]}" -o APT::Sandbox::User="$(id -un)" download -qq "$name") ||
    die "apt-get could not download $name"
  mkdir -p "${file%/*}"
  mv "$apt_dir/$name"_*.deb "$file.partial"
  mv "$file.partial" "$file"
}

# libvirt_programs: unpacked and not installed, which would start daemons. From the backports, for <reconnect>.
libvirt_programs() {
  local dir=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/libvirt package
  [ ! -d "$dir" ] || return 0
  use_bookworm_sources
  say "setup: unpacking libvirt into $dir"
  (cd "$apt_dir" && apt-get "${bookworm[@]}" -o APT::Sandbox::User="$(id -un)" download -qq -t bookworm-backports \
    libvirt0 libvirt-{common,clients,daemon,daemon-common,daemon-driver-qemu}) || die "apt-get could not download libvirt"
  mkdir -p "$dir.partial"
  for package in "$apt_dir"/libvirt*.deb; do dpkg-deb -x "$package" "$dir.partial"; done
  mv -T "$dir.partial" "$dir"
}

# can_install PACKAGE...: whether $as_root works. On a terminal, sudo may ask for a password.
can_install() {
  has apt-get || return 1
  if "${as_root[@]}" true 2>/dev/null; then return 0; fi
  [ -t 0 ] && has sudo || return 1
  say "setup: sudo needs your password to run: apt-get install $*"
  as_root=(sudo)
  sudo true
}

as_root=() apt_dir=''
if [ "$(id -u)" != 0 ]; then as_root=(sudo -n); fi
if [ ${#missing[@]} -gt 0 ] && ! has apt-get; then
  names=''
  for package in "${missing[@]}"; do names+="${names:+, }${provides[$package]:-$package}"; done
  die "install these with your distribution's package manager: $names"
elif [ ${#missing[@]} -gt 0 ]; then
  can_install "${missing[@]}" ||
    die "these packages are missing and installing them needs root: apt-get install ${missing[*]}"
  say "setup: installing ${missing[*]}"
  install=("${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}")
  # Package lists may be missing or outdated; update them only if the first attempt fails.
  "${install[@]}" >/dev/null 2>&1 || { "${as_root[@]}" apt-get update -qq >&2 && "${install[@]}" >/dev/null; } ||
    die "apt-get install ${missing[*]} failed (its own message is above)"
fi
if $qemu_from_backports; then
  say "setup: installing qemu-system-x86 from bookworm-backports"
  can_install qemu-system-x86 || die "installing needs root: apt-get install -t bookworm-backports qemu-system-x86"
  use_bookworm_sources
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get "${bookworm[@]}" install -y -qq --no-install-recommends \
    -t bookworm-backports qemu-system-x86 >/dev/null || die "apt-get install qemu-system-x86 failed"
fi
if [ "${1:-all}" = kernel-images ]; then
  kernel_image 6.1
  kernel_image 6.12
fi
if [ "${1:-all}" = migration ]; then
  kernel_image 6.12
  libvirt_programs
fi

has cargo || die "cargo is missing: install rustup (https://rustup.rs); it fetches the compiler that rust-toolchain.toml names"
# A distribution's cargo ignores rust-toolchain.toml, and an old one fails on Cargo.toml without naming a version.
[[ $(<"$root/Cargo.toml") =~ rust-version\ =\ \"1\.([0-9]+) ]] && needed=${BASH_REMATCH[1]}
if [[ $(cd "$root" && cargo --version) =~ ^cargo\ 1\.([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -lt "$needed" ]; then
  die "pflex needs Rust 1.$needed, but $(command -v cargo) is 1.${BASH_REMATCH[1]}:" \
    "install rustup (https://rustup.rs), and put ~/.cargo/bin first in PATH"
fi
if [[ ! ${1:-all} =~ ^(build|chaos|check|check-python|containers|deb|deploy|erasure|fio|kubernetes)$ ]]; then
  axe_core
  nginx_binary
fi
if [[ ${1:-all} =~ ^(all|kubernetes)$ ]] && ! conda_program minio-server minio 2025.01.20.14.49.07 hbcca054_1 \
  64ec235861580506d91aea596e7459afe2587322567246a35b247318606db43b; then
  say "setup: cannot fetch MinIO, so THE TEST OF OBJECT LOCK WILL FAIL; install it, and set PFLEX_MINIO to its binary"
fi
if $wants_s3 && ! conda_program seaweedfs weed 4.18 hfc2019e_0 \
  9267bfd6eaa3b3c0fd8278f28cca98b8f63c8593b1ab02b309aad26043445288; then
  say "setup: cannot fetch seaweedfs, so THE BACKUP TESTS WILL FAIL; install it, and set PFLEX_WEED to its \`weed\` binary"
fi
if [ "${1:-all}" = all ]; then nextest; fi
# Debian 12 has only Compose 1, which cannot read compose.yaml.
if [ "${1:-all}" = containers ]; then
  conda_program docker-compose docker-compose 2.40.1 h280c20c_0 \
    91eeb0e91a8f8f1ec5832acb835d3c990a5fbd2babb8de16d31fe6d870c7858f || die "cannot fetch Docker Compose"
fi
