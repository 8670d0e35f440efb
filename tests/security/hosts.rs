//! Clusters on three hosts with TLS. Each host has its own address in a temporary network namespace.

use std::{fs, path::Path, process::Command};

use pflex_jepsen::nvme;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

/// The start of each test script, which runs in a private network namespace. `$1` is pflex, `$2` the directory, and
/// `$3` this test program.
const PROLOGUE: &str = r#"
set -euo pipefail
pflex=$1 dir=$2 tests=$3
cd "$dir"
ip link set lo up
for host in 1 2 3; do ip address add "10.99.0.$host/32" dev lo; done
until_so() { awaited=$*; until "$@" >/dev/null 2>&1; do sleep 0.2; done; awaited=; }
finish() {
	# A background job that is signalled before it has started its program runs this trap too, and would end the whole
	# cluster.
	[ $BASHPID = $$ ] || return 0
	echo "the script ended with status $1 at: ${awaited:-$2}"
	[ "$1" = 0 ] || tail -v -n 20 said half 2>/dev/null || true
	kill $(jobs -p) 2>/dev/null || true
	wait
}
trap 'finish $? "$BASH_COMMAND"' EXIT
"#;

/// Test script: sets up a cluster whose certificates and configurations are written by hand.
const MANUAL_SETUP: &str = r#"
export HOME=$dir PFLEX_MDM=10.99.0.1:8001,10.99.0.2:8001,10.99.0.3:8001

members() {
	for id in 1 2 3; do
		printf '[[members]]\nid = %s\napi = "10.99.0.%s:8001"\nraft = "10.99.0.%s:8002"\n' $id $id $id
		printf 'store = "00000000-0000-4000-8000-00000000000%s"\n' $id
	done
}
tls() { printf 'tls_certificates = "%s/host%s"\ndata_plane = "tls"\n' "$dir" "$1"; }
mdms='mdm = ["10.99.0.1:8001", "10.99.0.2:8001", "10.99.0.3:8001"]'

for host in 1 2 3; do
	{
		printf 'cluster = "11111111-1111-4111-8111-111111111111"\nid = %s\ndata_dir = "%s/mdm%s"\n' $host "$dir" $host
		tls $host
		members
	} >mdm$host.toml
	"$pflex" cluster init --config mdm$host.toml >/dev/null
	"$pflex" mdm --config mdm$host.toml 2>mdm$host.log &
done

# Every plain-text request is refused.
! "$pflex" domain create plain --timeout 4s 2>/dev/null || { echo "plain text was taken"; exit 1; }
export PFLEX_TLS=$dir/host1
"$pflex" domain create default --timeout 60s >/dev/null

for host in 1 2; do
	"$pflex" sds add sds$host --domain default >/dev/null
	{
		printf 'name = "sds%s"\n%s\ndata_dir = "%s/sds%s"\n' $host "$mdms" "$dir" $host
		printf 'data = "10.99.0.%s:9700"\ncontrol = "10.99.0.%s:9100"\nmanagement = "10.99.0.%s:9200"\n' $host $host $host
		tls $host
		printf '[[device]]\npath = "%s/disk%s"\nsize_bytes = 1073741824\n' "$dir" $host
	} >sds$host.toml
	"$pflex" sds --config sds$host.toml 2>sds$host.log &
done
until [ "$("$pflex" device list -o json | grep -c '"incarnation"')" = 2 ]; do sleep 0.2; done
"$pflex" pool create default --domain default >/dev/null
"$pflex" sdc add sdc1 >/dev/null
{ printf '%s\ndata_dir = "%s/sdc1"\n' "$mdms" "$dir"; tls 3; } >sdc1.toml
"$pflex" sdc --config sdc1.toml 2>sdc1.log &
"$pflex" volume create db --size 64MiB >/dev/null
"$pflex" volume map db sdc1 --wait --timeout 60s >/dev/null

# The cluster's processes authenticate by certificate, and users must log in.
for user in ada:admin alice:monitor; do
	echo "correct horse" | "$pflex" user create "${user%:*}" --role "${user#*:}" --password-stdin >/dev/null
