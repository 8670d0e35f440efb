//! Formatting and opening. Everything is checked before anything is written: a device that is refused is untouched.
//!
//! Opening checks, in order: superblock -> the incarnation that the MDM knows -> generation of the metadata -> index
//! -> journal replay, which must reach the recorded progress -> consistency. Only then is the incarnation raised and
//! synced in both superblock copies (safety rule S2), and the store may be used.
//!
//! A check that shows acknowledged writes to be missing yields [`OpenError::Incomplete`]. The caller decides whether
//! such a device is refused or reinitialised, because the store cannot know whether it holds the last replica of any
//! data.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

use pflex_checksum::ChecksumKind;
use pflex_proto::{
    ids::{ClusterGeneration, ClusterId, DeviceId, DeviceUuid, Incarnation, PgId, SdsId},
    pb::KnownTree,
};

use super::{
    Geometry, MemoryBudget, MetaTable, Store, Superblock,
    chunk_table::paging::Pager,
    erasure::shard_stack::shard_pg,
    error::OpenError,
    journal::{
        checkpoint::Checkpoint,
        device_row::{DeviceRow, device_row},
        key::JournalKey,
        replay::{Recovered, Recovery, codec, inconsistent, pg_of_key},
        ring::{self, Position, Ring},
        rollback_detection::{ProgressCounters, ProgressRecord},
    },
    layers::moving::Moving,
    meta::{
        Batch, MetaStore, commit_blocking, device_db::DeviceDb, location::Databases, pg_configs::PersistedConfig,
        progress_copy,
    },
    pg::Pg,
    pg_split::{PoolPgCount, PoolSplits},
    read::ReadPins,
    types::PgReport,
    write_pipeline::Pipeline,
};
use crate::device::{Device, FileConfig, FileDevice, Label, LatencyMeter, TimedDevice};

/// Incarnations that a device skips when it moves. A copy that stays behind may have been opened a few times without
/// registering, and must still be older (safety rule S37).
const ADOPTION_SKIP: u64 = 1_000;

/// Parameters for formatting a device.
#[derive(Clone, Copy, Debug)]
pub struct FormatConfig {
    /// The id of the cluster that the formatted device will belong to.
    pub cluster: ClusterId,
    /// The id of the server that the device is formatted for.
    pub sds: SdsId,
    /// The uuid to give the device being formatted, chosen at random.
    pub uuid: DeviceUuid,
    /// Journal size in bytes, rounded up to a valid size. `None` derives it from the device's size.
    pub journal_bytes: Option<u64>,
    /// Keep the metadata on the device. Otherwise it is in `sds_local.db`, as earlier releases need it.
    pub self_contained: bool,
}

/// Parameters for opening a device.
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    /// The id of this server's cluster, which the device's superblock must match.
    pub cluster: ClusterId,
    /// The id of the server that opens the device.
    pub sds: SdsId,
    /// The device's newest incarnation registered with the MDM, or 0 if unknown. Files of an older incarnation are
    /// stale.
    pub registered: Incarnation,
    /// The device's count of journal writes (group commits) as last reported to the MDM, or 0 if unknown. Files with
    /// fewer are outdated (safety rule S26).
    pub journal_groups: u64,
    /// What to do if the device lacks acknowledged writes.
    pub if_incomplete: IfIncomplete,
    /// Take over a self-contained device that another server had. The caller must know that it has moved.
    pub may_adopt: bool,
    /// The memory that the store may use beside its index.
    pub memory: MemoryBudget,
}

impl StoreConfig {
    /// Returns the parameters for opening a device about which the MDM has reported nothing. A device that lacks
    /// acknowledged writes is refused.
    pub const fn new(cluster: ClusterId, sds: SdsId) -> Self {
        Self {
            cluster,
            sds,
            registered: Incarnation(0),
            journal_groups: 0,
            if_incomplete: IfIncomplete::Refuse,
            may_adopt: false,
            memory: MemoryBudget::DEFAULT,
        }
    }
}

