//! Damages each kind of region during a power cut, in each way, on one device and on all, in a replicated and in a
//! coded pool. What still exists somewhere must be served and repaired, and the devices must report exactly what is
//! lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::AssertUnwindSafe,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use futures::FutureExt as _;
use pflex_common::clock::MonotonicTime;
use pflex_proto::{data::RefusalCode, ids::DeviceId};

use super::{
    Pool,
    client::{blocks, chunk},
    cluster_map::{Mdm, VOLUME},
    format, run,
};
use crate::{
    device::{ALIGNMENT, AlignedBuffer, Device as _, MemoryDevice, Op, SECTORS, read_blocking},
    replication::{
        Extent,
        testing::bugs::{Bug, PLANTED},
    },
    store::{IfIncomplete, OpenError, StoreConfig},
    worker::testing::store_config,
};

/// A whole chunk, which a coded pool stores as a stripe.
const WHOLE: u64 = 0;
/// Two blocks that stay on the replicas.
const SMALL: u64 = 1;
/// Two blocks that are only in the journal.
const RECENT: u64 = 2;
const NEVER_SEALED: Duration = Duration::from_secs(1 << 20);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Harm {
    Unreadable,
    Zeroed,
    Garbage,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Region {
    Superblock,
    SpareJournal,
    LiveJournal,
    MetadataHeader,
    Metadata,
    Replica,
    Shard,
}

/// Which of a region's blocks are damaged on which devices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Hit {
    /// A device, and the number of its block.
    One(u32, usize),
    /// The block of this number on each.
    Alike(usize),
    /// Another block on each.
    Apart,
}

/// A pool with data, and the blocks of each region of its devices.
struct Sample {
    pool: Pool,
    regions: BTreeMap<(Region, u32), Vec<u64>>,
}

impl Sample {
    async fn new(mdm: Mdm, devices: &[u32]) -> Self {
        let disks = devices.iter().map(|n| (*n, format(*n, 128, true))).collect();
        let mut pool = Pool::with_mdm(mdm, disks, &[devices], NEVER_SEALED).await;
        devices.iter().for_each(|n| pool.worker(*n).store.mark_registered(DeviceId(*n)).unwrap());
        pool.write(WHOLE, Extent::CHUNK).await.unwrap();
        pool.write(SMALL, blocks(0, 2)).await.unwrap();
        pool.checkpoint().await;
        let mut regions = BTreeMap::new();
        if let Some(stripe) = pool.worker(1).store.named_stripes(chunk(WHOLE)).unwrap().first() {
            for n in devices {
                let store = &mut pool.worker(*n).store;
                let id = stripe.coded.header.id();
                regions.insert(
                    (Region::Shard, *n),
                    [0, 1, 2].map(|at| store.place_of_shard_block(chunk(WHOLE), id, at).unwrap()).into(),
                );
            }
        }
        // The first write starts the checkpoint that is still requested.
        for block in [0, 0, 1] {
            pool.write(RECENT, blocks(block, 1)).await.unwrap();
        }
        for n in devices {
            regions.extend(Self::regions_of(&mut pool, *n).map(|(region, offsets)| ((region, *n), offsets)));
        }
        Self { pool, regions }
    }

    fn regions_of(pool: &mut Pool, n: u32) -> [(Region, Vec<u64>); 6] {
        let geometry = pool.worker(n).store.superblock().geometry;
        let disk = pool.disks[&n].0.clone();
        let front = geometry.front_bytes();
        let units = geometry.unit_offset(0)..geometry.unit_offset(geometry.units);
        // A record's data is not aligned in the journal.
        let mut with_data = |index, is_in: &dyn Fn(&u64) -> bool| {
            let find = |block| {
                let data = pool.expected(VOLUME, index, blocks(block, 1))[2048..][..64].to_vec();
                disk.find_pages(|page| page.windows(64).any(|it| it == data)).into_iter().find(is_in)
            };
            (0..2).filter_map(find).collect::<Vec<u64>>()
        };
        let checkpointed = with_data(SMALL, &|at| *at < front);
        let written = |from, to| disk.find_pages(|_| true).into_iter().filter(|at| (from..to).contains(at)).collect();
        [
            (Region::Superblock, vec![0, front]),
            (Region::SpareJournal, checkpointed.into_iter().take(1).chain([front - ALIGNMENT as u64]).collect()),
            (Region::LiveJournal, with_data(RECENT, &|at| *at < front)),
            (Region::MetadataHeader, written(front + 1, units.start)),
            (Region::Metadata, written(units.end, u64::MAX)),
            (Region::Replica, with_data(SMALL, &|at| units.contains(at))),
        ]
    }

