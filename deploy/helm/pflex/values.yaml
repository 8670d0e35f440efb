image:
  # Built from the project's Dockerfile and pushed to a registry of yours.
  repository: pflex
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

clusterDomain: cluster.local
# "[::]" where pods have IPv6 addresses.
listen: 0.0.0.0
# No two pods of a role share this label's value. topology.kubernetes.io/zone spreads them over zones.
topologyKey: kubernetes.io/hostname
# `preferred` lets a trial run on one node, which then holds every copy.
antiAffinity: required
# Variables of all daemons, such as OTEL_EXPORTER_OTLP_ENDPOINT.
env: {}

# Each role also takes `nodeSelector` and `tolerations`. `state` is the volume of its data directory; an empty class is the default one.
mdm:
  replicas: 3
  state: { size: 10Gi, storageClass: "" }
  resources: { requests: { cpu: 500m, memory: 1Gi } }
sds:
  replicas: 3
  state: { size: 10Gi, storageClass: "" }
  # Raw block volumes of each server. They must be blank.
  devices: { count: 1, size: 100Gi, storageClass: "" }
  resources: { requests: { cpu: "1", memory: 2Gi } }
sdc:
  replicas: 1
  state: { size: 1Gi, storageClass: "" }
  # With neither of these, NBD is reached by `kubectl port-forward` only.
  nbd:
    # A Secret with ca.crt, tls.crt and tls.key. Clients need a certificate of that authority.
    tlsSecret: ""
    # Serve every pod that reaches the port, in plain text.
    insecure: false
  resources: { requests: { cpu: 500m, memory: 512Mi } }
mgmt:
  replicas: 1
  state: { size: 1Gi, storageClass: "" }
  resources: { requests: { cpu: 100m, memory: 128Mi } }
