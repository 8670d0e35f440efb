"""A cluster of the previous release goes to this one and back, host by host, under verified load, as docs/guides/upgrades.md says.

The daemons of the previous release run as a copied binary, from /opt under units of the operator's, as root.
"""
import os, re

from lab import Host, eventually, run, say
from load import Load


class Cluster:
    def __init__(self, lab):
        self.servers = [Host(lab, f"node{n}", n, ["/dev/sdb"]).boot() for n in (1, 2, 3)]
        self.first, self.app = self.servers[0], Host(lab, "app1", 10).boot()
        self.roles = {host: ["mdm", "sds"] for host in self.servers} | {self.app: ["sdc"]}
        run(f"strip -o '{lab.dir}/previous' '{os.environ['PREVIOUS']}'")
        for host in self.roles:
            host.copy(lab.dir / "previous", "/opt/pflex")
            host.install(lab.package())
        self.old, self.new = (self.first.run(f"{program} --version").split()[1] for program in ("/opt/pflex", "pflex"))
        assert self.old != self.new, f"both builds are {self.new}"

    def begin(self):
        first = self.first
        first.run(f"/opt/pflex cluster init --address {first.address} --data-dir /var/lib/pflex/mdm")
        start_old(first, "mdm")
        for host, role in [(host, role) for host, roles in self.roles.items() for role in roles][1:]:
            token = first.wait(f"/opt/pflex cluster join-token create --role {role} -o name")
            start_old(host, role, f"--join {token} --data-dir /var/lib/pflex/{role}" + " --device /dev/sdb" * (role == "sds"))
        first.write("/var/lib/pflex/mgmt/mgmt.toml",
                    f'mdm = ["{first.address}:8001"]\ndata_dir = "/var/lib/pflex/mgmt"\ntls_certificates = "/var/lib/pflex/mdm/tls"\n')
        start_old(first, "mgmt")
        self.roles[first].append("mgmt")
        for host in self.roles:
            eventually(lambda: self.runs(host, self.old))
        first.run("""/opt/pflex pool create default --domain default; /opt/pflex volume create db --size 1GiB
                     /opt/pflex volume map db sdc1; /opt/pflex status""")

    def runs(self, host, version):
        rows = [row for row in self.first.ask("health") if row["address"].startswith(f"{host.address}:") and row["kind"] != "mgmt"]
        wanted = {(role, version, "ACTIVE") for role in self.roles[host] if role != "mgmt"}
        assert {(row["kind"], row["version"], row["status"]) for row in rows} == wanted, rows

    def switch(self, host, version, load):
        say(f"upgrade: {host.name} to {version}")
        self.first.run(f"pflex cluster upgrade-check --to {version} --wait")
        for role in self.roles[host]:
            if version == self.new:
                host.run(f"""systemctl stop old-{role}; chown -R pflex: /var/lib/pflex/{role}
                             install -g pflex -m 640 /var/lib/pflex/{role}/{role}.toml /etc/pflex/; systemctl enable --now pflex-{role}""")
            else:
                host.run(f"systemctl disable --now pflex-{role}")
                start_old(host, role)
        eventually(lambda: self.runs(host, version))
        self.first.run("pflex cluster upgrade-check --wait")
        if host in self.servers:
            self.lead(host)
        # Both command lines work, whichever release leads and whichever runs the console.
        self.first.run("pflex volume create probe --size 1GiB; /opt/pflex volume delete probe --yes")
        self.first.wait("pflex alert list --console http://127.0.0.1:5000")
        load.goes_on()

    def lead(self, host):
        id, = (row["id"] for row in self.first.ask("cluster status")["members"] if row["address"] == f"{host.address}:8001")
        self.first.wait(f"pflex cluster transfer-leader {id}")


def start_old(host, role, flags=None):
    host.run(f"systemd-run --collect --unit=old-{role} /opt/pflex {role} {flags or f'--config /var/lib/pflex/{role}/{role}.toml'}")


def test(lab):
    cluster = Cluster(lab)
    cluster.begin()
    (first, second, third), app = cluster.servers, cluster.app
    with Load(app, "db") as load:
        third.run("systemctl stop old-sds old-mdm")
        said = eventually(lambda: first.run("(pflex cluster upgrade-check || test $? = 4) | grep -z 'groups  *blocks'"))
        assert re.search("quorum +blocks", said) and re.search("processes +blocks", said), said
        start_old(third, "mdm")
        start_old(third, "sds")
        # The way back is open only while one MDM or server has not been upgraded.
        for version, order in ((cluster.new, [first, second, app]), (cluster.old, [app, second, first])):
            for host in order:
                cluster.switch(host, version, load)
            # The other release must read a Raft snapshot of this one, too.
            first.run("pflex cluster snapshot")

        # Once more, now with the client first, and on to a snapshot. Only 0.1.0 lacks their format.
        for host in (app, first, second):
            cluster.switch(host, cluster.new, load)
        if cluster.old == "0.1.0":
            snapshots_close_the_way_back(cluster, load)
        else:
            eventually(lambda: first.run("pflex snapshot create db@mixed"), 30)
            cluster.switch(third, cluster.new, load)
        eventually(lambda: first.run(f"(pflex cluster upgrade-check --to {cluster.old} || true) | grep 'block checksums'"))
        load.goes_on()
        with_one_command(cluster, lab.package(revision=2), load)
        first.run("pflex pool scrub default --wait --timeout 5m")


def with_one_command(cluster, package, load):
    say("upgrade: all hosts, with `pflex cluster upgrade`")
    first, app = cluster.first, cluster.app
    for host in cluster.roles:
        host.install(package)
    assert outdated(cluster) == {(host.name, role) for host, roles in cluster.roles.items() for role in roles}
    # A package that cannot run stops the upgrade before any restart.
    third = cluster.servers[2]
    third.run("mv /usr/bin/pflex /usr/bin/pflex.whole; head -c 4096 /usr/bin/pflex.whole | install /dev/stdin /usr/bin/pflex")
    assert "on node sds3 cannot run" in first.run("pflex cluster upgrade --yes", 4)
    third.run("mv /usr/bin/pflex.whole /usr/bin/pflex")
    first.run("pflex cluster upgrade --yes --timeout 5s", 7)
    assert "client sdc1" in first.run("pflex cluster upgrade --timeout 10m")
    assert outdated(cluster) == {(app.name, "sdc")}
    load.goes_on()
    first.run("pflex cluster upgrade --clients --yes --timeout 5m; pflex status --check")
    assert not outdated(cluster)
    load.goes_on()


def outdated(cluster):
    check = "test /proc/$(systemctl show -P MainPID pflex-{})/exe -ef /usr/bin/pflex || echo outdated"
    return {(host.name, role) for host, roles in cluster.roles.items() for role in roles if "outdated" in host.run(check.format(role))}


def snapshots_close_the_way_back(cluster, load):
    first, _, third = cluster.servers
    assert "older build" in first.run("pflex snapshot create db@early", 4)
    third.run("systemctl stop old-mdm")
    assert "older build" in first.run("pflex snapshot create db@early", 4), "a member that is down was overlooked"
    start_old(third, "mdm")
    cluster.switch(third, cluster.new, load)
    eventually(lambda: first.run("pflex snapshot create db@upgraded"), 30)
    assert re.search("formats +blocks", first.run(f"pflex cluster upgrade-check --to {cluster.old} --wait", 4))
