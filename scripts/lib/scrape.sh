# shellcheck shell=bash disable=SC2154  # variables set by previously sourced scripts
# A Prometheus that scrapes the script's cluster and evaluates the project's alerts without their `for` delays. Source
# after cluster.sh and telemetry-tools.sh.

started=() # background processes that started_end stops

started_end() {
  local pid
  for pid in "${started[@]}"; do
    if kill "$pid" 2>/dev/null; then wait "$pid" 2>/dev/null || true; fi
  done
}
scraped=''

# scrape_start ADDRESS: returns once it has scraped all processes of the cluster.
scrape_start() {
  local dir=$cluster_dir/prometheus port targets=''
  scraped=$1
  for port in 8001 8011 8021 9200 9201 9202 8004; do targets+="\"127.0.0.1:$((port + port_offset))\","; done
  mkdir "$dir"
  sed '/^ *for: /d' "$root/deploy/prometheus/pflex-rules.yml" >"$dir/rules.yml"
  cat >"$dir/prometheus.yml" <<CONFIG
global: { scrape_interval: 2s, evaluation_interval: 2s }
rule_files: [rules.yml]
scrape_configs: [{ job_name: pflex, static_configs: [{ targets: [$targets] }] }]
CONFIG
  prometheus --config.file="$dir/prometheus.yml" --storage.tsdb.path="$dir/data" --web.listen-address="$scraped" \
    2>"$dir/log" & started+=($!)
  wait_for 30 "series of all seven processes" answers "$scraped" 'count(up{job="pflex"} == 1) == 7'
}

receiver_url=''

# receiver_start ADDRESS RELAY-ADDRESS: starts a Prometheus that scrapes nothing, and sets receiver_url to the URL at
# which it takes metrics by http/protobuf. Debian builds Prometheus without its OTLP receiver. With such a build, vmagent
# relays each sample by remote write, so that the queries still run on Prometheus's engine.
# shellcheck disable=SC2034  # the sourcing script reads receiver_url
receiver_start() {
  local dir=$cluster_dir/receiver enable=--web.enable-otlp-receiver
  mkdir "$dir"
  receiver_url=http://$1/api/v1/otlp/v1/metrics
  if [[ $(prometheus --help 2>&1) != *web.enable-otlp-receiver* ]]; then
    say "telemetry: this Prometheus has no OTLP receiver, so vmagent relays the samples"
    enable=--web.enable-remote-write-receiver receiver_url=http://$2/opentelemetry/v1/metrics
    vmagent -httpListenAddr="$2" -opentelemetry.usePrometheusNaming -remoteWrite.url="http://$1/api/v1/write" \
      -remoteWrite.relabelConfig="$root/deploy/prometheus/otlp-relabel.yml" -remoteWrite.forcePromProto \
      -remoteWrite.queues=1 -remoteWrite.tmpDataPath="$dir/relay" 2>"$dir/relay.log" & started+=($!)
    wait_for 30 vmagent curl -sf "http://$2/health"
  fi
  prometheus --config.file=/dev/null --storage.tsdb.path="$dir/data" --web.listen-address="$1" "$enable" \
    2>"$dir/log" & started+=($!)
  wait_for 30 "the receiving Prometheus" curl -sf "http://$1/-/ready"
}

# ask STORE QUERY: prints the number of series returned, or the error of a rejected query.
ask() {
  local answer; answer=$(curl -s --max-time 10 "http://$1/api/v1/query" --data-urlencode "query=$2") || return
  jq -er 'if .status == "success" then .data.result | map(select(.value[1] != "NaN")) | length else error(.error) end' <<<"$answer"
}
answers() { [ "$(ask "$1" "$2")" -gt 0 ]; }

# Prints the names of the firing alerts.
alerts() { curl -s --max-time 10 "http://$scraped/api/v1/alerts" | jq -er '[.data.alerts[].labels.alertname] | unique | join(" ")'; }
raised() { [[ " $(alerts) " == *" $1 "* ]]; }
