# shellcheck shell=bash disable=SC2154  # variables set by previously sourced scripts
# Tools for `make test-telemetry`: Prometheus, VictoriaMetrics, an OTLP collector and Grafana's types. Tools on the PATH
# are used; the others are downloaded into the user's cache, not installed. Source after lib.sh.

tools=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/telemetry
debian_release=trixie # the first whose VictoriaMetrics accepts OTLP; its binaries also run on bookworm
rotel_version=0.0.1a15 grafana_version=13.2.3 typescript_version=5.9.3
react_version=19.2.0 eslint_version=10.17.0 eslint_rules_version=10.0.1

# telemetry_tools: puts prometheus, promtool, victoria-metrics, vmagent and rotel-agent on the PATH.
telemetry_tools() {
  local name absent=()
  PATH=$PATH:$tools/bin:$tools/rotel/rotel
  for name in prometheus promtool; do has "$name" || absent+=("$name"); done
  if ! has victoria-metrics || ! has vmagent; then absent+=(victoria-metrics); fi
  if [ ${#absent[@]} -gt 0 ]; then debian_packages "${absent[@]}"; fi
  has rotel-agent || wheel_of_rotel
}

# debian_packages NAME...: downloads the packages from the machine's mirror and unpacks them. Uses private package
# lists, so the system's apt sources are unchanged.
debian_packages() {
  local dir=$tools/apt mirror name
  say "telemetry: fetching Debian's packages $* into $tools"
  # shellcheck disable=SC2016  # the names are apt's
  mirror=$(apt-get indextargets --format '$(ORIGIN) $(REPO_URI)' 'Created-By: Packages' | awk '$1 == "Debian" { print $2; exit }')
  [ -n "$mirror" ] || die "no Debian apt source is configured: put $* on the PATH"
  mkdir -p "$dir/lists/partial" "$dir/archives/partial" "$tools/bin"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $debian_release main" >"$dir/sources.list"
  cat >"$dir/apt.conf" <<CONFIG
Dir::Etc { SourceList "$dir/sources.list"; SourceParts "/dev/null"; };
Dir::State::Lists "$dir/lists";
Dir::Cache "$dir";
Acquire::Languages "none";
APT::Sandbox::User "$(id -un)";
CONFIG
  (cd "$dir" && export APT_CONFIG=$dir/apt.conf && apt-get update -qq && apt-get download -qq "$@") >&2 || die "apt could not download $*"
  for name in "$@"; do
    dpkg-deb -x "$dir/$name"_*.deb "$dir/$name"
    mv "$dir/$name/usr/bin/$name" "$tools/bin/"
    if [ "$name" = victoria-metrics ]; then mv "$dir/$name/usr/bin/vmagent" "$tools/bin/"; fi
  done
  rm -r "$dir"
}

# The collector binary ships in a wheel and is linked against a specific version of libpython.
wheel_of_rotel() {
  local dir=$tools/rotel
  say "telemetry: fetching the collector rotel into $tools"
  mkdir -p "$dir"
  python3 -m pip download --quiet --no-deps --only-binary=:all: --dest "$dir" "rotel==$rotel_version" >&2 || die "pip could not download rotel"
  python3 -m zipfile --extract "$dir"/rotel-*.whl "$dir"
  rm "$dir"/rotel-*.whl
  chmod +x "$dir/rotel/rotel-agent"
}

# rotel ARGUMENTS...: replaces this shell. Outside Debian, libpython may not be on the loader's search path.
rotel() {
  local library; library=$(python3 -c 'import sysconfig; print(sysconfig.get_config_var("LIBDIR"))')
  LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$library exec rotel-agent "$@"
}

# collector_start GRPC-ADDRESS HTTP-ADDRESS STORE: passes metrics on to VictoriaMetrics, and drops the other signals.
collector_start() {
  ROTEL_EXPORTER_STORE_PROTOCOL=http ROTEL_EXPORTER_STORE_METRICS_ENDPOINT=http://$3/opentelemetry/v1/metrics \
    rotel start --pid-file "$cluster_dir/rotel.pid" --otlp-grpc-endpoint "$1" --otlp-http-endpoint "$2" \
    --exporters store:otlp,nowhere:blackhole --exporters-metrics store --exporters-traces nowhere \
    --exporters-logs nowhere >"$cluster_dir/rotel.log" 2>&1 & started+=($!)
}

# store_start ADDRESS RELABEL-FILE FLAG...: VictoriaMetrics with a container's flags. Only their paths are changed.
store_start() {
  local flags=("${@:3}")
  flags=("${flags[@]/%=\/storage/=$cluster_dir/victoria}")
  flags=("${flags[@]/%=\/etc\/otlp-relabel.yml/=$2}")
  victoria-metrics -httpListenAddr="$1" "${flags[@]}" 2>"$cluster_dir/victoria.log" & started+=($!)
  wait_for 30 VictoriaMetrics curl -sf "http://$1/health"
}

# compose_mount TARGET: prints the file that compose.yaml mounts there.
compose_mount() { echo "$root/$(grep -oP "\./\Kdeploy/[^:]*(?=:$1:)" "$root/compose.yaml")"; }

# compose_store_start ADDRESS: VictoriaMetrics as compose.yaml runs it.
compose_store_start() {
  local flags
  mapfile -t flags < <(sed -n '/^  store:/,/^    volumes:/p' "$root/compose.yaml" | grep -oP '[ []\K-\w[^], ]*')
  store_start "$1" "$(compose_mount /etc/otlp-relabel.yml)" "${flags[@]}"
}

# tile_tools: fetches Grafana's display code, and lints the scripts of grafana/ beside it.
tile_tools() {
  local dir=$tools/tiles-$grafana_version
  if [ ! -e "$dir/node_modules/.package-lock.json" ]; then
    say "telemetry: fetching Grafana's display code and ESLint into $tools"
    mkdir -p "$dir"
    npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$dir" "@grafana/data@$grafana_version" \
      "react@$react_version" "react-dom@$react_version" "eslint@$eslint_version" "@eslint/js@$eslint_rules_version" >&2 ||
      die "npm could not install Grafana's display code"
  fi
  cp "$root/scripts/lib/grafana"/*.mjs "$dir/"
  echo 'import js from "@eslint/js"; export default [js.configs.recommended];' >"$dir/eslint.config.mjs"
  (cd "$dir" && node node_modules/eslint/bin/eslint.js --max-warnings 0 ./*.mjs) >&2 || die "ESLint rejects a script"
}

# tiles STORE SAMPLE-INTERVAL FILE...: prints what each stat panel displays now. Needs tile_tools.
tiles() { node "$tools/tiles-$grafana_version/tiles.mjs" "$@"; }

# check_dashboards FILE...: type-checks each dashboard, including panel options, against Grafana's schema.
check_dashboards() {
  local dir=$tools/schema-$grafana_version file name
  if [ ! -e "$dir/node_modules/typescript" ]; then
    say "telemetry: fetching Grafana's types into $tools"
    mkdir -p "$dir"
    npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$dir" \
      "@grafana/schema@$grafana_version" "typescript@$typescript_version" >&2 || die "npm could not install Grafana's types"
  fi
  rm -f "$dir"/*.ts
  cp "$root/scripts/lib/dashboard-types.ts" "$dir/types.ts"
  for file in "$@"; do
    name=$(basename "$file" .json)
    {
      echo 'import type { DashboardJson, OptionsJson } from "./types";'
      echo "export const dashboard: DashboardJson = $(cat "$file");"
      jq -r '.panels[] | "export const panel\(.id): OptionsJson[\"\(.type)\"] = \(.options);"' "$file"
    } >"$dir/$name.ts"
  done
  (cd "$dir" && node node_modules/typescript/bin/tsc --noEmit --strict --skipLibCheck --target es2022 --module esnext \
    --moduleResolution bundler ./*.ts) >&2 || die "a dashboard does not match Grafana's schema"
}