/// What to do with a device that lacks acknowledged writes ([`OpenError::Incomplete`]).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IfIncomplete {
    /// Refuse to open a device that lacks acknowledged writes, and leave it untouched.
    Refuse,
    /// Reinitialise the device, discarding its data. The caller must know that none of it is needed (safety rule S13).
    /// If only the rows of some chunks are unreadable, only those chunks are discarded.
    Reinitialize,
    /// Use the device as it is if it is consistent but stale. An operator has accepted the loss of later writes (safety
    /// rule S26).
    AcceptStale,
}

/// The state that was recovered when a device was opened.
#[derive(Clone, PartialEq, Debug)]
pub struct OpenReport {
    /// The device's superblock, with the incarnation that this open has raised (safety rule S2).
    pub superblock: Superblock,
    /// The device lacked acknowledged writes and has been reinitialised, so it rejoins the cluster empty (safety rule
    /// S13).
    pub reinitialized: bool,
    /// The number of journal groups (group commits) replayed at open.
    pub replayed_groups: u64,
    /// The stored state of every placement group on the device.
    pub pgs: Vec<PgReport>,
    /// The newest configuration of each PG that this device acted in (safety rule S19).
    pub configs: Vec<(PgId, PersistedConfig)>,
    /// The newest persisted description of each volume tree that has snapshot layers (layer rule L13).
    pub trees: Vec<KnownTree>,
    /// The PG count by which this device assigns chunks to PGs, or `None` if not recorded yet.
    pub pg_count: Option<PoolPgCount>,
}

impl Store {
    /// Creates a device's files (see [`FileConfig::default_layout`]) and formats them. `size` is the total size; a
    /// block device uses its own size instead. On failure the created files are removed.
    ///
    /// # Errors
    /// If the device is already formatted or cannot be created. An existing device is untouched.
    pub fn format_files(
        files: &FileConfig,
        size: u64,
        preallocate: bool,
        meta: &dyn MetaStore,
        config: &FormatConfig,
    ) -> Result<Superblock, OpenError> {
        let mut size = size;
        if files.path.exists() {
            // The path is a raw block device, or a mistake: check for a superblock before writing.
            let present = open_device(files)?;
            match Superblock::read(&present) {
                Ok(superblock) => return Err(OpenError::AlreadyFormatted { cluster: superblock.cluster }),
                Err(OpenError::NotFormatted) => size = present.capacity().saturating_sub(Label::TAIL_BYTES),
                Err(error) => return Err(error),
            }
        }
        let geometry = Geometry::for_size(size, config.journal_bytes.unwrap_or(Geometry::default_journal_bytes(size)))?;
        let geometry = if config.self_contained { geometry.with_metadata()? } else { geometry };
        let device = FileDevice::create(files, geometry.front_bytes(), geometry.total_bytes(), preallocate)
            .map_err(|source| OpenError::File { action: "create", path: files.path.clone(), source })?;
        let formatted = Self::format(&device, geometry, meta, config);
        if formatted.is_err() {
            // Leave no partial files. A block device was blank before and still has no superblock.
            device.remove_files(files);
        }
        formatted
    }

    /// Formats a device whose front part (superblock copy and journal) is all zeros. It is self-contained if
    /// `geometry` has metadata units.
    ///
    /// # Errors
    /// If the device is already formatted or too small, or a write fails.
    pub fn format(
        device: &dyn Device,
        geometry: Geometry,
        meta: &dyn MetaStore,
        config: &FormatConfig,
    ) -> Result<Superblock, OpenError> {
        match Superblock::read(device) {
            Err(OpenError::NotFormatted) => {}
            Ok(superblock) => return Err(OpenError::AlreadyFormatted { cluster: superblock.cluster }),
            Err(error) => return Err(error),
        }
        if device.capacity() < geometry.total_bytes() {
            return Err(OpenError::TooSmall { bytes: device.capacity(), needed: geometry.total_bytes() });
        }
        let superblock = Superblock {
            sequence: 1,
            cluster: config.cluster,
            uuid: config.uuid,
            device: DeviceId(0),
            sds: config.sds,
            generation: 1,
            incarnation: Incarnation(0),
            geometry,
            reinitialized: false,
            layered: geometry.metadata_units > 0,
            self_contained: geometry.metadata_units > 0,
            coded: false,
            checksum: ChecksumKind::Crc32c,
            cluster_generation: ClusterGeneration(0),
            journal_key: JournalKey::default(),
        };
        // Write the device's row in the metadata database first: a superblock without that row would be opened as a
        // reinitialised device. A self-contained device gets its database when it is first opened.
        if !superblock.self_contained {
            clear_rows(meta, &superblock)?;
        }
        superblock.write(device)?;
        Ok(superblock)
    }

