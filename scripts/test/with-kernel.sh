#!/usr/bin/env bash
# Runs a command as root in a virtual machine under another kernel, for drivers that this machine lacks. The guest has no network. It
# sees this machine's files read-only, and an empty disk as target/scratch. Exits with the command's status.
# usage: with-kernel.sh LINUX-IMAGE.deb COMMAND...      a kernel package of Debian for amd64; `apt-get download` gets one
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
[ $# -ge 2 ] || die "usage: with-kernel.sh LINUX-IMAGE.deb COMMAND..."
package=$1; shift
mkdir -p "$target_dir/scratch"
work=$(mktemp -d "$target_dir/kernel.XXXXXX")
trap 'rm -rf "$work"' EXIT

dpkg-deb --extract "$package" "$work/kernel"
[ -e "$work/kernel/lib" ] || ln -s usr/lib "$work/kernel/lib"
version=$(ls "$work/kernel/lib/modules")
depmod --basedir "$work/kernel" "$version"

# The initial RAM disk has only what mounts this machine's files. The guest loads all other modules from there.
mkdir -p "$work/initrd/host"
cp "$(command -v busybox)" "$work/initrd/"
mapfile -t modules < <(modprobe --dirname "$work/kernel" --set-version "$version" --show-depends --all virtio_pci 9pnet_virtio 9p |
  awk '$1 == "insmod" && !seen[$2]++ { print $2 }')
cp "${modules[@]}" "$work/initrd/"
cat >"$work/initrd/init" <<EOF
#!/busybox sh
for module in ${modules[*]##*/}; do /busybox insmod /\$module; done
/busybox mount -t 9p -o ro,cache=loose,msize=512000 host /host && /busybox chroot /host /bin/bash -e ${work@Q}/guest
echo "the guest ended with status \$?"
/busybox poweroff -f
EOF
chmod +x "$work/initrd/init"
(cd "$work/initrd" && find . | busybox cpio -o -H newc >../initrd.cpio 2>/dev/null)

cat >"$work/guest" <<EOF
$(export -p | grep -E '^declare -x (PATH|PFLEX|CARGO_TARGET_DIR)=')
export MODPROBE_OPTIONS=--dirname=${work@Q}/kernel TMPDIR=${target_dir@Q}/scratch
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t tmpfs run /run
ln -s /proc/self/fd /dev/fd
busybox ip link set lo up
modprobe --all virtio_blk ext4
mount /dev/vda "\$TMPDIR"
cd ${PWD@Q}
${*@Q}
EOF
mke2fs -q -t ext4 "$work/disk" 8G >/dev/null

qemu-system-x86_64 -accel tcg -cpu max -smp 2 -m 3G -nodefaults -display none -serial stdio -no-reboot \
  -kernel "$work/kernel/boot/vmlinuz-$version" -initrd "$work/initrd.cpio" -append 'console=ttyS0 loglevel=2 panic=-1' \
  -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
  -drive "file=$work/disk,format=raw,if=virtio" </dev/null | tee "$work/console"
status=$(sed -n 's/.*the guest ended with status \([0-9]*\).*/\1/p' "$work/console")
exit "${status:-1}"
