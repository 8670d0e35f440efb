"""Throw-away hosts on one bridge. Each has its own root file system (an overlay), network, processes and systemd."""
import itertools, json, os, shutil, signal, subprocess, time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
BEGAN = time.monotonic()
SERIAL = itertools.count()

# As https://systemd.io/CONTAINER_INTERFACE asks. The kernel's settings are read-only, and no disk of the machine is visible.
BOOT = """
mount -t proc proc proc; mount --bind -o ro proc/sys proc/sys
if [ -e ../udev ]; then
  # udev and systemd's device units need a writable /sys, and a restarted host a new boot id. Of the kernel's own files,
  # only those of virtual block devices are writable.
  mount -t sysfs sysfs mnt; mount -o remount,bind,ro mnt; mount -t tmpfs -o mode=755 tmpfs sys; mkdir -p sys/fs/cgroup
  for dir in block bus class dev devices kernel module; do mkdir sys/$dir; mount --bind mnt/$dir sys/$dir; done; umount mnt
  mount --bind sys/devices/virtual/block{,}; mount -o remount,bind,rw sys/devices/virtual/block
  cat /proc/sys/kernel/random/uuid >../boot_id; mount --bind ../boot_id proc/sys/kernel/random/boot_id
  # Without devtmpfs, systemd listens to udev only if this file exists when it starts.
  mount -t tmpfs -o mode=755 tmpfs run; mkdir run/udev; touch run/udev/control
else
  mount -t sysfs -o ro sysfs sys
fi
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev; cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} ../dev/. dev
mkdir dev/pts; mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts; ln -s pts/ptmx dev/ptmx
hostname -F etc/hostname
echo ready; read -r
pivot_root . mnt; cd /; umount -l /mnt; mount --make-rshared /
exec env -i container=pflex setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio,-syslog,-audit_control,-audit_read "$@"
"""


def say(what):
    print(f"{time.monotonic() - BEGAN:6.1f} s  {what}", flush=True)


def run(script, status=0, within=(), input=""):
    """Runs shell commands, which must end with `status` (None: any), and returns all that they printed."""
    done = subprocess.run([*within, "bash", "-euo", "pipefail", "-c", script], input=input, stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT, errors="replace", timeout=900)
    assert status in (None, done.returncode), f"exit status {done.returncode}, not {status}, of:\n{script}\n{done.stdout[-4000:]}"
    return done.stdout.strip()


def eventually(check, seconds=180):
    """Repeats a check until it asserts nothing wrong."""
    end = time.monotonic() + seconds
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > end:
                raise
            time.sleep(1)


class Lab:
    """The hosts and disks of one test."""

    def __init__(self, base, dir, cgroup):
        self.base, self.dir, self.cgroup, self.hosts, self.disks = base, dir, cgroup, [], []
        dir.mkdir()

    def __enter__(self):
        return self

    def __exit__(self, failed, *_):
        for host in (host for host in self.hosts if host.pid):
            if failed:
                (host.dir / "journal.log").write_text(host.run("journalctl", None))
            host.power_off()
        for disk in self.disks:
            os.close(disk)

    def package(self, revision=1):
        """The main package of this build; its debug package lies beside it."""
        dir = self.dir.parent / f"deb-{revision}"
        if not dir.exists():
            run(f"DPKG_DEB_COMPRESSOR_TYPE=gzip DPKG_DEB_COMPRESSOR_LEVEL=1 '{ROOT}/scripts/build/deb.sh' '{dir}' {revision}")
        return next(dir.glob("pflex_*.deb"))

    def publish_names(self):
        lines = "".join(f"{host.address} {host.name} {host.alias}\n" for host in self.hosts)
        for host in self.hosts:
            host.write("/etc/hosts", "127.0.0.1 localhost\n" + lines)