    /// Opens a device by its file paths.
    ///
    /// # Errors
    /// [`OpenError::Busy`] if another process is using the device; otherwise as [`Self::open`].
    pub fn open_files(
        files: &FileConfig,
        meta: Arc<dyn MetaStore>,
        config: StoreConfig,
    ) -> Result<(Self, OpenReport), OpenError> {
        Self::open(Arc::new(super::takeover::open(files, &config)?), meta, config)
    }

    /// Checks that [`Self::open_files`] would accept a device that has been opened before. Writes nothing.
    ///
    /// # Errors
    /// As [`Self::open_files`].
    pub fn check_files(files: &FileConfig, meta: &Arc<dyn MetaStore>, config: &StoreConfig) -> Result<(), OpenError> {
        Self::recover(&(Arc::new(open_device(files)?) as Arc<dyn Device>), meta, config).map(drop)
    }

    /// Opens a device: replays the journal, then raises the incarnation. `server` is `sds_local.db`. Blocks; not for
    /// the data thread's loop.
    ///
    /// # Errors
    /// The device is refused and untouched.
    pub fn open(
        device: Arc<dyn Device>,
        server: Arc<dyn MetaStore>,
        config: StoreConfig,
    ) -> Result<(Self, OpenReport), OpenError> {
        let (mut superblock, databases, mut recovered) = match Self::recover(&device, &server, &config) {
            Err(OpenError::Incomplete { superblock, .. })
                if config.if_incomplete == IfIncomplete::Reinitialize || !may_have_data(&superblock, &config) =>
            {
                Self::reinitialize(&device, &server, *superblock, &config)?
            }
            recovered => recovered?,
        };
        let meta = databases.rows();
        let configs = load_configs(meta.as_ref(), superblock.uuid)?;
        let trees = super::meta::snapshot_trees::load(meta.as_ref(), superblock.uuid)?;
        superblock.sequence += 1;
        // The new incarnation must exceed every one that the MDM has registered, even when the device continues with
        // outdated files.
        superblock.incarnation = superblock.incarnation.max(config.registered).next();
        if superblock.self_contained && superblock.sds != config.sds {
            superblock.sds = config.sds;
            superblock.incarnation.0 += ADOPTION_SKIP;
        }
        if !superblock.journal_key.is_set() {
            superblock.journal_key = JournalKey::generate(recovered.head.sequence, recovered.progress.batches);
        }
        superblock.write(device.as_ref())?;
        superblock.complete_label(device.as_ref())?;
        ring::rewrite(device.as_ref(), &superblock, &recovered.unreadable)?;
        if superblock.self_contained {
            let progress = ProgressRecord { group: recovered.head.sequence - 1, ..recovered.progress };
            databases.reset_progress_copy(superblock.uuid, progress);
        }
        if let Some(slots) = recovered.rebuilt.take() {
            let Recovered { saved_index, chunks, progress, salvaged, .. } = &mut recovered;
            let salvaged = std::mem::take(salvaged);
            saved_index.save_rebuilt(meta.as_ref(), superblock.uuid, (&chunks.index, &slots), *progress, salvaged)?;
        }
        Ok(Self::assemble(databases, superblock, recovered, config.memory, (configs, trees)))
    }

