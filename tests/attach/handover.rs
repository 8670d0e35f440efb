//! A volume passes between two hosts: by `--take-over`, or by `--shared` as in a live migration.

use std::{
    fs::File,
    io::{BufRead as _, BufReader},
    os::unix::fs::FileExt as _,
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use pflex_admin::mapping::REVOKED_WITHIN_MS;
use pflex_proto::pb::AttachDriver;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    attach::{
        host::{Host, has_block, open_direct, size_of, write_block},
        node::Node,
    },
    kit::{
        io::{MIB, block, eventually},
        relay::Relay,
        stderr,
    },
};

const TWO_CLIENTS: &str = "--mdm 1 --sds 2 --sdc 2";
/// Longer than the default timeout of a command.
const OBSERVATION: Duration = Duration::from_secs(17);

fn volume(host: &Host) -> Value {
    host.json("volume show db -o json")
}

fn has_driver(name: &str) -> bool {
    pflex_attach::check_driver(if name == "ublk" { AttachDriver::Ublk } else { AttachDriver::Nbd }).is_ok()
}

/// Reads the first block through the page cache.
fn cached_block(file: &File) -> std::io::Result<Vec<u8>> {
    let mut read = block(0);
    file.read_exact_at(&mut read, 0).map(|()| read)
}

/// Attaches the volume with `flags`, and overwrites the stamp `before` with the next one.
#[track_caller]
fn continue_on(node: &Node<'_>, flags: &str, before: u64) -> File {
    let device = open_direct(&node.attach(flags));
    assert!(has_block(&device, 0, before), "the volume does not have stamp {before}");
    write_block(&device, 0, before + 1).unwrap();
    device
}

fn kill_leader(host: &Host) {
    host.kill(&format!("mdm{}", host.json("cluster status -o json")["leader"]));
}

/// Starts a take-over, and returns once it says that it waits for the servers.
#[track_caller]
fn start_waiting_take_over(node: &Node<'_>) -> Child {
    let mut child = node.attach_command("--take-over").stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
    let mut said = Vec::new();
    let mut lines = lines.map(Result::unwrap).inspect(|line| said.push(line.clone()));
    let waits = lines.any(|line| line.contains("waiting until no server"));
    assert!(waits, "the take-over did not wait, but ended with {:?}: {said:?}", child.wait());
    child
}

#[test]
fn a_live_or_frozen_host_is_fenced_and_its_old_device_never_works_again() {
    let Some(host) = Host::start(TWO_CLIENTS) else { return };
    let [one, two] = Node::pair(&host);
    let first = continue_on(&one, "", 0);
    let cached = File::open(one.path()).unwrap();
    assert!(cached_block(&cached).unwrap() == block(1));
    let second = continue_on(&two, "--take-over", 1);
    write_block(&first, 0, 99).unwrap_err();
    eventually("the cached block is dropped", || cached_block(&cached).err());
    assert_eq!(one.try_attach("").status.code(), Some(4));

    // Only a take-over replaces a failed device that is still open.
    assert_eq!(one.try_attach("--shared").status.code(), Some(4));
    one.expect(0, "volume detach db --force");

    // Options that cannot be met revoke nothing.
    for driver in ["ublk", "nbd"].into_iter().filter(|name| !has_driver(name)) {
        one.expect(4, &format!("volume attach db --take-over --sdc sdc1 --driver {driver}"));
    }
    let third = continue_on(&one, "--shared", 2);
    assert_eq!(one.try_attach("--take-over --read-only").status.code(), Some(4));
    one.expect(4, "volume attach db --take-over --sdc sdc2");
    assert_eq!(one.try_attach("--take-over --shared").status.code(), Some(2));
    write_block(&first, 0, 99).unwrap_err();
    assert!(has_block(&second, 0, 3));

    // A host that has the volume attached keeps its device.
    host.signal("sdc2", Signal::STOP);
    let late = thread::spawn(move || write_block(&second, 0, 99));
    one.attach("--take-over");
    write_block(&third, 0, 4).unwrap();
    host.signal("sdc2", Signal::CONT);
    late.join().unwrap().unwrap_err();

    let epoch = volume(&host)["epoch"].take();
    two.expect(0, "volume detach db");
    assert_eq!(two.run("volume attachments -o name").stdout, b"");
    let after = volume(&host);
    assert_eq!((&after["mapped_to"], &after["epoch"]), (&json!(["sdc1"]), &epoch));
    assert!(has_block(&third, 0, 4));
}

