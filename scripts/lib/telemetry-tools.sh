# shellcheck shell=bash disable=SC2154  # variables of the scripts that are sourced before
# What `make test-telemetry` needs besides a cluster: Prometheus, VictoriaMetrics, an OTLP collector, and Grafana's types. What is on the
# PATH is taken as it is; the rest comes from package registries into the user's cache. Nothing is installed. Sourced after lib.sh.

tools=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/telemetry
debian_release=trixie # the oldest whose VictoriaMetrics takes OTLP; its programs run on the release before, too
rotel_version=0.0.1a15 schema_version=13.2.3 typescript_version=5.9.3

# telemetry_tools: puts prometheus, promtool, victoria-metrics and rotel-agent on the PATH.
telemetry_tools() {
  local name absent=()
  PATH=$PATH:$tools/bin:$tools/rotel/rotel
  for name in prometheus promtool victoria-metrics; do has "$name" || absent+=("$name"); done
  if [ ${#absent[@]} -gt 0 ]; then debian_packages "${absent[@]}"; fi
  has rotel-agent || wheel_of_rotel
}

# debian_packages NAME...: unpacks them. apt does it with lists of its own, so the machine's release and its sources stay as they are;
# the mirror is the machine's.
debian_packages() {
  local dir=$tools/apt mirror name
  say "telemetry: fetching Debian's packages $* into $tools"
  # shellcheck disable=SC2016  # the names are apt's
  mirror=$(apt-get indextargets --format '$(ORIGIN) $(REPO_URI)' 'Created-By: Packages' | awk '$1 == "Debian" { print $2; exit }')
  [ -n "$mirror" ] || die "this is not a Debian with sources for apt: put $* on the PATH"
  mkdir -p "$dir/lists/partial" "$dir/archives/partial" "$tools/bin"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $debian_release main" >"$dir/sources.list"
  cat >"$dir/apt.conf" <<CONFIG
Dir::Etc { SourceList "$dir/sources.list"; SourceParts "/dev/null"; };
Dir::State::Lists "$dir/lists";
Dir::Cache "$dir";
Acquire::Languages "none";
APT::Sandbox::User "$(id -un)";
CONFIG
  (cd "$dir" && export APT_CONFIG=$dir/apt.conf && apt-get update -qq && apt-get download -qq "$@") >&2 || die "apt did not get them"
  for name in "$@"; do
    dpkg-deb -x "$dir/$name"_*.deb "$dir/$name"
    mv "$dir/$name/usr/bin/$name" "$tools/bin/"
  done
  rm -r "$dir"
}

# The collector is a program inside a wheel, one for each version of Python, whose library it is linked with.
wheel_of_rotel() {
  local dir=$tools/rotel
  say "telemetry: fetching the collector rotel into $tools"
  mkdir -p "$dir"
  python3 -m pip download --quiet --no-deps --only-binary=:all: --dest "$dir" "rotel==$rotel_version" >&2 || die "pip did not get it"
  python3 -m zipfile --extract "$dir"/rotel-*.whl "$dir"
  rm "$dir"/rotel-*.whl
  chmod +x "$dir/rotel/rotel-agent"
}

# rotel ARGUMENTS...: replaces this shell. Debian has Python's library where the loader looks, others beside their Python.
rotel() {
  local library; library=$(python3 -c 'import sysconfig; print(sysconfig.get_config_var("LIBDIR"))')
  LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$library exec rotel-agent "$@"
}

# check_dashboards FILE...: whether each is what Grafana's own types allow, down to the options of its panels.
check_dashboards() {
  local dir=$tools/schema file name
  if [ ! -e "$dir/node_modules/typescript" ]; then
    say "telemetry: fetching Grafana's types into $tools"
    mkdir -p "$dir"
    npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$dir" \
      "@grafana/schema@$schema_version" "typescript@$typescript_version" >&2 || die "npm did not get them"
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
    --moduleResolution bundler ./*.ts) >&2 || die "a dashboard is not of Grafana's types"
}