    /// Checks the device and recovers its state. Writes only to a device that was never opened.
    fn recover(
        device: &Arc<dyn Device>,
        server: &Arc<dyn MetaStore>,
        config: &StoreConfig,
    ) -> Result<(Superblock, Databases, Recovered), OpenError> {
        let superblock = Superblock::read(device.as_ref())?;
        check_cluster_and_size(device.as_ref(), &superblock, config)?;
        let incomplete = |what| OpenError::Incomplete { superblock: Box::new(superblock), what };
        let may_open = || match superblock.self_contained {
            true => Ok(config.may_adopt),
            false => device_row_of(server.as_ref(), &superblock).map(|row| row.is_some()),
        };
        if superblock.sds != config.sds && !may_open()? {
            return Err(OpenError::OtherServer { found: superblock.sds, expected: config.sds });
        }
        let id = superblock.device;
        let may_be_older = config.if_incomplete == IfIncomplete::AcceptStale;
        if superblock.incarnation < config.registered && !may_be_older {
            return Err(incomplete(format!(
                "its files are outdated and lack acknowledged writes: they are from incarnation {}, but device \
                     {id} last registered incarnation {}; restore the newer files if they exist",
                superblock.incarnation, config.registered
            )));
        }
        let is_new = superblock.self_contained && superblock.incarnation == Incarnation(0);
        let open = if is_new { create_empty } else { Databases::open };
        let databases = open(device, server, &superblock)?;
        let Some(row) = device_row_of(databases.rows().as_ref(), &superblock)? else {
            return Err(incomplete(format!(
                "sds_local.db has no record of device {id}; check that the server's data directory is mounted"
            )));
        };
        if row.generation != superblock.generation {
            return Err(incomplete(format!(
                "{} has generation {} of device {id}, but its superblock has {}: one of them is older; restore the \
                     newer one",
                superblock.metadata_name(),
                row.generation,
                superblock.generation
            )));
        }
        let recovered = replay(&databases, &superblock, row, config)?;
        if superblock.self_contained
            && !may_be_older
            && let Some(progress_copy) = progress_copy::read(server.as_ref(), superblock.uuid)
        {
            progress_copy.check_device(superblock.generation, recovered.head.sequence - 1).map_err(incomplete)?;
        }
        if recovered.head.sequence < config.journal_groups && !may_be_older {
            return Err(incomplete(format!(
                "its files are outdated and lack acknowledged writes: the journal of device {id} ends at group \
                     {}, but the MDM recorded group {}; restore the newer files if they exist",
                recovered.head.sequence, config.journal_groups
            )));
        }
        Ok((superblock, databases, recovered))
    }

    /// Reinitialises a device as empty under a new store generation, which invalidates the old journal. The device's
    /// metadata row is written before the superblock, so after a crash in between the device again counts as lacking
    /// data.
    fn reinitialize(
        device: &Arc<dyn Device>,
        server: &Arc<dyn MetaStore>,
        mut superblock: Superblock,
        config: &StoreConfig,
    ) -> Result<(Superblock, Databases, Recovered), OpenError> {
        check_cluster_and_size(device.as_ref(), &superblock, config)?;
        let generation = match superblock.self_contained {
            true => progress_copy::read(server.as_ref(), superblock.uuid).map(|progress_copy| progress_copy.generation),
            false => device_row_of(server.as_ref(), &superblock)?.map(|row| row.generation),
        };
        superblock.generation = superblock.generation.max(generation.unwrap_or(0)) + 1;
        superblock.incarnation = superblock.incarnation.max(config.registered);
        superblock.reinitialized = true;
        superblock.journal_key = JournalKey::generate(Position::START.sequence, 0);
        let databases = create_empty(device, server, &superblock)?;
        let row = DeviceRow { generation: superblock.generation, tail: Position::START, splits: PoolSplits::default() };
        let recovered = replay(&databases, &superblock, row, config)?;
        Ok((superblock, databases, recovered))
    }

