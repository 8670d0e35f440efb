# shellcheck shell=bash
join sds --address 10.99.0.1 --device disk --device-size 1GiB
# A self-contained device would block the downgrade that is checked at the end.
sed -i '/^\[\[device\]\]/a self_contained = false' sds/sds.toml
join sdc --address 10.99.0.1
start sds
start sdc
await is_active sds
await is_active sdc
monitor=$(pflex key create look --role monitor -o name)
operator=$(pflex key create night-shift --role operator -o name)
# A LogFilterRequest with the filter `off`.
printf '\0\0\0\0\5\n\3off' >request
has_event() {
  pflex event list -o json | jq -e --arg object "$1" \
    'any(.kind == "log.filter" and .object == $object and .what == "log filter set to off" and (.who | contains("night-shift")))'
}

for port in 9100 8003; do
  expect 0 'grpc-status: 7' curl -si --no-alpn --http2-prior-knowledge --cacert ca/ca-cert.pem -H content-type:application/grpc \
    --data-binary @request "https://10.99.0.1:$port/pflex.v1.Process/LogFilter"
done
for role in mdm sds sdc; do
  PFLEX_TOKEN=$monitor expect 5 operator remote log-level off --of "${role}1"
  PFLEX_TOKEN=$monitor expect 0 info remote log-level --of "${role}1"
  PFLEX_TOKEN=$operator expect 2 "is not a log level" remote log-level loud --of "${role}1"
  PFLEX_TOKEN=$operator expect 0 "1 *off" remote log-level off --of "${role}1"
  await has_event "$role ${role}1"
  expect 0 night-shift grep "log filter changed" "$role.log"
done