done
! "$pflex" cluster secure 2>/dev/null || { echo "an anonymous caller could lock itself out"; exit 1; }
echo "correct horse" | "$pflex" login ada --password-stdin
"$pflex" cluster secure
"$pflex" logout
status=0; "$pflex" volume list 2>said || status=$?
[ $status = 5 ] || { echo "an unauthenticated caller got exit status $status: $(cat said)"; exit 1; }
echo "correct horse" | "$pflex" login alice --password-stdin
"$pflex" volume list -o name
kill -9 %4
wait %4 2>/dev/null || true # until it has exited, the killed server holds its ports
"$pflex" sds --config sds1.toml 2>>sds1.log &
until "$pflex" device list -o json | grep -q '"incarnation": 2' && "$pflex" status --check >/dev/null; do sleep 0.2; done
echo "secured and well"
"#;

/// Test script: sets up a cluster with only `init` and join tokens; no certificate or configuration is handwritten.
const JOINING: &str = r#"
export HOME=$dir
token() { "$pflex" cluster join-token create --timeout 60s -o name --role "$@"; }
# Asserts that a command fails with status 5 and this message.
refused() {
	local why=$1 status=0; shift
	"$@" >said 2>&1 || status=$?
	[ $status = 5 ] && grep -q "$why" said || { echo "not refused for '$why' but with $status: $(cat said)"; exit 1; }
}
# A refusal becomes an event only if its MDM is the leader some seconds later, so it is repeated until then.
is_noted() { [[ $("$pflex" event list -o json) = *"$1"* ]]; }
refused_and_noted() { until refused "$@"; is_noted "$1"; do sleep 1; done; }

# Capture the traffic between hosts and the traffic within a host separately.
python3 -c '
import socket
lo = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
lo.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 20)
lo.bind(("lo", 0))
between, inside = open("between", "wb", 0), open("inside", "wb", 0)
while True:
    packet = lo.recv(1 << 17)
    (between if packet[26:28] == bytes([10, 99]) else inside).write(packet)
' &
until_so test -e inside

"$pflex" cluster init --address 10.99.0.1 --data-dir mdm1 -o json >first
"$pflex" mdm --config mdm1/mdm.toml 2>mdm1.log &
for host in 2 3; do
	invitation=$(token mdm)
	"$pflex" mdm --join "$invitation" --data-dir mdm$host --address 10.99.0.$host 2>mdm$host.log &
done
voters() { [ "$("$pflex" cluster status | grep -c '"role": "\(leader\|follower\)"')" = 3 ]; }
until_so voters
"$pflex" mgmt --join "$(token mgmt)" --data-dir mgmt1 2>mgmt1.log &
console=$!
for host in 1 2; do
	invitation=$(token sds)
	"$pflex" sds --join "$invitation" --data-dir sds$host --address 10.99.0.$host --device disk$host --device-size 1GiB 2>sds$host.log &
	server=$!
done
devices() { [ "$("$pflex" device list -o json | grep -c '"incarnation"')" = 2 ]; }
until_so devices
"$pflex" pool create default --domain default >/dev/null
used=$(token sdc)
"$pflex" sdc --join "$used" --data-dir sdc1 --address 10.99.0.3 2>sdc1.log &
until_so "$pflex" sdc show sdc1
"$pflex" volume create db --size 64MiB >/dev/null
"$pflex" volume map db sdc1 --wait --timeout 60s >/dev/null
until_so "$pflex" status --check
qemu-io -f raw -c 'write -P 0x5a 0 8M' -c 'read -P 0x5a 0 8M' nbd://127.0.0.1:8005/db
# Volume moves must use TLS too, or the capture would show the blocks.
cloned() { "$pflex" volume clone db copy || "$pflex" volume show copy; }
until_so cloned
"$pflex" volume flatten copy --wait --timeout 3m >/dev/null
"$pflex" volume map copy sdc1 --wait --timeout 60s >/dev/null
qemu-io -f raw -c 'read -P 0x5a 0 8M' nbd://127.0.0.1:8005/copy
# Servers and MDMs accept a gateway's certificate for its NVMe host.
"$pflex" gateway enable sdc1 --address 127.0.0.1 >/dev/null
"$pflex" host create web --nqn nqn.2014-08.com.example:web --no-auth >/dev/null
"$pflex" volume map copy web >/dev/null
has_namespace() { "$tests" --ignored --exact security::hosts::an_nvme_host_reads_in_the_scripts_namespace >said && grep -q '1 passed' said; }
until_so has_namespace
"$pflex" volume unmap copy web >/dev/null
"$pflex" gateway disable sdc1 --yes >/dev/null

