"""The package's life on one host under systemd, over IPv6: installed, set up, abused, upgraded, removed and purged."""
import re

from lab import Host, run, say
from load import Load

ROLES = ("mdm", "sds", "sdc", "mgmt")
UNITS = " ".join(f"pflex-{role}.service" for role in ROLES)
PIDS = f"systemctl show --property=MainPID {UNITS}"
WELL = f"for unit in {UNITS}; do systemctl is-active $unit; done; pflex status --check"
DATA = "find /var/lib/pflex /etc/pflex -type f | sort | xargs cksum; head -c 128M /dev/sdb | cksum"


def test(lab):
    host = Host(lab, "node1", 1, ["/dev/sdb", "/dev/sdc"]).boot()
    load = Load(host, "db")
    for step in (installation, setting_up, failures, mounts_and_disks, support_bundle, upgrading, removal):
        say(f"package: {step.__name__.replace('_', ' ')}")
        step(host, load)


def installation(host, _):
    package = host.lab.package()
    plugin = next(package.parent.glob("pflex-proxmox_*"))
    run(f"lintian --allow-root --fail-on error '{package}' '{plugin}'")
    host.install(package)
    host.install(next(package.parent.glob("pflex-dbgsym_*")))
    described = run(f"readelf --sections --notes '{host.root}/usr/bin/pflex'")
    assert ".symtab" not in described and ".debug_line" not in described, "the binary is not stripped"
    host.run("test -s /usr/lib/debug/.build-id/{}/{}.debug".format(*re.search(r"Build ID: (..)(\w+)", described).groups()))
    host.run(f"systemctl is-active {UNITS}", 3)
    host.run("pflex config check /usr/share/doc/pflex/examples/*.toml")
    host.run("source /usr/share/bash-completion/completions/pflex; complete -p pflex")
    page = run(f"man --local-file '{host.root}/usr/share/man/man1/pflex-volume-create.1.gz'")
    assert "--size" in page and "Example" in page, page
    assert (said := host.run(f"systemd-analyze verify --man=no {UNITS}")) == "", said
    for unit in UNITS.split():
        verdict = host.run(f"systemd-analyze security {unit}").splitlines()[-1]
        assert " OK" in verdict, verdict
        say(verdict)


def setting_up(host, load):
    host.run("runuser -u nobody -- pflex setup init --address fd00::1", 5)
    host.run("pflex setup init --address fd00::99", 2)
    host.run("pflex setup init --address fd00::1")
    host.run("pflex setup sdc --join nonsense", 2)
    host.run("pflex setup sds --join nonsense --device /dev/absent", 3)
    assert "does not see /tmp" in host.run("pflex setup sds --join nonsense --device /tmp/device", 2)
    for role, more in (("sds", "--device /dev/sdb"), ("sdc", "--address fd00::1"), ("mgmt", "")):
        host.run(f"pflex cluster join-token create --role {role} -o name >token; pflex setup {role} --join file:token {more}")
    before = host.run(PIDS)
    host.run("pflex setup mgmt --join file:token; pflex config check --strict /etc/pflex/*.toml")
    assert host.run(PIDS) == before, "setting up twice changed something"
    host.run("pflex setup init --address 10.0.0.1", 4)
    host.run(f"pflex setup stop; if systemctl is-active {UNITS}; then exit 1; fi; pflex setup start")
    host.wait("pflex status --check")
    host.run("pflex pool create default --domain default --copies 1; pflex volume create db --size 1GiB; pflex volume map db sdc1 --wait")
    with load:
        assert host.run("stat -c %U /dev/sdb /dev/sdc /proc/$(systemctl show -P MainPID pflex-sds)").split() == ["pflex", "root", "pflex"]