    fn assemble(
        databases: Databases,
        superblock: Superblock,
        recovered: Recovered,
        budget: MemoryBudget,
        (configs, trees): (Vec<(PgId, PersistedConfig)>, Vec<KnownTree>),
    ) -> (Self, OpenReport) {
        let Recovered { chunks, saved_index, space, packed, pgs, splits, dirty, tail, head, .. } = recovered;
        let Recovered { next_record, groups, progress, damage, .. } = recovered;
        let (sender, events) = Self::events();
        let (device, meter) = TimedDevice::new(Arc::clone(&databases.device));
        let pgs = pgs.into_iter().map(|(id, (record, table))| (id, Pg::new(record, table))).collect();
        let mut store = Self {
            device,
            meter,
            meta: databases.rows(),
            databases,
            superblock,
            chunks,
            damage,
            pager: Pager::default(),
            saved_index,
            budget,
            pgs,
            splits: splits.clone(),
            space,
            packed,
            moving: Moving::default(),
            last_moved: None,
            ring: Ring::new(&superblock.geometry, tail, head),
            dirty,
            dirty_watermarks: BTreeSet::new(),
            pipeline: Pipeline::new(next_record, head, superblock.journal_key.signer()),
            checkpoint: Checkpoint::default(),
            progress: ProgressCounters::resume(progress),
            readers: ReadPins::default(),
            events,
            sender,
            awaits_readers: Arc::new(AtomicBool::new(false)),
            poison: OnceLock::new(),
            poison_reported: false,
        };
        store.apply_budget(budget);
        store.assign_chunks_to_pgs(|pg, chunk| splits.pg_of(pg, chunk));
        store.count_usage_if_coded();
        let pgs = store.pg_ids().filter_map(|pg| store.report(pg)).collect();
        let pg_count = store.pg_count();
        let reinitialized = superblock.reinitialized;
        (store, OpenReport { superblock, reinitialized, replayed_groups: groups, pgs, configs, trees, pg_count })
    }

    /// Returns the stored state of a PG, or `None` if the store has neither the PG nor its shard PG.
    pub fn report(&self, pg: PgId) -> Option<PgReport> {
        let of_holder = || self.pgs.contains_key(&shard_pg(pg)).then(|| pg_report(pg, &Pg::default()));
        self.pgs.get(&pg).map(|entry| pg_report(pg, entry)).or_else(of_holder)
    }

    /// Switches the device to `io_uring`; see [`Device::with_uring`]. The store must stay on this thread.
    ///
    /// # Errors
    /// When the kernel refuses `io_uring`. The store keeps using the device's IO threads.
    pub fn use_uring(&mut self) -> io::Result<()> {
        self.device = Arc::clone(&self.device).with_uring()?;
        self.pager.has_ring = true;
        Ok(())
    }

    /// Returns the device's IO latency statistics.
    pub fn meter(&self) -> Arc<LatencyMeter> {
        Arc::clone(&self.meter)
    }

    /// Returns the device's current superblock.
    pub const fn superblock(&self) -> &Superblock {
        &self.superblock
    }
}

/// Reads a device's superblock without opening the store.
///
/// # Errors
/// As [`Store::open`] for superblocks.
pub fn inspect(files: &FileConfig) -> Result<Superblock, OpenError> {
    Superblock::read(&open_device(files)?)
}

/// Reads the catalog of a device that is not open. Returns `None` unless the device is self-contained.
///
/// # Errors
/// As [`Store::open_files`].
pub fn read_catalog(files: &FileConfig) -> Result<Option<Vec<u8>>, OpenError> {
    let device = Arc::new(open_device(files)?);
    let superblock = Superblock::read(device.as_ref())?;
    let has_database = superblock.self_contained && superblock.incarnation > Incarnation(0);
    has_database.then(|| Ok(DeviceDb::open(device, &superblock, None)?.read_catalog())).transpose()
}

