//! The superblock: a device's identity, cluster, layout and incarnation.
//!
//! There are two copies, at the start of the front (journal) part and of the data part. A change rewrites and syncs one
//! after the other. The valid copy with the higher sequence wins, so a torn write loses nothing. Sequences more than
//! one apart indicate files that do not belong together. An unreadable copy counts as a torn one.
//!
//! A copy is 4,096 bytes, little-endian, the first 148 of which are used:
//! magic 8, format u32, crc u32 (CRC32C of all 4,096 with this field zero), own address u64, sequence u64, cluster 16,
//! device uuid 16, device id u32, sds id u32, generation u64, incarnation u64, journal bytes u64, units u32, flags u32,
//! metadata units u32, cluster generation u64 (both 0 before format 3), journal key 32 (which releases up to 0.6.0
//! ignore, and write as zeros).
//! On a raw disk, copy 0 shares its block with the start of the disk's [`Label`], which the checksum covers too.

use pflex_checksum::ChecksumKind;
use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    ids::{ClusterGeneration, ClusterId, DeviceId, DeviceUuid, Incarnation, SdsId},
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::{
    error::OpenError,
    journal::{key::JournalKey, ring::header_owner},
};
use crate::device::{self, ALIGNMENT, AlignedBuffer, Device, Label, Op};

/// The magic number that starts each copy of a device's superblock.
const MAGIC: [u8; 8] = *b"pflexSDS";
/// On-disk format version of devices without snapshot layers.
const FORMAT: u32 = 1;
/// On-disk format version of devices that may have snapshot layers. Makes older builds, which would read only the base
/// layer, refuse the device.
const LAYERED_FORMAT: u32 = 2;
/// On-disk format version of self-contained devices, which may also have snapshot layers.
const SELF_CONTAINED_FORMAT: u32 = 3;
/// On-disk format version of self-contained devices that may have coded blocks or shards.
const CODED_FORMAT: u32 = 4;
/// On-disk format version of devices that may have XXH3 checksums. Flags say what the earlier versions imply.
const XXH3_FORMAT: u32 = 5;
const CRC_AT: usize = 12;
const UNIT: u64 = CHUNK_SIZE as u64;
/// The smallest journal size: room for a few of the largest group commits.
pub(super) const MIN_JOURNAL: u64 = 24 << 20;

/// A device's layout: `[copy 0 | journal ring] [copy 1 | unit 0 | unit 1 ... | metadata units]`. Each part starts with
/// 1 MiB whose first block is the superblock copy. The first part may be a separate file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Geometry {
    /// Size of the journal ring in bytes.
    pub journal_bytes: u64,
    /// The number of 1 MiB units in the data area.
    pub units: u32,
    /// The units behind the data area that were set aside for metadata when the device was formatted; 0 once it
    /// has grown.
    pub metadata_units: u32,
}

impl Geometry {
    /// Returns the default journal size for a device of `total` bytes: a 64th, between 64 MiB and 1 GiB.
    ///
    /// Up to half of the journal fills before a checkpoint writes blocks back, so a larger journal coalesces more
    /// writes and absorbs longer bursts. The upper bound exists because those blocks are also in memory, and opening
    /// reads the whole journal.
    pub const fn default_journal_bytes(total: u64) -> u64 {
        const MIN: u64 = 64 << 20;
        const MAX: u64 = 1 << 30;
        let share = total / 64;
        if share < MIN {
            MIN
        } else if share > MAX {
            MAX
        } else {
            share
        }
    }

    /// Computes the layout of a device of `total` bytes.
    ///
    /// # Errors
    /// If that is too small for the journal and one unit.
    pub fn for_size(total: u64, journal_bytes: u64) -> Result<Self, OpenError> {
        let journal_bytes = journal_bytes.next_multiple_of(UNIT).max(MIN_JOURNAL);
        let front = 2 * UNIT + journal_bytes;
        let needed = front + UNIT;
        if total < needed {
            return Err(OpenError::TooSmall { bytes: total, needed });
        }
        let units = u32::try_from((total - front) / UNIT).unwrap_or(u32::MAX - 1);
        Ok(Self { journal_bytes, units, metadata_units: 0 })
    }

