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
# `preferred` allows a trial on a single node, which then holds every replica.
antiAffinity: required
# Environment variables for all daemons, such as OTEL_EXPORTER_OTLP_ENDPOINT.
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
    # A Secret with ca.crt, tls.crt and tls.key. NBD clients need a certificate signed by that CA.
    tlsSecret: ""
    # Serve every pod that reaches the port, in plain text.
    insecure: false
  resources: { requests: { cpu: 500m, memory: 512Mi } }
mgmt:
  replicas: 1
  state: { size: 1Gi, storageClass: "" }
  resources: { requests: { cpu: 100m, memory: 128Mi } }
