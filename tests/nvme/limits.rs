//! A host whose queues hold far more than its limits admit within its timeout.

use pflex_jepsen::nvme::Command;
use rustix::process::Signal;

use crate::{
    kit::io::{MIB, block},
    nvme::fabric::{Fabric, retrying},
};

/// Their reads and writes together could take all of the controller's memory.
const LIMITED: [&str; 3] = ["a", "b", "c"];
const DEPTH: u64 = 20;

#[test]
fn throttled_commands_return_to_the_host_unexecuted_and_do_not_delay_other_volumes() {
    let fabric = Fabric::start();
    let cluster = &fabric.cluster;
    for volume in LIMITED {
        cluster.expect(0, &format!("volume create {volume} --size 64MiB"));
        cluster.expect(0, &format!("volume map {volume} web --bandwidth 1KiB"));
    }
    let mut path = fabric.connect_with_namespace(1, 4);
    let data = block(1).repeat(256);
    let read = |namespace, chunk| Command::for_range(0x02, namespace, chunk * MIB, data.len()).returning(data.len());
    let write = |namespace, chunk| Command::for_range(0x01, namespace, chunk * MIB, data.len());
    // Each of these reads uses up its volume's limit for 17 minutes.
    (2..=4).for_each(|namespace| drop(retrying(|| path.io.run(read(namespace, 0), &[]))));

    let mut expected = Vec::new();
    for (namespace, chunk) in (2..=4).flat_map(|namespace| (0..DEPTH).map(move |chunk| (namespace, chunk))) {
        expected.push((path.io.submit(read(namespace, chunk), &[]).unwrap(), 0x300));
        expected.push((path.io.submit(write(namespace, chunk), &data).unwrap(), 0x300));
    }
    expected.push((path.io.submit(Command::for_range(0x01, 2, 0, 4096), &block(1)).unwrap(), 0x300));
    expected.push((path.io.submit(write(1, 0), &data).unwrap(), 0));
    let completions = expected.iter().map(|_| path.io.complete().unwrap());
    let mut statuses: Vec<_> = completions.filter(|it| it.may_retry).map(|it| (it.command, it.status)).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, expected);

    cluster.expect(0, "volume limits a web --bandwidth 0");
    assert!(retrying(|| path.io.read(2, 0, 4096)) == [0; 4096], "a returned write has landed");
    path.io.write(2, 0, &data).unwrap();

    path.io.submit(write(3, 0), &data).unwrap();
    // Commands start in order, so the write is throttled once this read has completed.
    path.io.read(1, 0, 4096).unwrap();
    cluster.expect(0, "volume unmap b web");
    assert_eq!(path.io.complete().unwrap().status, 0x300, "a write to an unmapped volume has started");

    path.io.submit(write(4, 0), &data).unwrap();
    path.io.read(1, 0, 4096).unwrap();
    cluster.signal("sdc1", Signal::TERM);
    assert_eq!(path.io.complete().unwrap().status, 0x300, "a stopping gateway returns its throttled commands");
}
