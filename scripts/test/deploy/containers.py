"""The Dockerfile, compose.yaml and the Helm chart, without a container engine.

Their linters and schemas judge the files. Then each pflex container is played by a host without systemd, which runs the image's entry
point as the image's user, with the arguments, variables, names and volumes that those files give it.
"""
import json, os, re, shlex, subprocess

import yaml

from lab import ROOT, Host, eventually, run, say
from load import Load

CHART = f"pflex '{ROOT}/deploy/helm/pflex' --namespace storage"
# The operator and the CSI driver need Kubernetes, so the pods here join by hand.
BY_HAND = "operator.enabled=false,csi.enabled=false"
NODES = "mdm.replicas=1,nodes[0].name=a,nodes[0].devices={/dev/sdb},nodes[1].name=b,nodes[1].devices={/dev/sdb}"
# What `helm upgrade --reuse-values` leaves out after release 0.3.0.
REUSED = ",".join(f"{key}=null" for key in
                  "nodes external operator pool csi client storageClass snapshotClass sds.devices.group".split())
UID = re.search(r"^USER (\d+)", (ROOT / "Dockerfile").read_text(), re.M)[1]


class Container(Host):
    def __init__(self, lab, name, env, volumes, groups=(), **host):
        """`volumes` are (name, path, whether it is read-only)."""
        super().__init__(lab, name, len(lab.hosts) + 1, **host)
        self.env, self.groups = env, ",".join(map(str, [UID, *groups]))
        self.copy(ROOT / "deploy/container/pflex-container", "/usr/bin")
        run(f"touch '{self.root}/usr/bin/pflex'; mount --bind -o ro '{os.environ['PFLEX']}' '{self.root}/usr/bin/pflex'")
        for volume, path, read_only in volumes:
            ends = f"'{lab.dir}/volumes/{volume}' '{self.root}{path}'"
            run(f"install -d -o {UID} -g {UID} {ends}; mount --bind {'-o ro' * read_only} {ends}")
        self.boot(systemd=False)

    def inside(self):
        return [*super().inside(), "env", "-C/", "HOME=/var/lib/pflex", *(f"{name}={value}" for name, value in self.env.items()),
                "setpriv", f"--reuid={UID}", f"--regid={UID}", f"--groups={self.groups}", "--no-new-privs"]

    def start(self, *commands):
        """Runs the entry point with each list of arguments in turn."""
        script = " && ".join(shlex.join(["pflex-container", *arguments]) for arguments in commands)
        with open(self.dir / "container.log", "a") as log:
            return subprocess.Popen([*self.inside(), "bash", "-c", script], stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def compose(lab):
    run(f"cd '{ROOT}'; hadolint Dockerfile; check-jsonschema --builtin-schema vendor.compose-spec compose.yaml")
    services, ours = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"], {}
    for name, service in services.items():
        volumes = [(*volume.split(":")[:2], volume.endswith(":ro")) for volume in service["volumes"]]
        assert all((ROOT / source).exists() for source, *_ in volumes if source.startswith(".")), volumes
        if service["image"].startswith("pflex"):
            ours[name] = Container(lab, service.get("hostname", name), service["environment"], volumes)

    def healthy(name):
        ours[name].wait(shlex.join(services[name]["healthcheck"]["test"][1:]))

    def up():
        started = {}
        for name, container in ours.items():
            for other in services[name].get("depends_on", ()):
                healthy(other)
            started[name] = container.start(services[name]["command"])
        assert started.pop("populate").wait(300) == 0
        for name in started:
            healthy(name)
        # Published ports are reached from outside the container.
        assert "password" in run(f"curl -fsSk --noproxy '*' https://{ours['console'].address}:5000/login")
        ours["mdm1"].run("nbdinfo --size nbd://sdc1:8005/demo")
        with load:
            ours["mdm2"].wait("pflex status --check | grep '3 of 3 members'")

    load = Load(ours["sdc1"], "demo")
    say("compose: up")
    up()
    say("compose: up again, with new addresses")
    for container in ours.values():
        container.power_off()
        container.number += 20
        container.boot(systemd=False)
    lab.publish_names()
    up()


def helm(lab):
    run(f"helm lint --strict '{ROOT}/deploy/helm/pflex'")
    for values, complaint in (("mdm.replicas=2", "replicas"), ("csi.kubletDir=/k", "kubletDir"),
                              ("pool.copies=4", "4 copies"), ("external.mdm={a:8001}", "external.secret"),
                              (f"{NODES},nodes[1].name=a", "listed twice"),
                              ("storageClass.default=true", "its own class")):
        assert complaint in run(f"helm template {CHART} --set '{values}' 2>&1", 1), values
    version = run(f"'{os.environ['PFLEX']}' --version").split()[1]
    for values in ("mdm.replicas=3", "faultSetLabel=topology.kubernetes.io/zone",
                   "sdc.nbd.tlsSecret=nbd,antiAffinity=preferred,env.PFLEX_LOG=warn,mdm.state.storageClass=fast",
                   f"{NODES},storageClass.keySecret=key,csi.secretNamespaces={{app}}", REUSED,
                   "external.mdm={a:8001},external.secret=user,external.adminSecret=admin",
                   f"sdc.nbd.insecure=true,sds.devices.count=2,listen=[::],{BY_HAND}"):
        rendered = run(f"helm template {CHART} --set '{values}' | tee '{lab.dir}/chart.yaml'")
        run(f"kubernetes-validate --strict '{lab.dir}/chart.yaml'")
        assert f"pflex:{version}" in rendered, "the chart's appVersion is not the program's"

    sets = [one for one in yaml.safe_load_all(rendered) if one and one["kind"] == "StatefulSet"]
    pods = {pod.name: pod for pod in (Pod(lab, one, number) for one in sets for number in range(one["spec"]["replicas"]))}
    first, notes = pods["pflex-mdm-0"], run(f"helm install {CHART} --set {BY_HAND} --dry-run=client").split("NOTES:")[1]
    invite, *others = re.findall(r"exec pflex-mdm-0 -- ([^|\n]*)", notes)

    def apply(secret):
        for name, token in yaml.safe_load(secret)["stringData"].items():
            (lab.dir / "volumes" / yaml.safe_load(secret)["metadata"]["name"] / name).write_text(token)

    say("helm: the steps of the chart's notes")
    eventually(first.ready)
    apply(first.run(invite))
    for pod in pods.values():
        eventually(pod.ready)
    first.run("\n".join([*others, "pflex volume create db --size 1GiB; pflex volume map db pflex-sdc-0 --wait"]))
    first.run(f"nbdinfo --size nbd://{pods['pflex-sdc-0'].alias}:8005/db")
    with Load(pods["pflex-sdc-0"], "db") as load:
        say("helm: a server's pod is rescheduled; the founder loses its volume")
        second, server = pods["pflex-mdm-1"], pods["pflex-sds-1"]
        server.reschedule()
        eventually(server.ready)
        first.reschedule(lose_state=True)
        second.wait("pflex cluster remove-node 1 --yes")
        apply(second.run("pflex-container secret pflex-join mdm:pflex-mdm-0"))
        eventually(first.ready)
        first.wait("pflex status --check | grep '3 of 3 members'")
        load.goes_on()


class Pod(Container):
    def __init__(self, lab, stateful_set, number):
        name, pod = f"{stateful_set['metadata']['name']}-{number}", stateful_set["spec"]["template"]["spec"]
        (init,), (self.main,), env = pod["initContainers"], pod["containers"], {}
        expand = lambda text: re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)
        for variable in self.main["env"]:
            env[variable["name"]] = expand(variable.get("value", name))
        secrets = {volume["name"]: volume["projected"]["sources"][0]["secret"]["name"] for volume in pod["volumes"]}
        volumes = [(secrets.get(mount["name"], name), mount["mountPath"], mount.get("readOnly", False)) for mount in init["volumeMounts"]]
        super().__init__(lab, name, env, volumes, pod["securityContext"].get("supplementalGroups", ()),
                         disks=[device["devicePath"] for device in self.main.get("volumeDevices", ())],
                         alias=f"{name}.{stateful_set['spec']['serviceName']}.storage.svc.cluster.local")
        self.commands = [[expand(argument) for argument in container["args"]] for container in (init, self.main)]
        self.start(*self.commands)

    def ready(self):
        """As a kubelet probes: from outside, without verifying the certificate."""
        probe = self.main["readinessProbe"]["httpGet"]
        port, = (port["containerPort"] for port in self.main["ports"] if port["name"] == probe["port"])
        answer = run(f"curl -fsSk --noproxy '*' --max-time 3 {probe['scheme']}://{self.address}:{port}{probe['path']}")
        assert json.loads(answer)["status"] == "well"

    def reschedule(self, lose_state=False):
        self.power_off()
        self.number += 20
        self.lab.publish_names()
        self.boot(systemd=False)
        if lose_state:
            self.run("find /var/lib/pflex -mindepth 1 -delete")
        self.start(*self.commands)
