//! ext4 and xfs on a volume. The SDC process runs over fake SDSs; `nbdfuse` and a loop device turn its export into a
//! disk. Each file system is created, filled, trimmed, unmounted and checked, then remounted and compared byte by byte.
//!
//! The script runs in its own mount and PID namespaces, which end with this process, so no mount, loop device or
//! `nbdfuse` is left behind. Without root, /dev/fuse or one of the programs, the test is skipped.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "engine/testing/fake_mdm.rs"]
mod fake_mdm;
#[path = "engine/testing/fake_sds/mod.rs"]
mod fake_sds;

use std::path::Path;
use std::process::Stdio;

use fake_mdm::{cluster_map, config, start_mdm};
use fake_sds::FakeCluster;
use pflex_common::net::TlsContext;
use pflex_proto::data::WriteKind;
use pflex_sdc::daemon::run;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

/// mkfs.xfs makes nothing smaller than 300 MiB.
const SIZE: u64 = 320 << 20;
const NAMESPACES: [&str; 10] =
    ["setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"];

/// `$1` is the directory, `$2` the export, `$3` the file system type. The kernel releases the file behind `mount -o
/// loop` shortly after the unmount, so unmounting `nbdfuse` is retried until it succeeds.
const SCRIPT: &str = r#"
set -euo pipefail
cd "$1"; mkdir nbd fs
nbdfuse nbd/disk "$2" & fuse=$!
until [ -e nbd/disk ]; do kill -0 $fuse; sleep 0.05; done
case $3 in
  ext4) make="mkfs.ext4 -q -F"; check="e2fsck -fn" ;;
  xfs) make="mkfs.xfs -q -f"; check="xfs_repair -n" ;;
esac
$make nbd/disk
mount -o loop nbd/disk fs
mkdir fs/deep
openssl enc -aes-128-ctr -pass pass:"$3" -nosalt </dev/zero 2>/dev/null | head -c 40000000 >fs/deep/large || true
for n in $(seq 300); do printf '%s' "$n $3" >"fs/deep/$n"; done
head -c 20000000 fs/deep/large >fs/gone; sync; rm fs/gone
(cd fs; find . -type f -exec sha256sum {} + | sort) >before
[ "$(wc -l <before)" = 301 ]
sync; fstrim -v fs
umount fs
$check nbd/disk
mount -o loop nbd/disk fs
(cd fs; find . -type f -exec sha256sum {} + | sort) >after
cmp before after
umount fs
$check nbd/disk
for n in $(seq 100); do if umount nbd; then break; fi; sleep 0.1; done
wait $fuse
"#;

/// Returns why the test cannot run on this host, if it cannot.
async fn skip_reason() -> Option<String> {
    if !is_root() {
        return Some("mounting needs root".to_owned());
    }
    if !Path::new("/dev/fuse").exists() || !Path::new("/dev/loop-control").exists() {
        return Some("there is no /dev/fuse or no /dev/loop-control".to_owned());
    }
    let probe = format!(
        "mount -t tmpfs none /mnt && losetup --find && {}",
        ["nbdfuse", "mkfs.ext4", "mkfs.xfs", "xfs_repair", "e2fsck", "fstrim", "openssl"]
            .map(|tool| format!("{{ command -v {tool} || exit 9; }}"))
            .join(" && ")
    );
    let output = Command::new(NAMESPACES[0]).args(&NAMESPACES[1..]).args(["bash", "-c", &probe]).output().await;
    let output = output.map_err(|error| error.to_string());
    match output {
        Ok(output) if output.status.success() => None,
        Ok(output) if output.status.code() == Some(9) => {
            Some("a program is missing; scripts/build/setup.sh all installs it".to_owned())
        }
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Some(error),
    }
}

fn is_root() -> bool {
    use std::os::unix::fs::MetadataExt as _;
    std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0)
}

async fn check_file_system(kind: &str) {
    if pflex_testing::skip_for(skip_reason().await) {
        return;
    }
    let cluster = FakeCluster::start(2, 1).await;
    let (mdm, endpoint) = start_mdm(&cluster).await;
    let mut map = cluster_map(&cluster);
    map.volumes[0].size_bytes = SIZE;
    mdm.map.send_replace(map);
    let dir = tempfile::tempdir().unwrap();
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(run(config(&endpoint, dir.path()), TlsContext::plaintext(), shutdown.clone()));
    mdm.registered.subscribe().wait_for(Option::is_some).await.unwrap();
    let uri = format!("nbd+unix:///demo?socket={}", dir.path().join("nbd.sock").display());
    let mut script = Command::new(NAMESPACES[0]);
    script.args(&NAMESPACES[1..]).args(["bash", "-c", SCRIPT, "script", dir.path().to_str().unwrap(), &uri, kind]);
    let output = script.stdin(Stdio::null()).kill_on_drop(true).output().await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{kind}: {}\n{}\n{}", output.status, text(&output.stdout), text(&output.stderr));
    {
        let shared = cluster.shared();
        let zeroed = |kind: WriteKind| kind == WriteKind::Trim || kind == WriteKind::Zero;
        let trimmed = shared.writes.iter().filter(|(kind, ..)| zeroed(*kind)).map(|(_, bytes, _)| u64::from(*bytes));
        let trimmed = trimmed.sum::<u64>();
        println!("{kind}: {} writes, {} MiB of trims", shared.writes.len(), trimmed >> 20);
        assert!(trimmed > SIZE / 2, "fstrim reached the volume: {trimmed}");
        assert!(shared.twice.is_empty(), "executed twice: {:?}", shared.twice);
    }
    shutdown.cancel();
    running.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ext4_works_on_a_volume() {
    check_file_system("ext4").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn xfs_works_on_a_volume() {
    check_file_system("xfs").await;
}