pub(super) fn open_device(files: &FileConfig) -> Result<FileDevice, OpenError> {
    FileDevice::open(files).map_err(|source| {
        // Name the file that is missing. A device without its journal file is the likelier accident.
        let missing = files.journal_path.as_ref().filter(|path| files.path.exists() && !path.exists());
        let path = missing.unwrap_or(&files.path).clone();
        match source.kind() {
            io::ErrorKind::WouldBlock => OpenError::Busy { path },
            _ => OpenError::File { action: "open", path, source },
        }
    })
}

/// Checks that the device belongs to this cluster and is as large as its superblock says.
fn check_cluster_and_size(device: &dyn Device, superblock: &Superblock, config: &StoreConfig) -> Result<(), OpenError> {
    if superblock.cluster != config.cluster {
        return Err(OpenError::OtherCluster { found: superblock.cluster, expected: config.cluster });
    }
    superblock.geometry.check_fits(device.capacity())
}

/// Whether a device may hold acknowledged writes: it has registered, and was not reinitialised since.
fn may_have_data(superblock: &Superblock, config: &StoreConfig) -> bool {
    (superblock.device != DeviceId(0) || config.registered != Incarnation(0)) && !superblock.reinitialized
}

fn device_row_of(meta: &dyn MetaStore, superblock: &Superblock) -> Result<Option<DeviceRow>, OpenError> {
    let row = meta.rows(superblock.uuid, MetaTable::Devices)?.pop();
    row.map(|(_, row)| DeviceRow::decode(&row)).transpose().map_err(codec("device row"))
}

/// Gives a device the metadata of an empty store.
fn create_empty(
    device: &Arc<dyn Device>,
    server: &Arc<dyn MetaStore>,
    superblock: &Superblock,
) -> Result<Databases, OpenError> {
    let databases = Databases::create(device, server, superblock)?;
    clear_rows(databases.rows().as_ref(), superblock)?;
    Ok(databases)
}

fn replay(
    databases: &Databases,
    superblock: &Superblock,
    DeviceRow { tail, splits, .. }: DeviceRow,
    config: &StoreConfig,
) -> Result<Recovered, OpenError> {
    let device = databases.device.as_ref();
    let meta = databases.rows();
    let metadata_units = databases.units();
    let budget = config.memory;
    let may_give_up = config.if_incomplete != IfIncomplete::Refuse;
    let may_lose_end = config.if_incomplete == IfIncomplete::AcceptStale || !may_have_data(superblock, config);
    let meta = meta.as_ref();
    Recovery { device, meta, superblock, tail, splits, budget, metadata_units, may_give_up, may_lose_end }.run()
}

fn clear_rows(meta: &dyn MetaStore, superblock: &Superblock) -> Result<(), OpenError> {
    let mut batch = Batch::default();
    batch.clear_all(meta, superblock.uuid)?;
    let row = device_row(superblock.generation, Position::START, &PoolSplits::default());
    batch.rows.push((MetaTable::Devices, Vec::new(), Some(row)));
    Ok(commit_blocking(meta, superblock.uuid, batch)?)
}

fn load_configs(meta: &dyn MetaStore, uuid: DeviceUuid) -> Result<Vec<(PgId, PersistedConfig)>, OpenError> {
    let rows = meta.rows(uuid, MetaTable::Configs)?.into_iter();
    rows.map(|(key, row)| {
        let pg = pg_of_key(&key).ok_or_else(|| inconsistent(format!("configuration key {key:?}")))?;
        Ok((pg, PersistedConfig::decode_row(&row).map_err(codec("configuration row"))?))
    })
    .collect()
}

fn pg_report(id: PgId, pg: &Pg) -> PgReport {
    let (watermark, volatility) = pg.visible.watermark();
    PgReport {
        pg: id,
        watermark,
        volatility,
        highest: pg.visible.highest(),
        operations: pg.visible.snapshot(),
        chunks: pg.chunks() as u64,
        unsynced: pg.unsynced().len() as u64,
    }
}