    fn cases(&self) -> Vec<(Region, Hit)> {
        let mut cases = Vec::new();
        for ((region, n), offsets) in &self.regions {
            // Any block of the metadata may have the rows. The blocks of the other regions are alike.
            let count = if *region == Region::Metadata { offsets.len() } else { offsets.len().min(1) };
            cases.extend((0..count).map(|nth| (*region, Hit::One(*n, nth))));
            if *n == 1 {
                assert!(offsets.len() > 1, "{region:?}: {offsets:?}");
                cases.extend((0..count).map(Hit::Alike).chain([Hit::Apart]).map(|hit| (*region, hit)));
            }
        }
        cases
    }

    /// Returns a copy of the pool after a power cut with this damage. No device has started yet.
    fn damaged(&self, region: Region, hit: Hit, harm: Harm) -> Pool {
        let Pool { disks, mdm, client, seal_age, now, ticks, .. } = &self.pool;
        let copy = |(n, (device, meta)): (&u32, &super::Disk)| {
            let device = device.after_power_loss(|_| [true; SECTORS]);
            let offsets = &self.regions[&(region, *n)];
            let nth = match hit {
                Hit::One(only, nth) => (only == *n).then_some(nth),
                Hit::Alike(nth) => Some(nth),
                Hit::Apart => (*n as usize - 1).checked_rem(offsets.len()),
            };
            nth.and_then(|nth| offsets.get(nth)).into_iter().for_each(|offset| damage(&device, *offset, harm));
            (*n, (device, meta.crash(0)))
        };
        let disks = disks.iter().map(copy).collect();
        let mut mdm = mdm.clone();
        let client = client.clone();
        mdm.expects_damage = true;
        Pool { disks, running: BTreeMap::new(), mdm, client, seal_age: *seal_age, now: *now, ticks: *ticks }
    }

    /// Opens device `n` with what the MDM knows of it. Returns whether it is refused as lacking data.
    fn is_refused(&self, pool: &mut Pool, n: u32, if_incomplete: IfIncomplete) -> bool {
        let before = &self.pool.running[&n].worker;
        let registered = before.env.own.incarnation;
        let journal_groups = before.store.stats().durable_groups;
        let config = StoreConfig { registered, journal_groups, if_incomplete, ..store_config(n) };
        match pool.start_with(n, config) {
            Err(OpenError::Incomplete { .. }) => true,
            opened => opened.map(|()| false).expect("the device is not refused for good"),
        }
    }

    async fn check(&self, region: Region, hit: Hit, harm: Harm) -> Result<(), String> {
        let mut pool = self.damaged(region, hit, harm);
        let devices = self.pool.disks.keys().copied();
        let refused = Vec::from_iter(devices.filter(|n| self.is_refused(&mut pool, *n, IfIncomplete::Refuse)));
        if region == Region::LiveJournal && !matches!(hit, Hit::One(..)) {
            // No replica can tell which writes it lacks, so none may serve.
            return if refused == [1, 2] { Ok(()) } else { Err(format!("only {refused:?} are refused")) };
        }
        // The MDM has a device emptied if others have its data. A read error may pass, so rows that no other replica
        // has are given up only by an operator.
        let (permission, emptied) = match (refused.len(), region, harm) {
            (..=1, ..) => (IfIncomplete::Reinitialize, refused.as_slice()),
            (_, Region::Metadata, Harm::Unreadable) => (IfIncomplete::AcceptStale, &[][..]),
            _ => return Err(format!("{refused:?} are refused")),
        };
        if refused.iter().any(|n| self.is_refused(&mut pool, *n, permission)) {
            return Err("a device stays refused".into());
        }
        pool.mdm.restart_all(emptied);
        pool.tick().await;
        let lost = pool.lost_blocks().await;
        let is_right = match (region, hit) {
            (Region::Replica, Hit::Alike(_)) => lost == [(SMALL, 0)].into(),
            (Region::Shard, Hit::Alike(_)) => lost == [(WHOLE, 0), (WHOLE, 128)].into(),
            (Region::Metadata, Hit::Alike(_) | Hit::Apart) => lost.iter().all(|(index, _)| *index != RECENT),
            _ => lost.is_empty(),
        };
        if !is_right {
            return Err(format!("{} blocks are lost, from {:?} on", lost.len(), lost.first()));
        }
        if lost.is_empty() {
            pool.until("the pool is whole", |pool| pool.mdm.is_whole()).await;
            pool.scrub(1).await;
        }
        pool.tick().await;
        let reported = pool.count(|it| &it.unreadable_chunks);
        if reported != BTreeSet::from_iter(lost.iter().map(|(index, _)| index)).len() as u64 {
            return Err(format!("{reported} chunks are reported, and {} blocks are lost", lost.len()));
        }
        if let Some(why) = pool.workers().find_map(|it| it.env.counters.failure_reason(MonotonicTime::now())) {
            return Err(format!("a device has failed: {why}"));
        }
        if lost.is_empty() { pool.check_repair(hit).await } else { Ok(()) }
    }