class Host:
    """A machine at 10.0.0.NUMBER and fd00::NUMBER, switched off at first. `disks` are the paths of its blank block devices.

    With `udev` it runs udev, and can create FUSE file systems and loop devices.
    """

    def __init__(self, lab, name, number, disks=(), alias="", udev=False):
        self.lab, self.name, self.number, self.alias, self.pid = lab, name, number, alias, None
        self.dir = lab.dir / name
        self.root = self.dir / "root"
        run(f"mkdir -p '{self.dir}'/{{root,upper,work,dev}}; cd '{self.dir}'; "
            f"mount -t overlay -o 'lowerdir={lab.base},upperdir=upper,workdir=work' overlay root")
        self.write("/etc/hostname", name)
        self.write("/etc/machine-id", os.urandom(16).hex() + "\n")
        self.write("/etc/nsswitch.conf", "passwd: files\ngroup: files\nshadow: files\nhosts: files\n")
        for unit in ("timers.target", "getty.target", "e2scrub_reap.service", "systemd-udev-trigger.service"):
            (self.root / "etc/systemd/system" / unit).symlink_to("/dev/null")
        if udev:
            run(f"cd '{self.dir}'; touch udev; cp -a /dev/fuse /dev/loop-control dev/")
        for path in disks:
            image = self.dir / f"{Path(path).name}.img"
            loop = run(f"truncate -s 2G '{image}'; losetup --find --show '{image}'")
            # Detached while it is open, it goes away with this process, however that ends.
            lab.disks.append(os.open(loop, os.O_RDONLY))
            run(f"losetup -d {loop}; cd '{self.dir}'; cp -a {loop} .{path}; chown root:disk .{path}; chmod 660 .{path}")
        lab.hosts.append(self)
        lab.publish_names()

    @property
    def address(self):
        return f"10.0.0.{self.number}"

    def boot(self, systemd=True):
        self.link = f"host{next(SERIAL)}"
        cgroup = self.lab.cgroup / self.link
        cgroup.mkdir(parents=True)
        self.init = subprocess.Popen(
            ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', cgroup, "unshare", "--mount", "--uts", "--ipc", "--net", "--cgroup",
             "--pid", "--fork", "bash", "-ec", BOOT, "boot", *(["/lib/systemd/systemd"] if systemd else ["sleep", "infinity"])],
            cwd=self.root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True)
        said = self.init.stdout.readline()
        assert said == "ready\n", said
        self.pid, = {int(pid) for pid in (cgroup / "cgroup.procs").read_text().split()} - {self.init.pid}
        run(f"ip link add {self.link} up master lan type veth peer eth0 address 02:00:00:00:00:{self.number:02x} netns {self.pid}")
        run(f"ip link set lo up; ip link set eth0 up; ip address add {self.address}/24 dev eth0; "
            f"ip address add fd00::{self.number}/64 dev eth0 nodad", within=self.network())
        print(file=self.init.stdin, flush=True)
        # Until then its root is still the machine's, and nothing may be run in it.
        eventually(lambda: run(f"grep -qxE 'systemd|sleep' /proc/{self.pid}/comm"), 30)
        if systemd:
            self.wait("systemctl is-active multi-user.target")
        return self

    def power_off(self):
        """The cable goes first, so that the others hear nothing of it."""
        run(f"ip link delete {self.link}")
        os.kill(self.pid, signal.SIGKILL)
        self.init.wait()
        self.pid = None

    def reboot(self):
        """Shuts down in order, and boots again."""
        self.run("systemctl --no-block reboot", None)
        self.init.wait(300)
        self.pid = None
        return self.boot()

    def network(self):
        return ["nsenter", f"--target={self.pid}", "--net"]

    def inside(self):
        return ["nsenter", f"--target={self.pid}", "--all", "--root", "--wd", "env", "-iC/root", "HOME=/root", "PATH=/usr/sbin:/usr/bin"]

    def run(self, script, status=0, input=""):
        return run(script, status, self.inside(), input)

    def wait(self, script):
        return eventually(lambda: self.run(script))

    def ask(self, words):
        return json.loads(self.run(f"pflex {words} -o json 2>/dev/null"))

    def write(self, path, text):
        file = self.root / path[1:]
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def copy(self, source, path):
        shutil.copy(source, self.root / path[1:])

    def install(self, package):
        self.copy(package, "/var/tmp")
        return self.run(f"apt-get install --yes --allow-downgrades /var/tmp/{package.name}; rm /var/tmp/{package.name}")
