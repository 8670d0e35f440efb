//! Random sequences of all volume operations agree with the model, while processes are killed in the middle of
//! commands.
//!
//! `PFLEX_SEED` repeats a sequence, and `PFLEX_STEPS` makes it longer.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread,
    time::Duration,
};

use pflex_jepsen::nbd::NbdClient;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;

use crate::{
    kit::{
        Cluster,
        io::{BLOCK, MIB, TIMEOUT, block, eventually, number, wait_for_json},
    },
    volumes::content_model::{MAX_BLOCKS, Model, POOLS, Step, Volume, blocks_held},
};

fn variable(name: &str, default: u64) -> u64 {
    let value = std::env::var(name).map_or(default, |text| text.parse().unwrap());
    println!("{name}={value}");
    value
}

#[test]
fn random_operations_with_crashes_agree_with_the_model() {
    let mut random =
        StdRng::seed_from_u64(pflex_proto::test_seed::seed_from_env().unwrap_or(std::process::id().into()));
    let (cluster, mut model) = start();
    let first_trees = ["v", "w"].map(|name| tree_of(&cluster, name));
    let mut mapped = BTreeSet::new();
    for number in 1..=variable("PFLEX_STEPS", 100) {
        map_new(&cluster, &model, &mut mapped);
        if number % 10 == 0 {
            assert_eq!(differences(&cluster, &model), [""; 0]);
        }
        let step = model.choose(&mut random, number);
        println!("{number}: {step:?}");
        let crashes = step.command().is_some() && random.random_bool(0.15);
        perform(&cluster, &mut model, &step, crashes.then_some(&mut random));
    }
    map_new(&cluster, &model, &mut mapped);
    assert_eq!(differences(&cluster, &model), [""; 0]);
    capacity_adds_up(&cluster, &model, first_trees);

    // To prove that the comparison can fail, give the model a write that the cluster never got.
    model.0.values_mut().next().unwrap().stamps.insert(0, u64::MAX);
    assert_eq!(differences(&cluster, &model).len(), 1);

    for name in model.0.keys() {
        cluster.expect(0, &format!("volume unmap {name} sdc1 --yes --wait"));
        cluster.expect(0, &format!("volume delete {name} --yes"));
    }
    wait_for_json(&cluster, "device stats", |devices| used(devices) == 0);
}

pub(crate) fn map_new(cluster: &Cluster, model: &Model, mapped: &mut BTreeSet<String>) {
    for name in model.0.keys().filter(|name| mapped.insert((*name).clone())) {
        cluster.expect(0, &format!("volume map {name} sdc1 --timeout 2m"));
    }
}

/// Applies a volume operation to the model and the cluster; with `crash`, processes are killed while it runs.
pub(crate) fn perform(cluster: &Cluster, model: &mut Model, step: &Step, crash: Option<&mut StdRng>) {
    let status = if model.apply(step) { 0 } else { 4 };
    if let Step::Delete(name) = step {
        // Ignore the status: a server that is slow to confirm the unmap does not block the deletion.
        cluster.run(&format!("volume unmap {name} sdc1 --yes"), &[]);
    }
    match (step.command().map(|words| words + " --timeout 2m"), crash) {
        (Some(words), Some(random)) => with_crash(cluster, random, || cluster.expect(status, &words)),
        (Some(words), None) => drop(cluster.expect(status, &words)),
        (None, _) => write(cluster, model, step),
    }
}

/// Starts a cluster with two pools and a volume in each, and returns it with its model.
pub(crate) fn start() -> (Cluster, Model) {
    let cluster = Cluster::start_with("--mdm 3 --sds 3 --sdc 1 --devices 2");
    let mut model = Model::default();
    cluster.expect(0, "settings set readmission.most_ms=1000");
    cluster.expect(0, "pool create other --domain default --pgs 8");
    for server in ["sds1", "sds2"] {
        let device = &cluster.json(&format!("device list --sds {server} -o json"))[1]["id"];
        cluster.expect(0, &format!("device drain {device} --wait"));
        cluster.expect(0, &format!("device add {device} --pool other"));
    }
    for (name, pool) in ["v", "w"].into_iter().zip(POOLS) {
        cluster.expect(0, &format!("volume create {name} --size {} --pool {pool}", MAX_BLOCKS * BLOCK));
        model.0.insert(name.to_owned(), Volume { blocks: MAX_BLOCKS, ..Volume::default() });
    }
    (cluster, model)
}

/// Runs a command while daemons are killed and restarted. It must end as it would have without the crash.
fn with_crash(cluster: &Cluster, random: &mut StdRng, command: impl FnOnce() -> String + Send) {
    let victims = match random.random_range(0..7) {
        0 => vec!["sdc1".to_owned()],
        server @ 1..=3 => vec![format!("sds{server}")],
        4 => (1..=3).map(|server| format!("sds{server}")).collect(),
        _ => vec![format!("mdm{}", cluster.json("cluster status -o json")["leader"])],
    };
    println!("killing {victims:?}");
    thread::scope(|scope| {
        scope.spawn(command);
        thread::sleep(Duration::from_millis(random.random_range(0..100)));
        victims.iter().for_each(|victim| cluster.kill(victim));
        // Retry `pflex up`, because a killed process may still hold its ports.
        let dir = cluster.dir().display().to_string();
        eventually("the cluster heals", || {
            cluster.run("up --no-mgmt --timeout 20s --dir", &[&dir]).status.success().then_some(())
        });
    });
}

