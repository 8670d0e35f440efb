#!/usr/bin/env bash
# The first process of a Kubernetes node. lab.py starts it in namespaces of its own, and gives it the interface eth0.
# Node 1 also runs the control plane. The node's disk is LAB/nodeN, so a second start is a reboot.
# The kubelet has no authentication: the lab's network has no route to the outside.
# usage: node.sh LAB NUMBER
set -euo pipefail
lab=$1 number=$2
name=node$number address=10.88.0.$number api=10.88.0.1 other=$((3 - number))
export HOME=$lab/$name KUBECONFIG=$lab/kubeconfig PATH=$lab/bin:$PATH:/usr/sbin:/sbin
[ $$ = 1 ] || { echo "error: this script would change the machine's mounts; only lab.py may start it" >&2 && exit 2; }
cd "$HOME"

daemon() { "$@" >>"$lab/logs/$name-$1.log" 2>&1 & }

mount_cgroups() {
  local controllers
  umount --recursive /sys
  mount -t sysfs sysfs /sys
  if [ "$(wc -l </proc/self/cgroup)" = 1 ]; then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir /sys/fs/cgroup/init
    xargs -n 1 </sys/fs/cgroup/cgroup.procs >/sys/fs/cgroup/init/cgroup.procs 2>/dev/null || true
    return
  fi
  mount -t tmpfs cgroups /sys/fs/cgroup
  cut -d : -f 2 /proc/self/cgroup | grep . | while read -r controllers; do
    mkdir "/sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
  done
}

# A private /dev keeps the pods from changing the machine's. The kernel does not populate it, so the loop devices' files
# are created in advance.
mount_devices() {
  mkdir /run/dev
  mount -t tmpfs -o mode=755 dev /run/dev
  cp -a /dev/{null,zero,full,random,urandom,tty,kmsg,fuse,loop-control,fd,stdin,stdout,stderr} /run/dev
  python3 -c 'import os
for n in range(160): os.mknod(f"/run/dev/loop{n}", 0o60600, os.makedev(7, n))'
  mkdir /run/dev/{pts,shm}
  mount -t devpts -o newinstance,ptmxmode=666 devpts /run/dev/pts
  ln -s pts/ptmx /run/dev/ptmx
  umount --recursive --lazy /dev
  mount --move /run/dev /dev
}

mount_file_systems() {
  local directory setting file
  # Copies of the machine's mounts would keep other programs' loop devices busy.
  findmnt --raw --noheadings --output SOURCE,TARGET | while read -r file directory; do
    if [[ $file = /dev/loop* && $lab/ != "${directory%/}"/* ]]; then umount --lazy "$directory" || true; fi
  done
  mount_cgroups
  mount -t tmpfs run /run
  mount_devices
  for directory in lib log; do mkdir -p $directory && mount --bind $directory /var/$directory; done
  : >resolv.conf
  mount --bind resolv.conf /etc/resolv.conf
  # The kubelet would set these for the whole machine, so it is shown plain files instead.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000 \
    "kernel/random/boot_id=$(cat /proc/sys/kernel/random/uuid)"; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
  done
  mount --make-rshared /
}

configure_network() {
  hostname "$name"
  until ip link show eth0 &>/dev/null; do sleep 0.1; done
  ip link set lo up
  ip address add "$address/24" dev eth0
  ip link set eth0 up
  ip route add 10.96.0.0/24 dev eth0
  ip route add "10.89.$other.0/24" via "10.88.0.$other"
  mkdir -p cni
  rm -rf /var/lib/cni
  cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
 "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.89.$number.0/24"}]]}}]}
END
}

start_control_plane() {
  local token
  token=$(openssl rand -hex 16)
  openssl genrsa -out accounts.key 2048 2>/dev/null
  echo "$token,admin,1,system:masters" >tokens.csv
  daemon etcd --data-dir etcd --unsafe-no-fsync --heartbeat-interval 500 --election-timeout 2500 \
    --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
  daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address $api --advertise-address $api \
    --cert-dir certs --token-auth-file tokens.csv --authorization-mode RBAC --allow-privileged \
    --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer https://kubernetes.default.svc \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --kubelet-preferred-address-types InternalIP --enable-priority-and-fairness=false
  cat >"$KUBECONFIG" <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "lab",
 "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "admin"}}],
 "clusters": [{"name": "lab",
   "cluster": {"server": "https://$api:6443", "certificate-authority": "$HOME/certs/apiserver.crt"}}],
 "users": [{"name": "admin", "user": {"token": "$token"}}]}
END
  until kubectl get --raw /readyz &>/dev/null; do sleep 2; done
  daemon kube-controller-manager --kubeconfig "$KUBECONFIG" --secure-port 0 --leader-elect=false \
    --service-account-private-key-file accounts.key --root-ca-file certs/apiserver.crt --flex-volume-plugin-dir flex
  daemon kube-scheduler --kubeconfig "$KUBECONFIG" --secure-port 0 --leader-elect=false
  printf 'cluster.local {\n bind %s\n kubernetes cluster.local {\n kubeconfig %s lab\n }\n}\n' \
    $api "$KUBECONFIG" >Corefile
  daemon coredns -conf Corefile
  if [ -x "$lab/sidecars/snapshot-controller" ]; then
    kubectl create --filename "$lab/sidecars/crds" >/dev/null
    PATH=$lab/sidecars:$PATH daemon snapshot-controller --kubeconfig "$KUBECONFIG" \
      --feature-gates CSIVolumeGroupSnapshot=true
  fi
}

start_containerd() {
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/load:test"
  restrict_oom_score_adj = true
  stats_collect_period = 60
  cni = { bin_dir = "/usr/lib/cni", conf_dir = "$HOME/cni" }
END
  daemon containerd --config containerd.toml
}

start_kubelet() {
  local archive
  if [ ! -e kubelet.yaml ]; then
    for archive in "$lab"/images/*.tar; do ctr --namespace k8s.io images import "$archive" >/dev/null; done
  fi
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: $address
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
protectKernelDefaults: true
failSwapOn: false
oomScoreAdj: 0
resolvConf: ""
clusterDNS: [$api]
clusterDomain: cluster.local
volumePluginDir: $HOME/flex
imageGCHighThresholdPercent: 100
evictionHard: { memory.available: 100Mi }
END
  # The kubelet exits if containerd is still starting, so it is restarted as systemd would do.
  while :; do
    daemon kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$address" --housekeeping-interval 60s
    wait $! || sleep 1
  done &
  daemon kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --cluster-cidr 10.89.0.0/16 \
    --conntrack-max-per-core 0 --oom-score-adj 0 --healthz-bind-address 127.0.0.1:10256
}

mount_file_systems
configure_network
start_containerd
if [ "$number" = 1 ]; then start_control_plane; fi
start_kubelet
# As the first process, the shell also reaps orphans while it waits.
wait
