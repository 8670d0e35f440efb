"""The chores of docs/guides/nodes.md with systemd and raw disks, under a verifying load. guide.py has the other two."""

from concurrent.futures import ThreadPoolExecutor

from lab import Host, eventually, run, say
from load import Load


def test(lab):
    hosts = [Host(lab, f"node{number}", number, ["/dev/sdb"]).boot() for number in (1, 2, 3, 4)]
    node1, node2, node3, node4 = hosts
    for host in hosts:
        host.install(lab.package())
    node1.run("pflex setup init --address 10.0.0.1 --device /dev/sdb")
    for host in hosts[1:]:
        join(host, node1)
    node1.run("pflex volume create db --size 128MiB; pflex volume map db node1 --wait")
    settle(hosts)

    with Load(node1, "db") as load:
        say("chores: three hosts reboot at once")
        with ThreadPoolExecutor() as threads:
            list(threads.map(reboot, hosts[1:]))
        settle(hosts)
        load.goes_on()

        say("chores: a host is reinstalled")
        reinstall([node2])
        node1.wait("pflex node show node2 | grep 'state: *down'")
        assert "takes its place" in join(node2, node1)
        settle(hosts)
        load.goes_on()

        say("chores: a host is removed, and its disk is wiped")
        node4.run("pflex setup stop")
        node4.run("pflex setup wipe-disk /dev/sdb --yes", 4)
        node4.run("pflex setup start")
        settle(hosts)
        node1.run("pflex node remove node4 --yes --timeout 5m")
        node4.run("pflex setup stop; pflex setup wipe-disk /dev/sdb --without-cluster --yes")
        node4.run("cmp --bytes 1M /dev/sdb /dev/zero")
        settle(hosts := hosts[:3])
        load.goes_on()

    say("chores: all hosts are reinstalled")
    reinstall(hosts)
    assert "--restore" in node3.run("pflex setup init --address 10.0.0.3 --device /dev/sdb", 4)
    node3.run("pflex setup init --address 10.0.0.3 --device /dev/sdb --restore")
    for host in (node1, node2):
        join(host, node3)
    node3.wait("pflex cluster end-recovery")
    settle(hosts)
    with load:
        load.goes_on()


def join(host, inviter):
    invitation = inviter.run("pflex setup invite --hosts 1 2>/dev/null")
    return host.run("pflex setup join --device /dev/sdb", input=invitation)


def reboot(host):
    host.run(f"pflex node maintenance enter {host.name} --wait --timeout 10m")
    host.reboot()
    host.run(f"pflex node maintenance exit {host.name} --wait --timeout 10m")


def reinstall(hosts):
    """Only the data disk is kept."""
    for host in hosts:
        host.power_off()
    for host in hosts:
        run(f"cd '{host.root}'; rm -r etc/pflex/*.toml var/lib/pflex/*/* root/.config/pflex")
        run(f"cd '{host.root}'; rm etc/systemd/system/*.wants/pflex-{{mdm,sds,sdc,mgmt}}.service")
        host.boot()


def settle(hosts):
    def check():
        nodes = sorted((node["name"], node["state"], node["devices"]) for node in hosts[0].ask("node list"))
        assert nodes == [(host.name, "active", 1) for host in hosts], nodes

    eventually(check)
    hosts[0].wait("pflex status --check")
