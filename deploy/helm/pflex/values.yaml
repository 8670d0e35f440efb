# docs/guides/kubernetes.md explains the tasks. `helm upgrade --reuse-values` ignores this file, so the templates must
# work without the values that an earlier chart lacked.
image:
  # Built from the project's Dockerfile and pushed to a registry of yours.
  repository: pflex
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Store everything on these nodes, with no other StorageClass. Each entry is one server, and replaces `sds.replicas` and
# `sds.devices.count`. The first entries also hold the MDMs and the console. Add entries only at the end.
#   - name: node1                          # the node's label kubernetes.io/hostname
#     devices: [/dev/disk/by-path/SLOT]    # blank disks under stable names, the same number in each entry
nodes: []

# Install only the CSI driver, for a cluster that runs elsewhere.
external:
  # The MDMs' addresses, as HOST:PORT.
  mdm: []
  # A Secret with `ca-cert.pem`, and with `api-key` of the role operator.
  secret: ""
  # A Secret with `api-key` of the role admin, with which nodes join by themselves. Without it, you create their tokens.
  adminSecret: ""

clusterDomain: cluster.local
# "[::]" where pods have IPv6 addresses.
listen: 0.0.0.0
# No two pods of a role share this label's value. topology.kubernetes.io/zone spreads them over zones.
topologyKey: kubernetes.io/hostname
# The operator puts each server and MDM into the fault set that this label of its node names, such as
# topology.kubernetes.io/zone. Empty: set none.
faultSetLabel: ""
# `preferred` allows a trial on a single node, which then holds every replica.
antiAffinity: required
# Environment variables for all daemons, such as OTEL_EXPORTER_OTLP_ENDPOINT.
env: {}
# For the unprivileged pods that use directories or disks of a node. Where SELinux is enforcing: { type: spc_t }.
seLinuxOptions: {}

# Each role also takes `nodeSelector`, `tolerations` and `priorityClassName`. `state` is the volume of its data
# directory; an empty class is the default one.
mdm:
  replicas: 3
  state: { size: 10Gi, storageClass: "" }
  resources: { requests: { cpu: 500m, memory: 1Gi } }
sds:
  replicas: 3
  # Unconverted devices of release 0.4.0 keep their metadata here: they need an SSD class, and 2.5Gi per TiB.
  state: { size: 10Gi, storageClass: "" }
  # Raw block volumes of each server. They must be blank. `group` is the id of the group that may write to them on the
  # node, usually `disk`.
  devices: { count: 1, size: 100Gi, storageClass: "", group: 6 }
  # A server sizes its caches to fit `limits.memory`. Without a limit, it grows by about 1.4 GiB per TiB in use, up to
  # 4 GiB plus its chunk index; raise the request with the devices.
  resources: { requests: { cpu: "1", memory: 2Gi } }
# Clients that serve NBD over the network. Claims do not need them.
sdc:
  replicas: 1
  state: { size: 1Gi, storageClass: "" }
  # With neither of these, NBD is reached by `kubectl port-forward` only.
  nbd:
    # A Secret with ca.crt, tls.crt and tls.key. NBD clients need a certificate signed by that CA.
    tlsSecret: ""
    # Serve every pod that reaches the port, in plain text.
    insecure: false
  resources: { requests: { cpu: 500m, memory: 512Mi } }
mgmt:
  replicas: 1
  state: { size: 1Gi, storageClass: "" }
  resources: { requests: { cpu: 100m, memory: 128Mi } }

# Joins new pods, creates the pool, and restarts outdated MDMs and servers while that is safe.
operator:
  enabled: true
  resources: { requests: { cpu: 10m, memory: 32Mi } }

# The first pool. An empty name creates none. A scheme like "4+2" in `erasure` replaces the copies.
pool: { name: default, copies: 2, erasure: "" }

csi:
  enabled: true
  # A second release in the same Kubernetes cluster needs another name, and other ports here and in `client`.
  driverName: csi.pflex.io
  kubeletDir: /var/lib/kubelet
  # The nodes' kernel modules, to load ublk_drv or nbd. Empty: use only drivers that are already loaded.
  modulesDir: /lib/modules
  # true, false, or auto: if the CRDs exist at `helm install` or `helm upgrade`.
  snapshots: auto
  groupSnapshots: auto
  # The namespaces in which the provisioner may read Secrets, for the keys of encrypted volumes. "*" means all.
  secretNamespaces: []
  images:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.0.2
    attacher: registry.k8s.io/sig-storage/csi-attacher:v4.10.0
    resizer: registry.k8s.io/sig-storage/csi-resizer:v2.0.0
    snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.4.0
    registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
  sidecarResources: { requests: { cpu: 10m, memory: 32Mi } }
  # Also takes `nodeSelector`, `tolerations` and `priorityClassName`.
  controller:
    replicas: 2
    resources: { requests: { cpu: 20m, memory: 32Mi } }
  # For the pods on each node, and the default for MDMs, servers and the controller.
  priorityClassName: system-node-critical
  # A ResourceQuota that admits the system priority classes to the namespace: true, false, or auto: on GKE.
  priorityQuota: auto
  # The remaining values of `csi` are for the node plugin's DaemonSet.
  nodeSelector: {}
  tolerations: [{ operator: Exists }]
  # The plugin's /health and /metrics, at the node's address.
  metricsPort: 8705
  # Set no memory limit for `attach`: the kernel needs that container to write dirty pages.
  resources:
    plugin: { requests: { cpu: 10m, memory: 32Mi } }
    attach: { requests: { cpu: 100m, memory: 64Mi } }

# The client (SDC) on each node, which carries the IO of the node's claims. It has the tolerations and priority class
# of `csi`.
client:
  # A client's name is this prefix and its node's name. Kubernetes clusters that share a pflex cluster need different
  # prefixes. Do not change it later.
  namePrefix: k8s-
  # Empty: `csi.nodeSelector`. The plugin runs only where a client does.
  nodeSelector: {}
  # Host ports. A client from the Debian package uses 8003 to 8005.
  ports: { control: 8703, management: 8704 }
  resources: { requests: { cpu: 100m, memory: 256Mi } }

# Named after the release. Kubernetes refuses changes to its parameters, reclaim policy and binding mode.
storageClass:
  create: true
  default: false
  # pool, iopsLimit, bandwidthLimit, encrypted, backupSchedule, csi.storage.k8s.io/fstype
  parameters: {}
  # Encrypts the class's volumes with the entry `key` of this Secret, in the release's namespace.
  keySecret: ""
  reclaimPolicy: Delete
  volumeBindingMode: Immediate
  mountOptions: []

# The VolumeSnapshotClass and VolumeGroupSnapshotClass, also named after the release.
snapshotClass:
  create: true
  default: false
  deletionPolicy: Delete
