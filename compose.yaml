# A whole cluster with its dashboards on one machine: `docker compose up --detach`. See docs/guides/containers.md.
name: pflex

x-pflex: &pflex
  image: pflex:local
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    PFLEX_FOUNDER: mdm1
    PFLEX_MDM: mdm1:8001,mdm2:8001,mdm3:8001
    PFLEX_TLS: /var/lib/pflex/data/tls
    PFLEX_DEVICE_SIZE: 4GiB
    OTEL_EXPORTER_OTLP_ENDPOINT: http://collector:4317
    OTEL_METRIC_EXPORT_INTERVAL: "2000"
    OTEL_TRACES_EXPORTER: none
    OTEL_LOGS_EXPORTER: none

x-mdm: &mdm
  <<: *pflex
  command: [run, mdm]
  healthcheck: { test: [CMD, pflex-container, probe, "8001"], interval: 5s, start_period: 2m }

x-sds: &sds
  <<: *pflex
  command: [run, sds]
  healthcheck: { test: [CMD, pflex-container, probe, "9200"], interval: 5s, start_period: 2m }

services:
  mdm1:
    <<: *mdm
    build: .
    hostname: mdm1
    volumes: ["mdm1:/var/lib/pflex", "join:/var/lib/pflex-join:ro"]
  mdm2:
    <<: *mdm
    hostname: mdm2
    volumes: ["mdm2:/var/lib/pflex", "join:/var/lib/pflex-join:ro"]
  mdm3:
    <<: *mdm
    hostname: mdm3
    volumes: ["mdm3:/var/lib/pflex", "join:/var/lib/pflex-join:ro"]
  sds1:
    <<: *sds
    hostname: sds1
    volumes: ["sds1:/var/lib/pflex", "join:/var/lib/pflex-join:ro"]
  sds2:
    <<: *sds
    hostname: sds2
    volumes: ["sds2:/var/lib/pflex", "join:/var/lib/pflex-join:ro"]
  sds3:
    <<: *sds
    hostname: sds3
    volumes: ["sds3:/var/lib/pflex", "join:/var/lib/pflex-join:ro"]
  sdc1:
    <<: *pflex
    hostname: sdc1
    # Whoever reaches this port can use the volumes, so it is published on the loopback address only.
    command: [run, sdc, --set, "listen_nbd=0.0.0.0:8005", --set, nbd_require_tls=false]
    healthcheck: { test: [CMD, pflex-container, probe, "8004"], interval: 5s, start_period: 2m }
    ports: ["127.0.0.1:8005:8005"]
    volumes: ["sdc1:/var/lib/pflex", "join:/var/lib/pflex-join:ro"]
  console:
    <<: *pflex
    hostname: console
    command: [run, mgmt]
    healthcheck: { test: [CMD, pflex-container, probe, "5000"], interval: 5s, start_period: 2m }
    ports: ["127.0.0.1:5000:5000"]
    volumes: ["console:/var/lib/pflex", "join:/var/lib/pflex-join:ro"]
  # Creates join tokens with the first MDM's certificate, creates the volume `demo`, and exits.
  populate:
    <<: *pflex
    restart: on-failure
    command: [populate, "mdm:mdm2", "mdm:mdm3", "sds:sds1", "sds:sds2", "sds:sds3", "sdc:sdc1", "mgmt:console"]
    depends_on:
      mdm1: { condition: service_healthy }
    volumes: ["mdm1:/var/lib/pflex:ro", "join:/var/lib/pflex-join"]

  collector:
    image: docker.io/otel/opentelemetry-collector:0.120.0
    restart: unless-stopped
    ports: ["127.0.0.1:4317:4317"]   # for `pflex up --otlp`
    volumes: ["./deploy/container/collector.yaml:/etc/otelcol/config.yaml:ro,z"]
  store:
    image: docker.io/victoriametrics/victoria-metrics:v1.112.0
    restart: unless-stopped
    command:
      - -storageDataPath=/storage
      - -opentelemetry.usePrometheusNaming
      - -relabelConfig=/etc/otlp-relabel.yml
      - -search.latencyOffset=2s
    volumes: ["store:/storage", "./deploy/prometheus/otlp-relabel.yml:/etc/otlp-relabel.yml:ro,z"]
  grafana:
    image: docker.io/grafana/grafana:13.2.3
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/pflex/overview.json
      GF_PLUGINS_PREINSTALL_AUTO_UPDATE: "false"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./deploy/container/datasource.yaml:/etc/grafana/provisioning/datasources/pflex.yaml:ro,z
      - ./deploy/grafana/provisioning.yml:/etc/grafana/provisioning/dashboards/pflex.yaml:ro,z
      - ./deploy/container/dashboards:/var/lib/grafana/dashboards/pflex:ro,z

volumes: { mdm1: {}, mdm2: {}, mdm3: {}, sds1: {}, sds2: {}, sds3: {}, sdc1: {}, console: {}, join: {}, store: {} }