def failures(host, load):
    with load:
        host.run("systemctl kill --signal=STOP pflex-mgmt; systemctl kill --signal=KILL pflex-sds")
        host.wait("journalctl -u pflex-mgmt | grep 'Watchdog timeout'")
        host.wait(WELL)
    restarts = host.run(f"systemctl show -P NRestarts {UNITS}").split()
    assert restarts == ["0", "1", "0", "1"], f"the watchdog must spare daemons that work: {restarts}"
    host.run("sed -i '1i nbdd = 1' /etc/pflex/sdc.toml; systemctl restart pflex-sdc", 1)
    host.wait("systemctl is-failed pflex-sdc; journalctl -u pflex-sdc | grep 'line 1: `nbdd`'")
    host.run("sed -i 1d /etc/pflex/sdc.toml")
    host.power_off()
    host.boot().wait(WELL)


def mounts_and_disks(host, _):
    host.run("""printf '[[device]]\\npath = "/dev/sdc"\\nformat_if_blank = true\\n' >>/etc/pflex/sds.toml; systemctl reload pflex-sds""")
    host.wait("pflex device list -o json | grep /dev/sdc")
    # The console's directory moves to a file system that cannot be mounted at first.
    host.write("/etc/fstab", "/srv/disk /srv/my\\040console ext4 noauto\n")
    host.run("""systemctl stop pflex-mgmt; install -d -o pflex '/srv/my console'
                sed -i 's|^data_dir.*|data_dir = "/srv/my console"|' /etc/pflex/mgmt.toml; systemctl daemon-reload""")
    assert "dependency" in host.run("systemctl start pflex-mgmt", 1)
    host.write("/etc/fstab", "/var/lib/pflex/mgmt /srv/my\\040console none bind,noauto\n")
    host.run("systemctl daemon-reload; systemctl start pflex-mgmt; mountpoint '/srv/my console'")


def support_bundle(host, _):
    host.run("""PFLEX_CONSOLE=http://127.0.0.1:5000 pflex support-bundle b.tar.gz; tar -xf b.tar.gz; cd pflex-support-node1
                cat missing.txt; test ! -s missing.txt; grep /dev/sdb config/etc/pflex/sds.toml; grep ^pflex_ metrics/sds/sds1.txt
                grep 'Watchdog timeout' logs/pflex-mgmt.service.log; grep -o mean metrics/console.json""")
    host.run("grep -r 'PRIVATE KEY' pflex-support-node1", 1)


def upgrading(host, load):
    host.run("echo PFLEX_LOG=warn >>/etc/default/pflex; apt-get purge --yes pflex-dbgsym")
    newer, before = host.lab.package(revision=2), host.run(PIDS)
    with load:
        assert "pflex cluster upgrade" in host.install(newer)
        assert host.run(PIDS) == before, "the upgrade restarted a daemon"
        host.run("""perl -e 'do "/etc/needrestart/conf.d/pflex.conf"; %rc = %{$nrconf{override_rc}};
                             exit !grep { "pflex-sds.service" =~ $_ && !$rc{$_} } keys %rc'""")
        host.run("grep -x PFLEX_LOG=warn /etc/default/pflex; pflex cluster upgrade --clients --yes --timeout 5m")
        assert not set(host.run(PIDS).split()) & set(before.split())
        load.goes_on()


def removal(host, load):
    host.run("apt-get remove --yes pflex; test ! -e /usr/bin/pflex; test -e /etc/default/pflex")
    host.run("cat /proc/[0-9]*/comm | grep -x pflex", 1)
    before = host.run(DATA)
    host.run("apt-get purge --yes pflex")
    assert host.run(DATA) == before, "the purge touched data"
    assert (left := host.run("find /etc /usr -name '*pflex*'")) == "/etc/pflex", left
    host.install(host.lab.package())
    host.run(f"systemctl enable --now {UNITS}")
    with load:
        host.wait(WELL)
    host.run("PFLEX_PURGE_DATA=yes apt-get purge --yes pflex; test ! -e /var/lib/pflex; test ! -e /etc/pflex")