    async fn sweep(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        for (region, hit) in self.cases() {
            for harm in [Harm::Unreadable, Harm::Zeroed, Harm::Garbage] {
                println!("{harm:?} {region:?} {hit:?}");
                let result = AssertUnwindSafe(self.check(region, hit, harm)).catch_unwind().await;
                let result = result.unwrap_or_else(|_| Err("it panicked".into()));
                wrong.extend(result.err().map(|why| format!("{harm:?} {region:?} {hit:?}: {why}")));
            }
        }
        wrong
    }
}

impl Pool {
    /// Returns the chunks and blocks that cannot be read. The client fails on wrong data.
    async fn lost_blocks(&mut self) -> BTreeSet<(u64, u32)> {
        let mut lost = BTreeSet::new();
        for index in [WHOLE, SMALL, RECENT] {
            let count = if index == WHOLE { 256 } else { 2 };
            if self.read(VOLUME, index, blocks(0, count)).await.is_ok() {
                continue;
            }
            let before = lost.len();
            for block in 0..count {
                if let Err(code) = self.read(VOLUME, index, blocks(block, 1)).await {
                    assert_eq!(code, RefusalCode::Unreadable);
                    lost.insert((index, block));
                }
            }
            // A large read must not fail where all its blocks can be read.
            lost.extend((lost.len() == before).then_some((index, count)));
        }
        lost
    }

    /// Checks that a scrub finds nothing more, and that a device that was hit serves without another one.
    async fn check_repair(&mut self, hit: Hit) -> Result<(), String> {
        self.until("the pool is whole", |pool| pool.mdm.is_whole()).await;
        self.scrub(2).await;
        let found = |it: &crate::worker::DeviceCounters| {
            it.scrub_pass_bad_blocks.load(Relaxed) + it.scrub_pass_mismatches.load(Relaxed)
        };
        if self.workers().any(|worker| found(&worker.env.counters) > 0) {
            return Err("a second scrub still finds damage".into());
        }
        self.cut_power(if matches!(hit, Hit::One(2, _)) { 1 } else { 2 });
        let lost = self.lost_blocks().await;
        if lost.is_empty() { Ok(()) } else { Err(format!("{:?} was not repaired", lost.first())) }
    }
}

fn damage(device: &MemoryDevice, offset: u64, harm: Harm) {
    let mut block = read_blocking(device, offset, ALIGNMENT).unwrap();
    match harm {
        Harm::Unreadable => return device.spoil(offset),
        Harm::Zeroed => block.fill(0),
        // The superblock's magic stays: without it, garbage means that the disk has another owner.
        Harm::Garbage => block[if offset == 0 { 8 } else { 0 }..].fill(0xa5),
    }
    device.run_now(Op::WriteDurable { offset, data: AlignedBuffer::padded(&block) }).unwrap();
}

async fn coded() -> Sample {
    Sample::new(Mdm::new("2+1".parse().unwrap()), &[1, 2, 3]).await
}

#[test]
fn damage_in_a_replicated_pool_costs_only_what_no_device_has() {
    run(async { assert_eq!(Sample::new(Mdm::replicated(), &[1, 2]).await.sweep().await, [""; 0]) });
}

#[test]
fn damage_in_a_coded_pool_costs_only_what_no_device_has() {
    run(async { assert_eq!(coded().await.sweep().await, [""; 0]) });
}

#[test]
fn the_sweep_finds_shards_that_are_given_up_for_one_bad_sector() {
    PLANTED.set(Some(Bug::BadSectorLosesShard));
    run(async {
        let result = coded().await.check(Region::Shard, Hit::Apart, Harm::Unreadable).await;
        assert!(result.as_ref().is_err_and(|why| why.contains("blocks are lost")), "{result:?}");
    });
    PLANTED.set(None);
}
