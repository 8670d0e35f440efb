"""Runs every `sh` block of the guides in PAGES as it stands, on node1. This file only plays the world around the operator: it
provides the hosts, breaks them, and checks after each section that the cluster is whole and the application's data is right."""
import re

from lab import ROOT, Host, eventually, run, say
from load import Load

PAGES = ("docs/guides/several-hosts.md", "docs/guides/host-changes.md")


class Guide:
    def __init__(self, host):
        sections = re.split(r"^## ", "".join((ROOT / page).read_text() for page in PAGES), flags=re.M)
        blocks = {section.split("\n")[0]: re.findall(r"^```sh\n(.*?)^```", section, re.M | re.S) for section in sections}
        self.host, self.left = host, {title: found for title, found in blocks.items() if found}

    def follow(self, title, hosts):
        """Afterwards exactly `hosts` have an MDM and a server."""
        say(f"guide: {title}")
        printed = "\n".join(self.host.run("set -x\n" + block) for block in self.left.pop(title))
        self.host.wait("pflex status --check")
        # A new MDM is listed up to a second after it has become a member.
        eventually(lambda: self.check_members(hosts))
        return printed

    def check_members(self, hosts):
        found = sorted(row["address"] for row in self.host.ask("health") if row["kind"] in ("mdm", "sds"))
        assert found == sorted(f"{host.address}:{port}" for host in hosts for port in (8001, 9200)), found
        roles = sorted(member["role"] for member in self.host.ask("cluster status")["members"])
        assert roles == ["follower", "follower", "leader"], roles


def test(lab):
    node1, node2, node3, node4 = (Host(lab, f"node{n}", n, ["/dev/sdb"]).boot() for n in (1, 2, 3, 4))
    app1 = Host(lab, "app1", 10).boot()
    node1.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
    key = node1.run("ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; cat .ssh/id_ed25519.pub")
    for host in lab.hosts:
        host.write("/root/.ssh/authorized_keys", key)
    node1.copy(lab.package(), "/root")
    guide, load = Guide(node1), Load(app1, "db")

    printed = guide.follow("The first start", [node1, node2, node3])
    app1.run("pflex volume list", 5)
    app1.run("pflex login admin --password-stdin; pflex volume show db", input=re.search(r"^password: +(\S+)", printed, re.M)[1])
    # A client that offers HTTP/2 as well, as Prometheus does.
    assert "pflex_" in run(f"curl -sS --noproxy '*' --cacert '{app1.root}/var/lib/pflex/sdc/tls/ca-cert.pem' https://10.0.0.2:9200/metrics")
    with load:
        node3.power_off()
        node1.wait("pflex status | grep 'down: node3'")
        load.goes_on()
        guide.follow("Replacing a lost node", [node1, node2, node4])
        node2.power_off()
        node2.number = 12
        lab.publish_names()
        node2.boot()
        guide.follow("Renumbering one node", [node1, node2, node4])
        guide.follow("Making a backup", [node1, node2, node4])
        # These writes are newer than the backup, and must be there after the restore.
        load.goes_on()
    node1.run("pflex cluster restore pflex.backup --config /etc/pflex/mdm.toml --dry-run", 4)
    for host in (node1, node2, node4):
        host.run("systemctl stop pflex-mdm; rm -r /var/lib/pflex/mdm/* /etc/pflex/mdm.toml; rm -f pflex.backup")
    guide.follow("Restoring from the backup", [node1, node2, node4])
    with load:
        node1.run("pflex cluster transfer-leader; pflex pool scrub default --wait --timeout 5m")
        node1.wait("pflex alert list --console http://127.0.0.1:5000")
        load.goes_on()
    assert not guide.left, f"sections that were not run: {list(guide.left)}"
