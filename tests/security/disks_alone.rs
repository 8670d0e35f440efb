//! A cluster with TLS loses one boot disk, and then all of them together with its MDM.

use super::hosts::run_script;

const SCRIPT: &str = r#"
export HOME=$dir
declare -A process
start() { for name; do "$pflex" "${name%?}" --config "$name/${name%?}.toml" 2>>"$name.log" & process[$name]=$!; done; }
lose() { for name; do kill -9 "${process[$name]}"; wait "${process[$name]}" 2>/dev/null || true; rm -r "$name"; done; }
join() {
	local name=$1 token; shift
	token=$("$pflex" cluster join-token create --timeout 60s -o name --role "${name%?}" --name "$name")
	"$pflex" "${name%?}" --join "$token" --data-dir "$name" --no-start "$@"
	start "$name"
}
server() { join "sds$1" --address "10.99.0.$1" --device "disk$1" --device-size 256MiB; }
reads() { until_so qemu-io -r -f raw -c "read -P $2 0 4M" "nbd://127.0.0.1:8005/$1"; }
has() { [ "$("$pflex" device list -o json | grep -c "$1")" = "$2" ]; }

"$pflex" cluster init --address 10.99.0.1 --data-dir mdm1 >/dev/null
start mdm1
server 1
server 2
join sdc1 --address 10.99.0.3
until_so has '"in_service": true' 2
"$pflex" pool create default --domain default >/dev/null
"$pflex" volume create db --size 16MiB >/dev/null
"$pflex" volume map db sdc1 --wait --timeout 60s >/dev/null
qemu-io -f raw -c 'write -P 0x5a 0 4M' nbd://127.0.0.1:8005/db
"$pflex" snapshot create db@first >/dev/null
"$pflex" volume map db@first sdc1 --wait --timeout 60s >/dev/null
reads db@first 0x5a

echo "one server is reinstalled"
lose sds2
qemu-io -f raw -c 'write -P 0x5b 0 4M' nbd://127.0.0.1:8005/db
server 2
until_so has '"incarnation": 2' 1
until_so "$pflex" status --check
has '"incarnation"' 2
# A stolen disk has no certificate and no private key, although it has the catalog.
until_so grep -aq 'pflex catalog' disk1
! grep -aq -e '-----BEGIN' disk1 disk1.journal || { echo "a disk has a certificate or a key"; exit 1; }

echo "only the data disks are left"
lose mdm1 sds1 sds2 sdc1
rm -r .config
restore() {
	"$pflex" cluster restore --from-servers --address 10.99.0.1 --data-dir mdm1 --config mdm1/mdm.toml --yes "$@"
}
head -c 4M /dev/zero >blank
! restore --device blank 2>said && [ ! -e mdm1 ] || { echo "restored from a file that is no device"; exit 1; }
restore --device disk2 >/dev/null
export PFLEX_MDM=10.99.0.1:8001 PFLEX_TLS=$dir/mdm1/tls
start mdm1
server 1
server 2
until_so "$pflex" cluster end-recovery
join sdc1 --address 10.99.0.3
reads db 0x5b
reads db@first 0x5a
until_so "$pflex" status --check
echo "back from the disks"
"#;

#[test]
fn a_cluster_with_tls_comes_back_from_its_data_disks_alone() {
    let dir = tempfile::tempdir().unwrap();
    let Some(printed) = run_script(SCRIPT, dir.path(), &["mdm1", "sds1", "sds2", "sdc1"]) else { return };
    assert!(printed.contains("back from the disks"), "{printed}");
}