#[test]
fn a_host_that_has_not_noticed_its_revocation_gets_no_device_and_then_a_new_one() {
    let Some(host) = Host::start(TWO_CLIENTS) else { return };
    let mdm = host.at(8001);
    let config = host.dir().join("sdc1/config.toml");
    let to_mdm = Relay::to(mdm, Vec::new());
    host.kill("sdc1");
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, text.replace(&mdm.to_string(), &to_mdm.address().to_string())).unwrap();
    // The cached addresses would bypass the relay.
    drop(std::fs::remove_file(host.dir().join("sdc1/data/mdms")));
    let _client = host.start_daemon("sdc1");
    let [one, two] = Node::pair(&host);
    eventually("the client is back", || one.try_attach("").status.success().then_some(()));
    let old = continue_on(&one, "", 0);

    to_mdm.drop_all_packets(true);
    let owner = continue_on(&two, "--take-over", 1);
    let late = old.try_clone().map(|old| thread::spawn(move || write_block(&old, 0, 99))).unwrap();
    for flags in ["--shared", "--take-over"] {
        // On a slow machine, another step may exceed the timeout first.
        eventually("the attach is refused", || {
            let output = one.try_attach(&format!("{flags} --timeout 2s"));
            assert!(!output.status.success(), "{flags} returned the revoked device");
            stderr(&output).contains("has not learned").then_some(())
        });
    }
    write_block(&owner, 0, 3).unwrap();

    to_mdm.drop_all_packets(false);
    let new = continue_on(&one, "--take-over --timeout 2m", 3);
    late.join().unwrap().unwrap_err();
    write_block(&old, 0, 99).unwrap_err();
    write_block(&owner, 0, 99).unwrap_err();
    assert!(has_block(&new, 0, 4));
}

#[test]
fn of_two_simultaneous_take_overs_one_writer_remains() {
    let Some(host) = Host::start(TWO_CLIENTS) else { return };
    let nodes = Node::pair(&host);
    // Neither host has the volume, then one has, then both have.
    for is_shared in [false, false, true, true] {
        nodes.iter().filter(|_| is_shared).for_each(|node| drop(node.attach("--shared")));
        let outputs = thread::scope(|scope| {
            nodes.each_ref().map(|node| scope.spawn(|| node.try_attach("--take-over"))).map(|it| it.join().unwrap())
        });
        assert!(outputs.iter().all(|output| matches!(output.status.code(), Some(0 | 4))), "{outputs:?}");
        let writes = |node: &Node<'_>| {
            let device = File::options().write(true).open(node.path());
            device.and_then(|device| write_block(&device, 0, 1).and_then(|()| device.sync_all())).is_ok()
        };
        let writers: Vec<_> = nodes.iter().zip(&outputs).filter(|(node, _)| writes(node)).map(|(_, it)| it).collect();
        assert!(matches!(writers[..], [winner] if winner.status.success()), "{} writers: {outputs:?}", writers.len());
    }
}

#[test]
fn handovers_outlast_a_frozen_server_interruptions_and_changes_of_the_leader() {
    let Some(host) = Host::start("--mdm 3 --sds 2 --sdc 2") else { return };
    host.expect(0, "pool set-copies default 1 --yes --wait");
    let [one, two] = Node::pair(&host);
    let old = continue_on(&one, "", 0);
    kill_leader(&host);
    // With a mapping that exists already, the MDM holds nothing back, and only the command's own wait protects.
    let new = continue_on(&two, "--shared", 1);
    host.up(0);

    host.signal("sds2", Signal::STOP);
    let revoked = Instant::now();
    let mut interrupted = start_waiting_take_over(&two);
    eventually("the mapping is removed", || (volume(&host)["mapped_to"] == json!(["sdc2"])).then_some(()));
    interrupted.kill().and_then(|()| interrupted.wait()).unwrap();
    let mut take_over = start_waiting_take_over(&two);
    kill_leader(&host);
    thread::sleep(OBSERVATION);
    let ended = take_over.try_wait().unwrap();
    assert!(ended.is_none() || revoked.elapsed() >= Duration::from_millis(REVOKED_WITHIN_MS), "{ended:?}");
    host.signal("sds2", Signal::CONT);
    let output = take_over.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    write_block(&old, 0, 99).unwrap_err();
    assert!(has_block(&new, 0, 2));

    drop(new);
    host.up(0);
    kill_leader(&host);
    two.expect(0, "volume detach db");
    assert_eq!(volume(&host)["mapped_to"], json!([]));
}

#[test]
fn a_device_that_stayed_attached_has_the_data_and_size_that_another_host_left() {
    let Some(host) = Host::start(TWO_CLIENTS) else { return };
    let [one, two] = Node::pair(&host);
    // The kernel keeps the cache for as long as any process has the device open.
    let cached = File::open(one.attach("")).unwrap();
    for (stamp, flags) in (0..).zip(["--shared", "--take-over", ""]) {
        assert!(cached_block(&cached).unwrap() == block(stamp));
        drop(continue_on(&two, "--shared", stamp));
        two.expect(0, "volume detach db");
        assert!(cached_block(&cached).unwrap() == block(stamp), "the block was not cached");
        one.attach(flags);
        assert!(cached_block(&cached).unwrap() == block(stamp + 1), "`attach {flags}` kept the cache");
    }

    host.signal("sdc1", Signal::STOP);
    two.expect(0, "volume resize db --size 32MiB --wait");
    one.expect(7, "volume resize db --size 32MiB --wait --timeout 4s");
    host.signal("sdc1", Signal::CONT);
    one.expect(0, "volume resize db --size 48MiB --wait --timeout 2m");
    assert_eq!(size_of(&one.path()), 48 * MIB);
    host.refuses(4, "volume unmap db --unused --include-silent", "sdc1 has db attached");
}
