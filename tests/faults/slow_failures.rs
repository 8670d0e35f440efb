//! Parts of a host that hang instead of failing: a log's reader, and the last write of a killed server.

use std::{
    fs::File,
    io::Write as _,
    os::{fd::OwnedFd, unix::net::UnixStream},
};

use crate::kit::{
    Cluster, Daemon,
    io::{block, disk, eventually, expect_block},
};

#[test]
fn a_server_waits_for_the_lock_that_its_predecessor_has_left_and_serves_while_nobody_reads_its_log() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    cluster.kill("sds1");
    cluster.wait_until_dead("sds1");
    let journal = File::open(cluster.dir().join("sds1/device0.journal")).unwrap();
    journal.lock().unwrap();
    let incarnation = cluster.incarnation("sds1");
    let (waiting, log) = cluster.start_daemon_with_log("sds1");
    eventually("the server waits", || std::fs::read_to_string(&log).ok()?.find("waiting until the device"));
    journal.unlock().unwrap();
    eventually("the server opens its device", || (cluster.incarnation("sds1") > incarnation).then_some(()));
    drop(waiting);

    // As under journald, the log is a socket.
    let (_unread, mut socket) = UnixStream::pair().unwrap();
    socket.set_nonblocking(true).unwrap();
    while socket.write(&[0]).is_ok() {}
    socket.set_nonblocking(false).unwrap();
    let mut command = cluster.daemon_command(env!("CARGO_BIN_EXE_pflex"), "sds1");
    command.stderr(OwnedFd::from(socket));
    let incarnation = cluster.incarnation("sds1");
    let _server = Daemon::start(command);
    eventually("the server opens its device", || (cluster.incarnation("sds1") > incarnation).then_some(()));
    eventually("the cluster is healthy", || cluster.run("status --check", &[]).status.success().then_some(()));
    cluster.kill("sds2");
    let mut disk = disk(&cluster);
    disk.write(0, &block(1), true).unwrap();
    expect_block(&mut disk, 0, 1);
}