    /// Returns the layout of a self-contained device of the same size.
    ///
    /// # Errors
    /// If that leaves no unit for data.
    pub fn with_metadata(self) -> Result<Self, OpenError> {
        let metadata_units = super::meta::location::initial_units(self.units);
        match self.units.checked_sub(metadata_units) {
            Some(units @ 1..) => Ok(Self { units, metadata_units, ..self }),
            Some(0) | None => {
                Err(OpenError::TooSmall { bytes: self.total_bytes(), needed: self.unit_offset(metadata_units + 1) })
            }
        }
    }

    /// Returns the layout that fills a disk or files of `bytes`, if that has more units.
    ///
    /// Nothing moves. The metadata units become units of the data area that the database owns, as on a converted
    /// device. So growing needs no new format, and changes only the superblock.
    pub fn grown(self, bytes: u64, is_raw_disk: bool) -> Option<Self> {
        let end = bytes.checked_sub(if is_raw_disk { Label::TAIL_BYTES } else { 0 })?;
        let units = u32::try_from(end.checked_sub(self.unit_offset(0))? / UNIT).unwrap_or(u32::MAX - 1);
        Some(Self { units, metadata_units: 0, ..self }).filter(|grown| grown.total_bytes() > self.total_bytes())
    }

    /// Checks that a disk or files of `bytes` still hold this layout.
    ///
    /// # Errors
    /// [`OpenError::Shrunk`].
    pub const fn check_fits(&self, bytes: u64) -> Result<(), OpenError> {
        let needed = self.total_bytes();
        if bytes < needed { Err(OpenError::Shrunk { bytes, needed }) } else { Ok(()) }
    }

    /// Returns the device offset of the journal ring.
    pub const fn journal_offset(&self) -> u64 {
        Superblock::JOURNAL_OFFSET
    }

    /// Returns the size of the device's front (journal) part, which is also the offset of the second superblock copy.
    pub const fn front_bytes(&self) -> u64 {
        UNIT + self.journal_bytes
    }

    /// Returns the device offset of a unit (1 MiB extent) of the data area.
    pub const fn unit_offset(&self, unit: u32) -> u64 {
        self.front_bytes() + UNIT + unit as u64 * UNIT
    }

    /// Returns the minimum device size for this layout.
    pub const fn total_bytes(&self) -> u64 {
        self.unit_offset(self.units) + self.metadata_units as u64 * UNIT
    }
}

/// A device's identity, layout and incarnation, as stored in its superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    /// Rises with every rewrite of the superblock; of two valid copies the higher wins.
    pub sequence: u64,
    /// The id of the cluster that the device belongs to.
    pub cluster: ClusterId,
    /// The device's uuid, assigned when it is formatted.
    pub uuid: DeviceUuid,
    /// The device id; 0 until the MDM has assigned one.
    pub device: DeviceId,
    /// The id of the server that has the device.
    pub sds: SdsId,
    /// The store's generation, which changes when the device is reinitialised. Must match the device's row in
    /// its metadata (safety rule S13).
    pub generation: u64,
    /// The device's incarnation, raised each time that it is opened (safety rule S2).
    pub incarnation: Incarnation,
    /// The device's on-disk layout: the sizes of its journal and its data area.
    pub geometry: Geometry,
    /// The device was reinitialised (safety rule S13) and the MDM does not know yet. Persisted so that after a crash
    /// the device does not appear to still hold the data of its PGs.
    pub reinitialized: bool,
    /// The device may hold snapshot layers, which need the newer on-disk format. Never reset.
    pub layered: bool,
    /// The device's metadata is on the device, not in `sds_local.db`. Implies `layered`. Never reset.
    pub self_contained: bool,
    /// The device may hold coded blocks or shards. Implies `self_contained`. Never reset.
    pub coded: bool,
    /// The newest kind of block checksum that the device may hold. Never reset.
    pub checksum: ChecksumKind,
    /// The newest cluster generation in which the device has registered (safety rule S19). Stored only if the device is
    /// self-contained.
    pub cluster_generation: ClusterGeneration,
    /// Set when the device is opened.
    pub journal_key: JournalKey,
}

