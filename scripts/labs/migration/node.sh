#!/usr/bin/env bash
# Gives a hypervisor its own /dev, /run, /etc, /usr and /var, and keeps its namespaces alive. node.py starts it.
# usage: node.sh NAME PFLEX LIBVIRT LOGS      LIBVIRT is a directory with libvirt's unpacked packages
set -euo pipefail
name=$1 pflex=$2 libvirt=$3 logs=$4
for kind in mnt uts; do
  if [ "$(readlink /proc/$$/ns/$kind)" = "$(readlink /proc/$PPID/ns/$kind)" ]; then
    echo "error: this script would change the machine's mounts; only node.py may start it" >&2
    exit 2
  fi
done
echo "$name" >/proc/sys/kernel/hostname

# Copies of the machine's mounts would keep other programs' loop devices busy.
findmnt --raw --noheadings --output SOURCE,TARGET | while read -r source directory; do
  if [[ $source = /dev/loop* && $logs/ != "${directory%/}"/* ]]; then umount --lazy "$directory" || true; fi
done
# Otherwise libvirt would leave cgroups behind.
if mountpoint -q /sys/fs/cgroup; then umount --recursive --lazy /sys/fs/cgroup; fi
mount -t tmpfs -o mode=755 run /run

# The attach service creates the files of its loop devices. Without /dev/kvm, libvirt does not probe it.
mkdir /run/dev
mount -t tmpfs -o mode=755 dev /run/dev
cp -a /dev/{null,zero,full,random,urandom,tty,fuse,loop-control,fd,stdin,stdout,stderr} /run/dev
mkdir /run/dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=666 devpts /run/dev/pts
ln -s pts/ptmx /run/dev/ptmx
umount --recursive --lazy /dev
mount --move /run/dev /dev

# overlay DIRECTORY LOWER-LAYERS
overlay() {
  mkdir -p "/run/layers$1"/{upper,work}
  mount -t overlay -o "lowerdir=$2,upperdir=/run/layers$1/upper,workdir=/run/layers$1/work" overlay "$1"
}
# The lab's directory may be below one of the overlays, which would hide what the node writes there.
lab=$(dirname "$logs")
mkdir /run/lab
mount --bind "$lab" /run/lab
overlay /etc /etc
overlay /usr "$libvirt/usr:/usr"
overlay /var /var
# The machine may have pflex or libvirt itself.
for directory in /etc/{pflex,libvirt} /var/lib/{pflex,libvirt} /var/{cache,log}/libvirt; do
  mkdir -p "$directory"
  mount -t tmpfs -o mode=755 private "$directory"
done
mount --move /run/lab "$lab"
mkdir /var/log/libvirt/qemu
mount --bind "$logs" /var/log/libvirt/qemu
touch /usr/bin/pflex
mount --bind "$pflex" /usr/bin/pflex

touch /run/ready
exec sleep infinity
