#!/usr/bin/env bash
# Runs a command as root in a virtual machine under another kernel, for drivers that this machine lacks. The guest sees
# this machine's files read-only, and an empty disk as target/scratch. Exits with the command's status.
# usage: with-kernel.sh [OPTION...] LINUX-IMAGE.deb COMMAND...      a Debian kernel for amd64, from `apt-get download`
#   --cpus N, --memory MIB   default: 2 and 3072
#   --output DIR             the guest can write to DIR, as /run/output
#   --forward PORT,...       these ports of the guest's 127.0.0.1 lead to the same ports here. Needs a network namespace
#                            that has only a loopback (`unshare --net`). Without this option the guest has no network.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
cpus=2 memory=3072 output='' forward=''
while [ $# -ge 2 ]; do
  case $1 in
    --cpus) cpus=$2 ;;
    --memory) memory=$2 ;;
    --output) output=$2 ;;
    --forward) forward=$2 ;;
    *) break ;;
  esac
  shift 2
done
[[ $# -ge 2 && $1 != -* ]] || die "usage: with-kernel.sh [OPTION...] LINUX-IMAGE.deb COMMAND..."
package=$1; shift
[ -f "$package" ] || die "the kernel package $package does not exist"
if [ -n "$forward" ] && [ -n "$(ip -oneline link show up | awk '$2 != "lo:"')" ]; then
  die "--forward would let the guest reach other hosts: run it under 'unshare --net'"
fi
mkdir -p "$target_dir/scratch"
work=$(mktemp -d "$target_dir/kernel.XXXXXX")
trap 'rm -rf "$work"' EXIT

# Unpacking takes longer than booting, so the result is kept.
kernel=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/kernels/$(sha256sum <"$package" | cut -c 1-12)
mkdir -p "$kernel"
exec 9>"$kernel.lock"
flock 9
if [ ! -e "$kernel/complete" ]; then
  dpkg-deb --extract "$package" "$kernel"
  [ -e "$kernel/lib" ] || ln -s usr/lib "$kernel/lib"
  depmod --basedir "$kernel" "$(ls "$kernel/lib/modules")"
  touch "$kernel/complete"
fi
exec 9>&-
version=$(ls "$kernel/lib/modules")

# The initial RAM disk has only what mounts this machine's files. The guest loads all other modules from there.
mkdir -p "$work/initrd/host" "$work/initrd/sbin"
cp "$(command -v busybox)" "$work/initrd/"
mapfile -t modules < <(
  modprobe --dirname "$kernel" --set-version "$version" --show-depends --all virtio_pci 9pnet_virtio 9p |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }'
)
cp "${modules[@]}" "$work/initrd/"
cat >"$work/initrd/init" <<EOF
#!/busybox sh
for module in ${modules[*]##*/}; do /busybox insmod /\$module; done
/busybox mount -t 9p -o ro,cache=loose,msize=512000 host /host && /busybox chroot /host /bin/bash -e ${work@Q}/guest
echo "the guest ended with status \$?"
/busybox poweroff -f
EOF
# The kernel calls this to load a module on demand.
cat >"$work/initrd/sbin/modprobe" <<EOF
#!/busybox sh
exec /busybox chroot /host $(command -v modprobe) --dirname=${kernel@Q} "\$@"
EOF
chmod +x "$work/initrd/init" "$work/initrd/sbin/modprobe"
(cd "$work/initrd" && find . | busybox cpio -o -H newc >../initrd.cpio 2>/dev/null)

devices=() setup=''
if [ -n "$output" ]; then
  devices+=(-virtfs "local,path=$output,mount_tag=output,security_model=none")
  setup+=$'mkdir /run/output; mount -t 9p output /run/output\n'
fi
if [ -n "$forward" ]; then
  # QEMU presents this side's loopback to the guest as 10.0.2.2.
  devices+=(-netdev 'user,id=net,ipv6=off' -device 'virtio-net-pci,netdev=net,romfile=')
  setup+="modprobe virtio_net
busybox ip address add 10.0.2.15/24 dev eth0; busybox ip link set eth0 up
echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet
nft 'table ip forward_ports {
  chain out { type nat hook output priority -100; ip daddr 127.0.0.1 tcp dport { $forward } dnat to 10.0.2.2; }
  chain source { type nat hook postrouting priority 100; ip daddr 10.0.2.2 snat to 10.0.2.15; }
}'"
fi

cat >"$work/guest" <<EOF
$(export -p | grep -E '^declare -x (PATH|PYTHONPATH|PFLEX|CARGO_TARGET_DIR)=')
export MODPROBE_OPTIONS=--dirname=${kernel@Q} TMPDIR=${target_dir@Q}/scratch
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t tmpfs run /run
ln -s /proc/self/fd /dev/fd
mkdir /dev/shm; mount -t tmpfs shm /dev/shm
busybox ip link set lo up
modprobe --all virtio_blk ext4
mount /dev/vda "\$TMPDIR"
$setup
cd ${PWD@Q}
${*@Q}
EOF
mke2fs -q -t ext4 "$work/disk" 8G >/dev/null

qemu-system-x86_64 -accel tcg -cpu max -smp "$cpus" -m "$memory" -nodefaults -display none -serial stdio -no-reboot \
  -kernel "$kernel/boot/vmlinuz-$version" -initrd "$work/initrd.cpio" \
  -append 'console=ttyS0 loglevel=2 panic=-1 mitigations=off' \
  -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap "${devices[@]}" \
  -drive "file=$work/disk,format=raw,if=virtio,cache=unsafe" </dev/null | tee "$work/console"
status=$(sed -n 's/.*the guest ended with status \([0-9]*\).*/\1/p' "$work/console")
exit "${status:-1}"
