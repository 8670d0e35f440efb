#!/usr/bin/env bash
# Checks the console's OpenAPI document against a real cluster, in a network namespace that has only a loopback.
# usage: test-openapi.sh [PART...]   client: a generated client; actions: valid requests and roles; planted: a wrong
#                                    schema must be reported; fuzz: schemathesis. Default: all
# EXAMPLES: random requests per operation (10). SEED repeats a run.
# DOCUMENT: a file to use instead of the served one.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"

lab=$root/scripts/test/openapi
[ $# -gt 0 ] || set -- client actions planted fuzz
for part; do [[ $part =~ ^(client|actions|planted|fuzz)$ ]] || die "there is no part '$part'; see the top of $0"; done

key=$({ python3 --version; cat "$lab/requirements.txt"; } | sha256sum)
venv=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/openapi-${key:0:12}
if [ ! -e "$venv/complete" ]; then
  say "test-openapi: installing schemathesis and openapi-python-client into $venv"
  python3 -m venv --clear "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check --requirement "$lab/requirements.txt"
  touch "$venv/complete"
fi

# Generated requests must not be able to make the cluster reach another host.
if [ -z "${PFLEX_OPENAPI_ISOLATED:-}" ]; then
  PFLEX_OPENAPI_ISOLATED=1 exec unshare --map-root-user --net "$0" "$@"
fi
ip link set lo up
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
PATH=$venv/bin:$PATH

# check WHAT COMMAND...: shows the output only if it fails.
check() {
  "${@:2}" >"$cluster_dir/tool.log" 2>&1 || { tail -n 100 "$cluster_dir/tool.log" >&2; die "FAIL $1"; }
  echo "PASS $1"
}

# fuzz DOCUMENT ARGUMENTS...: runs schemathesis, except on the actions that use an address or a path from a request.
# These of its checks are left out:
# - negative_data_rejection: a field accepts a string, a number or a boolean, whichever type the document gives it;
# - positive_data_acceptance: a schema cannot express which names and sizes are valid;
# - unsupported_method, allow_header_conformance: LIST/NAME and LIST/VERB share a route, which takes GET and POST.
fuzz() {
  local excluded='alerts/(webhook|test|email|test-email)|cluster/(add|replace)'
  excluded+='|backup-targets/(create|change)|peers/(invite|add|change)|gateways/enable'
  local checks=not_a_server_error,ignored_auth,status_code_conformance
  checks+=,content_type_conformance,response_schema_conformance
  (cd "$cluster_dir" && schemathesis run "$1" --url "$url" --header "Authorization: Bearer $ADMIN_KEY" \
    --exclude-path-regex "^/api/v1/($excluded)$" \
    --checks "$checks" --max-examples "${EXAMPLES:-10}" --seed "$seed" --max-redirects 0 --request-timeout 60 \
    --generation-database none --suppress-health-check all --no-shrink --no-color "${@:2}")
}

finds_planted_bug() {
  jq '.components.schemas.Volume.properties.size_bytes = {type: "string"}' "$document" >"$cluster_dir/planted.json"
  if fuzz "$cluster_dir/planted.json" --include-path /api/v1/volumes --phases coverage >"$cluster_dir/planted.log"; then
    say "schemathesis accepted a wrong type of size_bytes"
    return 1
  fi
  cat "$cluster_dir/planted.log"
  grep -q 'is not of type "string"' "$cluster_dir/planted.log"
}

cluster_start openapi 22700 --mdm 1
export PFLEX_MDM=${PFLEX_MDM%%,*}
"$pflex" up --mgmt --dir "$cluster_dir" >>"$cluster_dir/up.log" 2>&1
url=http://127.0.0.1:$((5000 + port_offset)) seed=${SEED:-$RANDOM}
ADMIN_KEY=$("$pflex" key create lab-admin --role admin -o name)
OPERATOR_KEY=$("$pflex" key create lab-operator --role operator -o name)
MONITOR_KEY=$("$pflex" key create lab-monitor --role monitor -o name)
export ADMIN_KEY OPERATOR_KEY MONITOR_KEY

served=${DOCUMENT:-$cluster_dir/served.json} document=$cluster_dir/strict.json
wait_for 30 "the console" curl --fail --silent --output "$cluster_dir/served.json" "$url/api/v1/openapi.json"
# A `default` response would let every status pass as documented.
jq 'del(.paths[][].responses.default)' "$served" >"$document"

for part; do
  case $part in
    client)
      check "a client is generated without warnings" openapi-python-client generate --path "$served" --meta none \
        --fail-on-warning --output-path "$cluster_dir/pflex_api"
      check "the generated client" env "PYTHONPATH=$cluster_dir" python3 "$lab/story.py" "$url" ;;
    actions) check "the actions and their roles" env -C "$cluster_dir" python3 "$lab/actions.py" "$document" "$url" ;;
    planted) check "schemathesis reports a planted schema bug" finds_planted_bug ;;
    fuzz)
      check "schemathesis, SEED=$seed" fuzz "$document" --phases coverage,fuzzing
      check "the cluster still accepts changes" "$pflex" domain create after-fuzzing ;;
  esac
done