# Each refusal says what to do, and is an event.
until refused "already used by sdc1" "$pflex" sdc --join "$used" --data-dir thief; is_noted "already used by sdc sdc1"; do sleep 1; done
refused_and_noted "is for an sds" "$pflex" sdc --join "$(token sds)" --data-dir thief
late=$(token sdc --ttl 1s)
until_so sh -c "'$pflex' cluster join-token list -o json | grep -q '\"state\": \"over\"'"
refused_and_noted "this token has expired" "$pflex" sdc --join "$late" --data-dir thief
in_plain_text() { for host in 1 2 3; do HOME=/nowhere "$pflex" volume list --mdm 10.99.0.$host:8001; done; }
refused_and_noted "requires TLS from other hosts" in_plain_text
fetch() { curl -sf --cacert mdm1/tls/ca-cert.pem "$@" https://10.99.0.1:8001/metrics >/dev/null; }
fetch --http1.1
! fetch --http1.1 --tls-max 1.2 || { echo "TLS 1.2 was accepted"; exit 1; }
# Only the leader records its refusals as events; every member logs them.
until_so grep -q "request denied: its TLS handshake failed: peer is incompatible" mdm1.log
for http in --http1.1 --http2; do
	! fetch $http -H "Oversized: $(printf 'x%.0s' $(seq 40000))" || { echo "oversized headers were accepted"; exit 1; }
done
# A handshake that stops half-way is closed by the MDM.
(exec 3<>/dev/tcp/10.99.0.1/8001; printf '\x16\x03\x01' >&3; cat <&3 >/dev/null)
until_so grep -q "request denied: .* handshake failed: timed out" mdm1.log
# A client's certificate cannot register a server.
sed "s|$dir/sds1|$dir/thief|; s|^tls_certificates.*|tls_certificates = \"$dir/sdc1/tls\"|; s|10.99.0.1:9|10.99.0.3:9|" sds1/sds.toml >thief.toml
thief_is_noted() { ! "$pflex" sds --config thief.toml 2>thief.log && is_noted "cannot register as sds1"; }
until_so thief_is_noted

# The initial admin password works.
password=$(sed -n 's/.*"password": "\(.*\)".*/\1/p' first)
mkdir trusted; cp mdm1/tls/ca-cert.pem trusted
# A scraper needs only the CA certificate.
for port in 10.99.0.1:8001 10.99.0.1:9200; do
	SSL_CERT_FILE=trusted/ca-cert.pem python3 -c '
import sys, urllib.request
print(urllib.request.urlopen(f"https://{sys.argv[1]}/metrics").read().decode())' $port | grep ^pflex_ >/dev/null
done
echo "$password" | PFLEX_TLS=$dir/trusted "$pflex" login admin --password-stdin --mdm 10.99.0.2:8001
# Later starts ignore the join token. A lost certificate can be reissued, and one that is due is renewed at run time.
kill $server; wait $server || true
rm sds2/tls/server-cert.pem
"$pflex" cluster certify sds sds2 sds2/tls
cp sds2/tls/server-cert.pem before
echo 0 >sds2/tls/renew-at
"$pflex" sds --join "$invitation" --data-dir sds2 2>>sds2.log &
renewed() { ! cmp -s before sds2/tls/server-cert.pem; }
until_so renewed
until_so "$pflex" status --check
# After a CA rotation, processes that do not know the new CA yet still accept its certificates.
"$pflex" cluster authority rotate >/dev/null
"$pflex" sdc --join "$(token sdc)" --data-dir sdc2 --address 10.99.0.2 --set nbd=127.0.0.1:8006 2>sdc2.log &
active() { "$pflex" sdc show sdc2 -o json | grep -q ACTIVE; }
until_so active

# A console authenticates by its own certificate, follows a CA rotation, and loses access once its token is deleted.
console_reads() { curl -s http://127.0.0.1:5000/health | tee health.log | grep -q 'the MDM leader is reachable'; }
until_so console_reads
curl -si --insecure --data-urlencode "password=$password" -d user=admin https://127.0.0.1:5000/login >said
grep -qi '^set-cookie: .*; Secure' said || { echo "no secure cookie over HTTPS: $(head -n 20 said)"; exit 1; }
kill $console; wait $console || true
"$pflex" mgmt --config mgmt1/mgmt.toml 2>>mgmt1.log &
trusts_both() { [ "$(grep -c 'BEGIN CERTIFICATE' mgmt1/tls/ca-cert.pem)" = 2 ]; }
until_so trusts_both
until_so console_reads
"$pflex" cluster join-token delete --yes "$("$pflex" cluster join-token list -o json | jq '.[] | select(.name == "mgmt1").id')"
console_is_blind() { ! console_reads; }
until_so console_is_blind

# Neither data nor secrets cross the network in plain text. The local traffic proves that the capture works.
heard() { LC_ALL=C grep -aqF -- "$1" "$2"; }
data=$(printf 'Z%.0s' $(seq 64))
heard "$data" inside || { echo "the capture misses what was sent"; exit 1; }
for secret in "$data" "$password" "${used%%@*}" "${invitation%%@*}"; do
	[ ${#secret} -ge 8 ] || { echo "'$secret' is no secret"; exit 1; }
	! heard "$secret" between || { echo "visible on the network: $secret"; exit 1; }
done
[ "$(stat -c %s between)" -gt 16777216 ] || { echo "the capture is too short to be whole"; exit 1; }
echo "joined and well"
"#;

/// Test script: migrates a plain-text cluster, as older builds created it, to TLS while IO runs.
const TLS_MIGRATION: &str = r#"
export HOME=$dir PFLEX_MDM=10.99.0.1:8001,10.99.0.2:8001,10.99.0.3:8001
well() { "$pflex" status --check; }

declare -A process
start() { "$pflex" "$1" --config "$2.toml" 2>>"$2.log" & process[$2]=$!; }
stop() { kill "${process[$1]}"; wait "${process[$1]}" || true; }
for host in 1 2 3; do
	{
		printf 'cluster = "11111111-1111-4111-8111-111111111111"\nid = %s\ndata_dir = "%s/mdm%s"\n' $host "$dir" $host
		for id in 1 2 3; do
			printf '[[members]]\nid = %s\napi = "10.99.0.%s:8001"\nraft = "10.99.0.%s:8002"\n' $id $id $id
			printf 'store = "00000000-0000-4000-8000-00000000000%s"\n' $id
		done
	} >mdm$host.toml
	"$pflex" cluster init --config mdm$host.toml >/dev/null 2>&1
	start mdm mdm$host
done
"$pflex" domain create default --timeout 60s >/dev/null
mdms='mdm = ["10.99.0.1:8001", "10.99.0.2:8001", "10.99.0.3:8001"]'
for host in 1 2 3; do
	"$pflex" sds add sds$host --domain default >/dev/null
	{
		printf 'name = "sds%s"\n%s\ndata_dir = "%s/sds%s"\n' $host "$mdms" "$dir" $host
		printf 'data = "10.99.0.%s:9700"\ncontrol = "10.99.0.%s:9100"\nmanagement = "10.99.0.%s:9200"\n' $host $host $host
		printf '[[device]]\npath = "%s/disk%s"\nsize_bytes = 1073741824\n' "$dir" $host
	} >sds$host.toml
	start sds sds$host
done
devices() { [ "$("$pflex" device list -o json | grep -c '"incarnation"')" = 3 ]; }
until_so devices
"$pflex" pool create default --domain default >/dev/null
"$pflex" sdc add sdc1 >/dev/null
printf '%s\ndata_dir = "%s/sdc1"\n' "$mdms" "$dir" >sdc1.toml
start sdc sdc1
"$pflex" volume create db --size 64MiB >/dev/null
"$pflex" volume map db sdc1 --wait --timeout 60s >/dev/null
# A read-only console, which listens only for browsers.
"$pflex" key create console --role monitor --valid 1d -o name >key
printf '%s\ndata_dir = "%s/mgmt1"\nkey_file = "%s/key"\n' "$mdms" "$dir" "$dir" >mgmt1.toml
start mgmt mgmt1
until_so well

# Write and verify continuously. The lines are padded, or the pipe would hold thousands of commands that
# the end of the script has to wait for.
while [ ! -e enough ]; do
	for at in 1 9 17 25 33 41 49; do
		pattern=$((RANDOM % 80 + 1))
		printf '%-900s\n' "write -P $pattern ${at}M 256k" "read -P $pattern ${at}M 256k"
	done
done | qemu-io -f raw nbd://127.0.0.1:8005/db >io 2>&1 &
io=$!
moved() { grep -c ' ops; ' io || true; }
goes_on() { local before=$(moved); until [ "$(moved)" -gt $((before + 50)) ]; do sleep 0.1; done; }
goes_on

# A process that is down blocks the TLS migration, and is named.
stop sds3
"$pflex" cluster secure --dry-run 2>said
grep -q "sds3 would block the TLS migration" said || { echo "the dry run did not name sds3: $(cat said)"; exit 1; }
status=0; "$pflex" cluster secure --timeout 18s 2>said || status=$?
[ $status = 7 ] && grep -q "blocked by sds3" said || { echo "exit status $status: $(cat said)"; exit 1; }
start sds sds3
# Interrupt the migration, and undo it.
"$pflex" cluster secure 2>half & half=$!
# The run before may have taken the first step already, so wait for this run's output too.
begun() { [ -s half ] && grep -qx 'accept\|use' mdm1/tls/mode; }
until_so begun
kill $half; wait $half || true
"$pflex" cluster secure --undo 2>said
grep -q "between hosts is in plain text again" said || { echo "not undone: $(cat said)"; exit 1; }
[ "$(cat */tls/mode | sort -u)" = none ] || { echo "a process is still using TLS"; exit 1; }
goes_on

"$pflex" cluster secure -o json >admin 2>said
[ "$(cat {mdm,sds}[123]/tls/mode {sdc,mgmt}1/tls/mode | sort -u)" = require ] || { echo "a process does not require TLS: $(cat said)"; exit 1; }
password=$(sed -n 's/.*"password": "\(.*\)".*/\1/p' admin)
[ ${#password} -ge 20 ]
python3 -c '
import socket
lo = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
lo.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 20)
lo.bind(("lo", 0))
between, inside = open("between", "wb", 0), open("inside", "wb", 0)
while True:
    packet = lo.recv(1 << 17)
    (between if packet[26:28] == bytes([10, 99]) else inside).write(packet)
' &
until_so test -e inside
goes_on
# Each process keeps its TLS mode across a restart, without a configuration change.
for restarted in mdm2 sds1; do
	until_so well
	stop $restarted
	start ${restarted%[123]} $restarted
done
until_so well
goes_on
touch enough
wait $io
! grep -qi 'fail\|error' io || { echo "IO failed: $(grep -i -m3 'fail\|error' io)"; exit 1; }
qemu-io -f raw -c 'write -P 0x5a 56M 8M' -c 'read -P 0x5a 56M 8M' nbd://127.0.0.1:8005/db >/dev/null
stop sdc1
start sdc sdc1
until_so qemu-io -r -f raw -c 'read -P 0x5a 56M 8M' nbd://127.0.0.1:8005/db

heard() { LC_ALL=C grep -aqF -- "$1" "$2"; }
data=$(printf 'Z%.0s' $(seq 64))
heard "$data" inside || { echo "the capture misses what was sent"; exit 1; }
! heard "$data" between || { echo "blocks are visible on the network"; exit 1; }
[ "$(stat -c %s between)" -gt 16777216 ] || { echo "the capture is too short to be whole"; exit 1; }
status=0; HOME=/nowhere "$pflex" volume list 2>said || status=$?
[ $status = 5 ] && grep -q "requires TLS from other hosts" said || { echo "an unauthenticated caller got exit status $status: $(cat said)"; exit 1; }
"$pflex" volume list -o name
"$pflex" logout
echo "$password" | "$pflex" login admin --password-stdin
echo "encrypted and well"
"#;

/// Test script for wrong clocks: every process reads its wall clock from a file, through the library `$faketime`.
const CLOCKS: &str = r#"
export HOME=$dir
declare -A process
exec_by_clock() {
	exec env LD_PRELOAD="$faketime" FAKETIME_TIMESTAMP_FILE="$dir/${clock:-clock}" FAKETIME_CACHE_DURATION=1 \
		FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 "$pflex" "$@"
}
cli() { (exec_by_clock "$@"); }
start() { for name; do exec_by_clock "${name%?}" --config "$name/${name%?}.toml" 2>>"$name.log" & process[$name]=$!; done; }
power_off() { for name; do kill -9 "${process[$name]}"; wait "${process[$name]}" 2>/dev/null || true; done; }
token() { cli cluster join-token create --timeout 60s -o name --role "$@"; }
join() { local name=$1; shift; cli "${name%?}" --join "$(token "${name%?}")" --data-dir "$name" --no-start "$@"; }
fails_with() { local why=$1; shift; ! "$@" >said 2>&1 && grep -q "$why" said; }
reads() { until_so qemu-io -r -f raw -c 'read -P 0x5a 0 1M' nbd://127.0.0.1:8005/db; until_so cli status --check; }
field() { openssl x509 -noout -in "$1/tls/server-cert.pem" "${@:2}"; }
all="mdm1 mdm2 mdm3 sds1 sds2 sdc1 mgmt1"

echo +0 >clock
cli cluster init --address 10.99.0.1 --data-dir mdm1 >/dev/null
start mdm1
for host in 2 3; do join mdm$host --address 10.99.0.$host; start mdm$host; done
voters() { [ "$(cli cluster status | grep -c '"role": "\(leader\|follower\)"')" = 3 ]; }
until_so voters
for host in 1 2; do join sds$host --address 10.99.0.$host --device disk$host --device-size 1GiB; done
join sdc1 --address 10.99.0.3
join sdc2 --address 10.99.0.2
join mgmt1 --address console.test
start sds1 sds2 sdc1 mgmt1
cli sdc remove sdc2 --yes
devices() { [ "$(cli device list -o json | grep -c '"incarnation"')" = 2 ]; }
until_so devices
cli pool create default --domain default >/dev/null
cli volume create db --size 64MiB >/dev/null
cli volume map db sdc1 --wait --timeout 60s >/dev/null
qemu-io -f raw -c 'write -P 0x5a 0 1M' nbd://127.0.0.1:8005/db
unused=$(token sdc) key=$(cli key create nightly --role monitor --valid 90d -o name) serial=$(field mgmt1 -serial)
lasting=$(cli key create lasting --role monitor --valid 500d -o name)

echo "off for 400 days"
power_off $all
echo +400d >clock
start ${all/mdm3/}
# The expired certificate of an MDM that stays off does not lock the command line out on its host.
PFLEX_TLS=mdm3/tls PFLEX_TOKEN=$lasting cli volume list --timeout 60s >/dev/null
start mdm3
reads
reissued() { [ "$(field mgmt1 -serial)" != "$serial" ]; }
until_so reissued
field mgmt1 -ext subjectAltName | grep DNS:console.test
fails_with "this token has expired" cli sdc --join "$unused" --data-dir late
PFLEX_TOKEN=$key fails_with "this token has expired" cli volume list
cli key create nightly --role monitor --valid 90d >/dev/null
serial=$(field sdc2 -serial)
exec_by_clock sdc --config sdc2/sdc.toml --set nbd=127.0.0.1:8006 2>sdc2.log & process[sdc2]=$!
until_so grep -q "cannot be reissued: .* was removed" sdc2.log
until_so grep -q "rejected this process's certificate" sdc2.log
[ "$(field sdc2 -serial)" = "$serial" ]
power_off sdc2

echo "every clock was 400 days ahead, and one server's now shows 1970"
power_off $all
echo +0 >clock
echo '@1970-01-02 00:00:00' >reset
clock=reset start sds2
start ${all/sds2/}
until_so grep -q "is not valid before .* clock shows 1970" sds2.log
echo +0 >reset
reads

cli cluster init --address 10.99.0.1 --data-dir other --for-service >/dev/null 2>&1
for stale in "" --stale; do
	PFLEX_TLS=other/tls until_so fails_with "not signed by a CA that this process trusts" cli volume list $stale --timeout 1s
done
echo "back and well"
"#;

/// Test script: the only MDM is lost together with its certificates, twice.
const LOST_MDMS: &str = r#"
export HOME=$dir
declare -A process
start() { for name; do "$pflex" "${name%?}" --config "$name/${name%?}.toml" 2>>"$name.log" & process[$name]=$!; done; }
power_off() { for name; do kill -9 "${process[$name]}"; wait "${process[$name]}" 2>/dev/null || true; done; }
token() { "$pflex" cluster join-token create --timeout 60s -o name --role "$@"; }
join() { local name=$1; shift; "$pflex" "${name%?}" --join "$(token "${name%?}")" --data-dir "$name" --no-start "$@"; }
trust() { for name; do cp mdm1/tls/ca-cert.pem "$name/tls/"; rm -f "$name/tls/renew-at"; done; }
reads() { until_so qemu-io -r -f raw -c "read -P $2 0 4M" "nbd://127.0.0.1:8005/$1"; }
fails_with() { local why=$1; shift; ! "$@" >said 2>&1 && grep -q -- "$why" said; }

"$pflex" cluster init --address 10.99.0.1 --data-dir mdm1 >/dev/null
start mdm1
"$pflex" cluster backup before-all --timeout 60s >/dev/null
for host in 1 2; do join sds$host --address 10.99.0.$host --device disk$host --device-size 1GiB; done
join sdc1 --address 10.99.0.3
start sds1 sds2 sdc1
devices() { [ "$("$pflex" device list -o json | grep -c '"incarnation"')" = 2 ]; }
until_so devices
"$pflex" pool create default --domain default >/dev/null
"$pflex" volume create db --size 64MiB >/dev/null
"$pflex" volume map db sdc1 --wait --timeout 60s >/dev/null
qemu-io -f raw -c 'write -P 0x5a 0 4M' nbd://127.0.0.1:8005/db

echo "a backup that knows no server"
power_off mdm1 sds1 sds2 sdc1
mv mdm1 lost && mkdir mdm1 && mv lost/mdm.toml mdm1/
"$pflex" cluster restore before-all --config mdm1/mdm.toml --yes >/dev/null
trust sds1 sds2 sdc1
start mdm1 sdc1
until_so grep -q "does not know this certificate yet" sdc1.log
start sds1
until_so fails_with "--without sds2" "$pflex" cluster end-recovery
start sds2
until_so "$pflex" cluster end-recovery
reads db 0x5a
"$pflex" snapshot create db@first >/dev/null
"$pflex" volume map db@first sdc1 >/dev/null
qemu-io -f raw -c 'write -P 0x5b 0 4M' nbd://127.0.0.1:8005/db

echo "no backup, no configuration, and expired certificates"
power_off mdm1 sds1 sds2 sdc1
printf '#!/bin/sh\nexec env LD_PRELOAD=%s FAKETIME=+400d FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 %s "$@"\n' "$faketime" "$pflex" >later
chmod +x later
pflex=$dir/later
rm -r mdm1
"$pflex" cluster restore --from-servers --ca sds1/tls/ca-cert.pem --address 10.99.0.1 --data-dir mdm1 --config mdm1/mdm.toml --yes
trust sds1 sds2 sdc1
start mdm1 sds1 sds2
until_so "$pflex" cluster end-recovery
start sdc1
reads db 0x5b
reads db@first 0x5a
until_so "$pflex" status --check
echo "rebuilt and well"
"#;

fn certificates(dir: &Path) {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    for host in 1..=3 {
        let dir = dir.join(format!("host{host}"));
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![format!("10.99.0.{host}")]).unwrap();
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("ca-cert.pem"), ca.pem()).unwrap();
        fs::write(dir.join("server-cert.pem"), params.signed_by(&key, &ca).unwrap().pem()).unwrap();
        fs::write(dir.join("server-key.pem"), key.serialize_pem()).unwrap();
    }
}

/// Runs a script in its own network namespace and returns its output, or `None` if namespaces are unavailable.
pub(super) fn run_script(script: &str, dir: &Path, logs: &[&str]) -> Option<String> {
    let has_namespaces =
        Command::new("unshare").args(["--net", "ip", "link"]).output().is_ok_and(|it| it.status.success());
    if pflex_testing::skip_if(!has_namespaces, "network namespaces are unavailable") {
        return None;
    }
    let output = Command::new("timeout")
        .args(["--kill-after=10", "240", "unshare", "--net", "bash", "-c", &format!("{PROLOGUE}{script}"), "story"])
        .args([env!("CARGO_BIN_EXE_pflex"), dir.to_str().unwrap()])
        .arg(std::env::current_exe().unwrap())
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    let logs: String = logs
        .iter()
        .map(|log| fs::read_to_string(dir.join(log).with_extension("log")).unwrap_or_default())
        .map(|log| log.lines().rev().take(8).collect::<Vec<_>>().join("\n") + "\n--\n")
        .collect();
    assert!(output.status.success(), "{printed}\n{logs}");
    Some(printed)
}

#[test]
fn a_cluster_with_manual_certificates_refuses_plain_text() {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let Some(printed) = run_script(MANUAL_SETUP, dir.path(), &["mdm1", "sds1", "sdc1"]) else { return };
    assert!(printed.contains("secured and well") && printed.contains("db"), "{printed}");
}

#[test]
fn three_hosts_join_with_tokens_and_unauthorized_peers_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let logs = ["mdm1", "mdm2", "sds1", "sds2", "sdc1", "mgmt1", "health", "thief"];
    let Some(printed) = run_script(JOINING, dir.path(), &logs) else { return };
    assert!(printed.contains("joined and well"), "{printed}");
}

#[test]
#[ignore = "a step of the script `JOINING`"]
fn an_nvme_host_reads_in_the_scripts_namespace() {
    let host = nvme::Host { nqn: "nqn.2014-08.com.example:web".into(), ..Default::default() };
    let (subsystem, address) = nvme::discover(([127, 0, 0, 1], 8009).into(), &host).unwrap().remove(0);
    let mut controller = nvme::Controller::connect(address, &host, &subsystem).unwrap();
    assert!(controller.io.read(1, 0, 1 << 20).unwrap() == [0x5a; 1 << 20]);
}

#[test]
fn a_plain_text_cluster_migrates_to_tls_under_io() {
    let dir = tempfile::tempdir().unwrap();
    let logs = ["mdm1", "mdm2", "mdm3", "sds1", "sds2", "sds3", "sdc1", "mgmt1"];
    let Some(printed) = run_script(TLS_MIGRATION, dir.path(), &logs) else { return };
    assert!(printed.contains("encrypted and well") && printed.contains("db"), "{printed}");
}

/// Returns the script with `$faketime` set, or `None` if that library is not installed.
fn with_faketime(script: &str) -> Option<String> {
    let mut libraries =
        fs::read_dir("/usr/lib").unwrap().map(|dir| dir.unwrap().path().join("faketime/libfaketimeMT.so.1"));
    let found = libraries.find(|library| library.exists());
    pflex_testing::found_or_skip(found, "libfaketime is not installed")
        .map(|library| format!("faketime={}{script}", library.display()))
}

#[test]
fn a_cluster_comes_back_by_itself_after_400_days_off_and_after_wrong_clocks() {
    let Some(script) = with_faketime(CLOCKS) else { return };
    let dir = tempfile::tempdir().unwrap();
    let logs = ["mdm1", "mdm2", "mdm3", "sds1", "sds2", "sdc1", "sdc2", "mgmt1"];
    let Some(printed) = run_script(&script, dir.path(), &logs) else { return };
    assert!(printed.contains("back and well"), "{printed}");
}

#[test]
fn a_cluster_with_tls_comes_back_from_servers_that_no_backup_knows() {
    let Some(script) = with_faketime(LOST_MDMS) else { return };
    let dir = tempfile::tempdir().unwrap();
    let Some(printed) = run_script(&script, dir.path(), &["mdm1", "sds1", "sds2", "sdc1"]) else { return };
    assert!(printed.contains("rebuilt and well") && printed.contains("users and keys"), "{printed}");
}