/// Opens a volume once the client exports it with the expected size.
fn open(cluster: &Cluster, name: &str, volume: &Volume) -> NbdClient {
    eventually(name, || {
        NbdClient::open(cluster.at(8005), name, TIMEOUT).ok().filter(|disk| disk.size() == volume.blocks * BLOCK)
    })
}

/// Returns a block's test data, unique for its position and write, so that a misplaced block is detected.
fn content(at: u64, stamp: u64) -> Vec<u8> {
    block(if stamp == 0 { 0 } else { stamp << 16 | at })
}

fn write(cluster: &Cluster, model: &Model, step: &Step) {
    let &Step::Write { ref volume, first, count, stamp } = step else { return };
    let mut disk = open(cluster, volume, &model.0[volume]);
    let data: Vec<_> = (first..first + count).map(|at| content(at, stamp)).collect();
    match stamp {
        0 => disk.trim(first * BLOCK, (count * BLOCK) as u32).unwrap(),
        _ => disk.write(first * BLOCK, &data.concat(), false).unwrap(),
    }
}

/// Compares each volume with the test's model of its content, and describes the first block that differs.
pub(crate) fn differences(cluster: &Cluster, model: &Model) -> Vec<String> {
    let names = cluster.expect(0, "volume list -o name") + &cluster.expect(0, "snapshot list -o name");
    assert_eq!(names.lines().collect::<BTreeSet<_>>(), model.0.keys().map(String::as_str).chain(["demo"]).collect());
    let wrong = |(name, volume): (&String, &Volume)| {
        let mut data = vec![0; (volume.blocks * BLOCK) as usize];
        open(cluster, name, volume).read(0, &mut data).unwrap();
        let stamp = |at: u64| volume.stamps.get(&at).copied().unwrap_or(0);
        let (at, found) =
            (0..).zip(data.chunks(BLOCK as usize)).find(|(at, found)| **found != content(*at, stamp(*at)))?;
        Some(format!("{name}, block {at}: expected write {}, found {:?}", stamp(at), &found[..8]))
    };
    model.0.iter().filter_map(wrong).collect()
}

/// Asserts that the space used by each volume and snapshot tree matches the model, and that pool usage matches device
/// usage.
fn capacity_adds_up(cluster: &Cluster, model: &Model, first_trees: [u64; 2]) {
    let mut trees: BTreeMap<u64, Vec<&String>> = BTreeMap::new();
    for (name, volume) in &model.0 {
        let written = volume.stamps.len() as u64 * BLOCK;
        wait_for_json(cluster, &format!("volume show {name}"), |row| row["written_bytes"] == written);
        trees.entry(tree_of(cluster, name)).or_default().push(name);
    }
    // A pool's used space is counted on the primaries, and replicas may differ: a resynced one may store only the
    // written blocks of a chunk that the other stores whole.
    let packable = trees.len() as u64 * MAX_BLOCKS * BLOCK;
    let mut in_trees = 0;
    for (tree, names) in trees {
        let bytes = BLOCK * blocks_held(&names.iter().map(|name| &model.0[*name]).collect::<Vec<_>>());
        // Allow extra space after a volume move: to carry over the ids that deduplicate retried writes, it may rewrite
        // the first block of each chunk in any snapshot layer but the oldest.
        let rewritten_layers = if first_trees.contains(&tree) { 0 } else { 2 * (names.len() as u64 - 1) };
        let expected = bytes..=bytes + rewritten_layers * (MAX_BLOCKS * BLOCK / MIB) * BLOCK;
        println!("{names:?} hold {expected:?} bytes");
        wait_for_json(cluster, &format!("volume show {}", names[0]), |row| {
            row["space_counted"] == true && row["chunks_to_merge"] == 0 && expected.contains(&number(row, "tree_bytes"))
        });
        in_trees += bytes;
    }
    wait_for_json(cluster, "pool list", |pools| {
        let on_devices = used(&cluster.json("device stats -o json"));
        let lists = ["volume", "snapshot"].map(|noun| cluster.json(&format!("{noun} list -o json")));
        let volumes = lists.iter().flat_map(|list| list.as_array().unwrap());
        let allocated: u64 = volumes.map(|volume| number(volume, "allocated_bytes")).sum();
        (2 * used(pools)).abs_diff(on_devices) < packable && on_devices >= 2 * in_trees && allocated == used(pools)
    });
}

fn tree_of(cluster: &Cluster, name: &str) -> u64 {
    number(&cluster.json(&format!("volume show {name} -o json")), "vtree_id")
}

pub(crate) fn used(rows: &Value) -> u64 {
    rows.as_array().unwrap().iter().map(|row| number(row, "used_bytes")).sum()
}