/// The bit of the superblock's flags that stores [`Superblock::reinitialized`].
const REINITIALIZED: u32 = 1;
/// The flags that are stored only from format 5 on.
const LAYERED: u32 = 2;
const SELF_CONTAINED: u32 = 4;
const CODED: u32 = 8;

impl Superblock {
    /// Where the journal of every device begins.
    pub const JOURNAL_OFFSET: u64 = UNIT;

    /// Names the place of the device's metadata in messages.
    pub(super) const fn metadata_name(&self) -> &'static str {
        if self.self_contained { "the metadata on the device" } else { "sds_local.db" }
    }

    const fn format(&self) -> u32 {
        match (self.self_contained, self.layered) {
            _ if matches!(self.checksum, ChecksumKind::Xxh3) => XXH3_FORMAT,
            (true, _) if self.coded => CODED_FORMAT,
            (true, _) => SELF_CONTAINED_FORMAT,
            (false, true) => LAYERED_FORMAT,
            (false, false) => FORMAT,
        }
    }

    fn flags(&self) -> u32 {
        let flag = |flag, is_set| if is_set { flag } else { 0 };
        let features =
            flag(LAYERED, self.layered) | flag(SELF_CONTAINED, self.self_contained) | flag(CODED, self.coded);
        flag(REINITIALIZED, self.reinitialized) | flag(features, self.format() >= XXH3_FORMAT)
    }

    fn addresses(geometry: &Geometry) -> [u64; 2] {
        [0, geometry.front_bytes()]
    }

    fn encode(&self, address: u64, label: Option<&Label>) -> AlignedBuffer {
        let mut out = Vec::with_capacity(ALIGNMENT);
        out.extend_from_slice(&MAGIC);
        self.format().encode(&mut out);
        0_u32.encode(&mut out);
        address.encode(&mut out);
        self.sequence.encode(&mut out);
        out.extend_from_slice(self.cluster.as_bytes());
        out.extend_from_slice(self.uuid.as_bytes());
        self.device.encode(&mut out);
        self.sds.encode(&mut out);
        self.generation.encode(&mut out);
        self.incarnation.encode(&mut out);
        self.geometry.journal_bytes.encode(&mut out);
        self.geometry.units.encode(&mut out);
        self.flags().encode(&mut out);
        self.geometry.metadata_units.encode(&mut out);
        (if self.self_contained { self.cluster_generation.0 } else { 0 }).encode(&mut out);
        self.journal_key.encode(&mut out);
        debug_assert_eq!(out.len(), ENCODED_BYTES);
        let mut buffer = AlignedBuffer::padded(&out);
        if let Some(label) = label {
            label.fill_first_block(buffer.as_mut_slice());
        }
        let crc = crc32c::crc32c(buffer.as_slice());
        buffer.as_mut_slice()[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        buffer
    }

    /// Decodes copy 0 alone, which may be one change behind.
    pub fn from_first_block(block: &[u8]) -> Result<Self, OpenError> {
        Self::decode(block, 0)
    }

    fn decode(block: &[u8], address: u64) -> Result<Self, OpenError> {
        if block[..MAGIC.len()] != MAGIC {
            return Err(OpenError::NotFormatted);
        }
        let mut copy = block.to_vec();
        copy[CRC_AT..CRC_AT + 4].fill(0);
        let fields = |error: CodecError| OpenError::Damaged { reason: error.to_string() };
        let mut reader = Reader::new(&block[MAGIC.len()..]);
        let format: u32 = reader.get().map_err(fields)?;
        let crc: u32 = reader.get().map_err(fields)?;
        if crc != crc32c::crc32c(&copy) {
            return Err(OpenError::Damaged { reason: format!("the copy at offset {address} has a wrong checksum") });
        }
        if format > XXH3_FORMAT {
            return Err(OpenError::NewerFormat { found: format, known: XXH3_FORMAT });
        }
        let (mut superblock, own) = Self::decode_fields(&mut reader).map_err(fields)?;
        if format == XXH3_FORMAT {
            superblock.checksum = ChecksumKind::Xxh3;
        } else {
            superblock.layered = format >= LAYERED_FORMAT;
            superblock.self_contained = format >= SELF_CONTAINED_FORMAT;
            superblock.coded = format == CODED_FORMAT;
        }
        if own != address {
            return Err(OpenError::Misplaced { at: address, own });
        }
        Ok(superblock)
    }

    fn decode_fields(reader: &mut Reader<'_>) -> Result<(Self, u64), CodecError> {
        let own = reader.get()?;
        let mut superblock = Self {
            sequence: reader.get()?,
            cluster: reader.get()?,
            uuid: reader.get()?,
            device: reader.get()?,
            sds: reader.get()?,
            generation: reader.get()?,
            incarnation: reader.get()?,
            geometry: Geometry { journal_bytes: reader.get()?, units: reader.get()?, metadata_units: 0 },
            reinitialized: false,
            layered: false,
            self_contained: false,
            coded: false,
            checksum: ChecksumKind::Crc32c,
            cluster_generation: ClusterGeneration(0),
            journal_key: JournalKey::default(),
        };
        let flags: u32 = reader.get()?;
        superblock.reinitialized = flags & REINITIALIZED != 0;
        superblock.layered = flags & LAYERED != 0;
        superblock.self_contained = flags & SELF_CONTAINED != 0;
        superblock.coded = flags & CODED != 0;
        superblock.geometry.metadata_units = reader.get()?;
        superblock.cluster_generation = ClusterGeneration(reader.get()?);
        superblock.journal_key = reader.get()?;
        Ok((superblock, own))
    }

    /// Reads both superblock copies and returns the newest valid one. Copy 1 is at the start of the data file if there
    /// are two files; otherwise copy 0 gives its offset.
    pub(super) fn read(device: &dyn Device) -> Result<Self, OpenError> {
        let capacity = device.capacity();
        let front_bytes = device.data_file_offset();
        if capacity < 2 * UNIT {
            return Err(OpenError::TooSmall { bytes: capacity, needed: 2 * UNIT });
        }
        let first_block = device::read_blocking(device, 0, ALIGNMENT);
        let first = first_block.clone().map_err(OpenError::from).and_then(|block| Self::decode(&block, 0));
        let second = match (&first, front_bytes) {
            (_, Some(front)) => Self::read_copy(device, front),
            (Ok(superblock), None) => Self::read_copy(device, superblock.geometry.front_bytes()),
            (Err(OpenError::Damaged { .. }), None) => Self::find_second(device, first_block.as_deref().ok()),
            (Err(OpenError::NotFormatted), None) => Self::without_first(device, 0).ok_or(OpenError::NotFormatted),
            (Err(OpenError::Device(_)), None) => Self::without_first(device, ALIGNMENT).ok_or(OpenError::NotFormatted),
            (Err(_), None) => Err(OpenError::NotFormatted),
        };
        match (first, second) {
            (Ok(a), Ok(b)) if a.uuid != b.uuid => Err(OpenError::Damaged {
                reason: format!("its two copies belong to different devices, {} and {}", a.uuid, b.uuid),
            }),
            // Both superblock copies are written before the next change, so a crash leaves their sequences at most one
            // apart.
            (Ok(a), Ok(b)) if a.sequence.abs_diff(b.sequence) > 1 => {
                let (older, newer, superblock) =
                    if a.sequence < b.sequence { ("journal", "data", b) } else { ("data", "journal", a) };
                let what =
                    format!("the {older} part is older than the device's {newer} part; they do not belong together");
                Err(OpenError::Incomplete { superblock: Box::new(superblock), what })
            }
            (Ok(a), Ok(b)) => Ok(if b.sequence > a.sequence { b } else { a }),
            (Err(newer @ OpenError::NewerFormat { .. }), _) | (_, Err(newer @ OpenError::NewerFormat { .. })) => {
                Err(newer)
            }
            // A blank or misplaced copy is not a torn one: with two files it means that one of them is not this
            // device's.
            (Ok(_), Err(OpenError::NotFormatted | OpenError::Misplaced { .. }))
            | (Err(OpenError::NotFormatted | OpenError::Misplaced { .. }), Ok(_))
                if front_bytes.is_some() =>
            {
                Err(OpenError::Damaged { reason: "journal and data file do not belong together".into() })
            }
            (Ok(sound), Err(_)) | (Err(_), Ok(sound)) => Ok(sound),
            (Err(error), Err(_)) => Err(error),
        }
    }

    fn read_copy(device: &dyn Device, at: u64) -> Result<Self, OpenError> {
        if at.saturating_add(ALIGNMENT as u64) > device.capacity() {
            return Err(OpenError::NotFormatted);
        }
        Self::decode(&device::read_blocking(device, at, ALIGNMENT)?, at)
    }

    /// Searches for copy 1, which follows the journal at a MiB boundary. The search starts at the offset that the
    /// damaged copy 0 gives, which is still right if only the GPT label was changed, as by `wipefs`.
    fn find_second(device: &dyn Device, damaged: Option<&[u8]>) -> Result<Self, OpenError> {
        const MAX_JOURNAL_UNITS: u64 = 4096;
        // A disk that has failed as a whole must not be asked thousands of times.
        const MAX_ERRORS: usize = 4;
        let units = device.capacity() / UNIT;
        let fields = damaged.and_then(|block| Self::decode_fields(&mut Reader::new(&block[CRC_AT + 4..])).ok());
        let named = fields.map(|(superblock, _)| superblock.geometry.journal_bytes / UNIT + 1);
        let mut errors = 0;
        for unit in named.filter(|unit| *unit < units).into_iter().chain(1..units.min(MAX_JOURNAL_UNITS)) {
            match Self::read_copy(device, unit * UNIT) {
                Err(OpenError::Device(_)) if errors < MAX_ERRORS => errors += 1,
                found @ (Ok(_) | Err(OpenError::Device(_) | OpenError::NewerFormat { .. })) => return found,
                Err(_) => {}
            }
        }
        Err(OpenError::NotFormatted)
    }

    /// Returns copy 1 of a disk whose start is unreadable, or was zeroed as by `sgdisk --zap-all`. A disk that was wiped
    /// or reused on purpose may have that copy too. So the journal must be the same device's, and the first MiB must
    /// have nothing but zeros and the remains of the label from offset `readable` on.
    fn without_first(device: &dyn Device, readable: usize) -> Option<Self> {
        let owner = header_owner(&device::read_blocking(device, Self::JOURNAL_OFFSET, ALIGNMENT).ok()?)?;
        let copy = Self::find_second(device, None).ok().filter(|copy| copy.uuid == owner)?;
        let start = device::read_blocking(device, readable as u64, UNIT as usize - readable).ok()?;
        let own = copy.label(device).map_or_else(|| vec![0; UNIT as usize], |label| label.image(UNIT as usize));
        start.iter().zip(&own[readable..]).all(|(found, own)| *found == 0 || found == own).then_some(copy)
    }

    /// Writes both superblock copies, each durable before the other is touched.
    pub(super) fn write(&self, device: &dyn Device) -> Result<(), OpenError> {
        let label = self.label(device);
        for address in Self::addresses(&self.geometry) {
            let data = self.encode(address, label.as_ref().filter(|_| address == 0));
            device.run_now(Op::WriteDurable { offset: address, data })?;
        }
        Ok(())
    }

    /// Writes the parts of a raw disk's GPT label that [`Self::write`] does not. Runs at every open, so that older and
    /// resized disks get a current label.
    pub(super) fn complete_label(&self, device: &dyn Device) -> Result<(), OpenError> {
        Ok(self.label(device).map_or(Ok(()), |label| label.write_rest(device))?)
    }

    fn label(&self, device: &dyn Device) -> Option<Label> {
        Label::for_device(device, self.geometry.total_bytes(), self.uuid.0)
    }
}

const ENCODED_BYTES: usize = 8 + 4 + 4 + 8 + 8 + 16 + 16 + 4 + 4 + 8 + 8 + 8 + 4 + 4 + 4 + 8 + 32;
const _: () = assert!(ENCODED_BYTES == 148 && ENCODED_BYTES <= 440, "it fits the boot code area of an MBR");
