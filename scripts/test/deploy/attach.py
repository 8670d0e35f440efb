"""An attached volume under systemd and udev: mounted from /etc/fstab, through a package upgrade and a reboot."""

from lab import Host, Lab, eventually, run, say

SERVICES = ("mdm", "sds", "sdc", "attach", "unmount")
UNITS = " ".join(f"pflex-{service}.service" for service in SERVICES)
ATTACH_PID = "systemctl show -P MainPID pflex-attach"
FSTAB = "/dev/pflex/db /srv/db ext4 _netdev,nofail 0 2\n"
# Appends numbered lines with O_SYNC until the file `stop` appears. Any IO error fails the unit.
WRITER = """
for ((n = 1; ; n++)); do
  echo $n | dd of=/srv/db/log oflag=append,sync conv=notrunc status=none || exit 1
  [ ! -e /root/stop ] || exit 0
  sleep 0.05
done
"""


def test(lab: Lab) -> None:
    host = Host(lab, "node1", 1, ["/dev/sdb"], udev=True).boot()
    created: set[tuple[str, str]] = set()
    try:
        for step in (set_up, boot_order, mount, upgrade, reboot, removal):
            say(f"attach: {step.__name__.replace('_', ' ')}")
            try:
                step(host)
            finally:
                names = host.run("ls /run/pflex-attach/udev 2>/dev/null", None).split() if host.pid else []
                created |= {(name, disk_sequence(name)) for name in names}
    finally:
        # A simulated reboot keeps the kernel, and with it the loop devices.
        for name, sequence in created:
            if disk_sequence(name) == sequence:
                run(f"losetup -d /dev/{name}", None)


def disk_sequence(name: str) -> str:
    """Returns a number that changes when a loop device is reused, or nothing if the device is gone."""
    return run(f"cat /sys/block/{name}/diskseq 2>/dev/null", None)


def set_up(host: Host) -> None:
    host.install(host.lab.package())
    host.run("pflex setup init --address 10.0.0.1")
    for role, more in (("sds", "--device /dev/sdb"), ("sdc", "")):
        host.run(f"pflex cluster join-token create --role {role} -o name >token")
        host.run(f"pflex setup {role} --join file:token {more}")
    host.wait(f"for unit in {UNITS}; do systemctl is-active $unit; done")
    host.run(f"test /proc/$({ATTACH_PID})/ns/mnt -ef /proc/1/ns/mnt")
    host.run("pflex pool create default --domain default --copies 1")
    host.run("pflex volume create db --size 256MiB; pflex volume create manual --size 256MiB")


def boot_order(host: Host) -> None:
    """The daemons precede remote file systems, unless one of them is on such a file system."""

    def ordered_units(fstab: str) -> int:
        host.write("/etc/fstab", fstab)
        host.run("systemctl daemon-reload")
        said = host.run(f"systemd-analyze verify --man=no --generators multi-user.target {UNITS}", None)
        assert "cycle" not in said and "pflex" not in said, said
        return host.run(f"systemctl show -P Before {UNITS}").split().count("remote-fs-pre.target")

    remote = "server:/export /var/lib/pflex/sds nfs defaults\n"
    assert ordered_units(FSTAB + remote) == 0
    planted = "/etc/systemd/system/pflex-sds.service.d/planted.conf"
    host.write(planted, "[Unit]\nWants=remote-fs-pre.target\nBefore=remote-fs-pre.target\n")
    assert "cycle" in host.run("systemd-analyze verify --man=no --generators multi-user.target", None)
    host.run(f"rm {planted}")
    assert ordered_units(FSTAB + "/dev/sdx /var/lib/pflex ext4 _netdev\n") == 0
    assert ordered_units(FSTAB + "server:/export /var/lib/pflex/sd nfs defaults\n") == len(SERVICES)
    assert ordered_units(FSTAB) == len(SERVICES)


def mount(host: Host) -> None:
    for volume in ("db", "manual"):
        assert host.run(f"pflex volume attach {volume} --persistent --driver fuse").count(f"/dev/pflex/{volume}")
        host.run(f"mkfs.ext4 -q /dev/pflex/{volume}; mkdir /srv/{volume}")
    host.run("systemctl start srv-db.mount; mount /dev/pflex/manual /srv/manual")


def upgrade(host: Host) -> None:
    def wait_for_writes() -> None:
        lines = int(host.run("cat /srv/db/log 2>/dev/null | wc -l", None))
        host.wait(f"test $(wc -l </srv/db/log) -gt {lines + 5}")

    newer = host.lab.package(revision=2)
    host.write("/root/writer", WRITER)
    host.run("systemd-run --unit=writer --remain-after-exit bash /root/writer")
    wait_for_writes()
    before = host.run(ATTACH_PID)
    host.install(newer)
    assert host.run(ATTACH_PID) == before, "installing the package restarted the attach service"
    host.run("pflex cluster upgrade --yes")
    host.wait(f"test /proc/$({ATTACH_PID})/exe -ef /usr/bin/pflex")
    wait_for_writes()
    for command in ("try-restart 'pflex-*'", "kill --signal=KILL --kill-whom=main pflex-sdc pflex-attach"):
        host.run(f"systemctl {command}")
        wait_for_writes()
    host.run("touch /root/stop")
    host.wait("systemctl show -P SubState writer | grep -x exited")
    host.run("mountpoint /srv/db; mountpoint /srv/manual; seq $(wc -l </srv/db/log) | cmp - /srv/db/log")


def reboot(host: Host) -> None:
    # The application keeps the hand-made mount busy, and writes its data only during the shutdown.
    host.write("/root/late", "trap 'sleep 3; cp /root/data late; exit' TERM; cd /srv/manual; sleep infinity & wait")
    host.run("head -c 32M /dev/urandom >data; systemd-run --unit=late bash /root/late")
    host.wait("test /proc/$(systemctl show -P MainPID late)/cwd -ef /srv/manual")
    host.run("cp data /srv/db/; cp data /srv/manual/")
    host.reboot()
    host.wait("mountpoint /srv/db; test -b /dev/pflex/manual")
    host.run("cmp data /srv/db/data")
    features = host.run("dumpe2fs -h /dev/pflex/manual")
    assert "has_journal" in features and "needs_recovery" not in features, "the hand-made mount was not unmounted"
    host.run("mount /dev/pflex/manual /srv/manual; cmp data /srv/manual/data; cmp data /srv/manual/late")
    assert "recovering journal" not in host.run("journalctl --boot --unit 'systemd-fsck@*'")


def removal(host: Host) -> None:
    assert "volumes are attached" in host.run("apt-get remove --yes pflex", 100)
    host.run("touch /srv/db/after; sync /srv/db/after; umount /srv/db /srv/manual")
    for volume in ("db", "manual"):
        eventually(lambda volume=volume: host.run(f"pflex volume detach {volume}"))
    host.wait("test ! -L /dev/pflex/db; test ! -L /dev/pflex/manual")
    host.run("PFLEX_PURGE_DATA=yes apt-get purge --yes pflex; test ! -e /var/lib/pflex")
    host.run("cat /proc/[0-9]*/comm | grep -xE 'pflex|sleep'", 1)
