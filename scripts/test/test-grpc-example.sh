#!/usr/bin/env bash
# The Python example of the gRPC guide against a real cluster, whose leader is killed.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/pypi.sh"

tools=grpcio-tools==1.86.1
pinned=(grpcio==1.86.1 protobuf==7.37.1)
# Without a network, pip's retries would take minutes. CI has one.
if [ -z "${CI:-}" ] && ! package $tools "${pinned[@]}" --retries 0; then
  skip test-grpc-example.sh "pip could not install $tools"
  exit 0
fi
package $tools "${pinned[@]}"

cluster_start grpc-example 22400 --sds 2 --device-size 4GiB
unset PFLEX_TLS PFLEX_TOKEN
no_grpc_proxy=127.0.0.1 PYTHONPATH=$cache/$tools:$root/proto:$root/docs/examples \
  python3 -B "$root/scripts/test/grpc_example.py" "$PFLEX_MDM" "$(process_pid "$(leader)")" || die "FAIL the gRPC example"
echo "PASS the gRPC example, while the leader is killed"
