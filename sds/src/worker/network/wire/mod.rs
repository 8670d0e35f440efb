//! Wire encoding of replication and lease messages as frames (version: `FRAME_VERSION` of the envelope).
//!
//! The body is the message, with each piece of data replaced by its length and block checksums. The data itself is the
//! frame's payload, piece after piece. Integers are little-endian; lists and enums are encoded as in
//! `pflex_proto::codec`.
//!
//! A message about layers above 0 has the tag [`LAYERED`] and a tree before its own tag, and its lists name layers
//! ([`snapshot_layer_fields`]). All other messages are encoded as in protocol versions without layers.
//! [`coded_fields`] has what coded pools add, and [`compat`] how protocol 7 compares replicas.

use std::sync::Arc;

use bytes::Bytes;
use pflex_checksum::ChecksumKind;
use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    data::BlockSums,
    ids::{Epoch, LayerId, Member, OperationId, PgId},
    layer_tree::Tree,
};

pub(in crate::worker) use self::{peek::peek_chunk, snapshot_layer_fields::LastTrees};
use crate::{
    checksummed_payload::Payload,
    replication::{
        Body, ChunkEntry, ChunkRange, ClientKey, Extent, LeaseGrant, LeaseRequest, ListCursor, Message, OperationEntry,
        OperationSnapshot, OrderedWrite, ReservationId, Round, RunContent, Space, Time, VerifiedChunk, WriteKind,
        limits,
    },
};

mod coded_fields;
pub(in crate::worker) mod compat;
mod digest_fields;
mod peek;
mod snapshot_layer_fields;

/// The oldest protocol version of a link between servers: that of the previous release. Clients may be older.
pub(crate) const OLDEST_PEER_VERSION: u16 = 7;

/// Maximum number of a PG's writes with a block reservation: those waiting for one, those held, and those in flight.
const MAX_RESERVATIONS: usize = 2 * limits::MAX_QUEUED + limits::MAX_IN_FLIGHT;

/// Maximum operation records per message: each client of a PG may have as many as the core allows, and a body is at
/// most 4 MiB.
const MAX_OPERATIONS: usize = 64 << 10;

/// The byte that precedes the type tag of a replication message that refers to snapshot layers.
const LAYERED: u8 = 32;

/// The kind of a coded write. Zeros are 0, and data is 1.
const CODED_WRITE: u8 = 2;

/// Encodes a replication message's body, and gathers its data for the frame's payload.
struct Encoder<'a> {
    out: &'a mut Vec<u8>,
    trees: &'a mut LastTrees,
    /// The message refers to snapshot layers above 0, so its lists include layer ids.
    layered: bool,
    pieces: Vec<Bytes>,
}

/// Encodes a message's body into `out` and returns its payload. A single piece of data is not copied.
pub(crate) fn encode(message: &Message<Payload>, trees: &mut LastTrees, out: &mut Vec<u8>) -> Bytes {
    let mut encoder = Encoder { out, trees, layered: false, pieces: Vec::new() };
    encoder.message(message);
    match encoder.pieces.as_slice() {
        [] => Bytes::new(),
        [only] => only.clone(),
        many => Bytes::from(many.concat()),
    }
}

impl Encoder<'_> {
    fn put(&mut self, value: &impl Wire) -> &mut Self {
        value.encode(self.out);
        self
    }

    /// Writes what precedes the tag. `prefix` marks a message about layers.
    fn begin(&mut self, message: &Message<Payload>, prefix: u8) -> &mut Self {
        self.put(&message.from).put(&message.to).put(&message.pg).put(&message.epoch);
        self.begin_layers(&message.body, prefix);
        self
    }

    fn message(&mut self, message: &Message<Payload>) {
        self.begin(message, LAYERED);
        match &message.body {
            Body::Write { round, previous, committed, write } => {
                self.put(&1_u8).put(&round.0).put(previous).put(committed).write(write)
            }
            Body::WriteAck { round, through } => self.put(&2_u8).put(&round.0).put(through),
            Body::Durable { round, through } => self.put(&30_u8).put(&round.0).put(through),
            Body::Gap { round, after } => self.put(&3_u8).put(&round.0).put(after),
            Body::CannotApply => self.put(&4_u8),
            Body::Committed { round, through } => self.put(&5_u8).put(&round.0).put(through),
            Body::Collect { round } => self.put(&6_u8).put(&round.0),
            Body::JoinStart { round } => self.put(&36_u8).put(&round.0),
            Body::ListMore { round, from } => self.put(&37_u8).put(&round.0).cursor(*from),
            Body::VersionPage { round, watermark, range, entries } => {
                self.put(&38_u8).put(&round.0).put(watermark).cursor(range.from).cursor(range.to).versions(entries)
            }
            Body::VersionList { round, highest, watermark, entries, more } => {
                self.put(&8_u8).put(&round.0).put(highest).put(watermark).put(more).versions(entries)
            }
            Body::DigestsRequest { round, chunk, tree: _, layers } => {
                self.put(&44_u8).put(&round.0).put(chunk).selection(layers)
            }
            Body::Digests { round, chunk, digests } => self.put(&45_u8).put(&round.0).put(chunk).digests(digests),
            Body::Fix { round, chunk, delta, operations } => {
                self.put(&11_u8).put(&round.0).put(chunk).delta(delta);
                self.list(operations, Self::operation)
            }
            Body::Fixed { round, chunk } => self.put(&12_u8).put(&round.0).put(chunk),
            Body::Open { round, last, operations } => self.put(&13_u8).put(&round.0).put(last).operations(operations),
            Body::Opened { round } => self.put(&14_u8).put(&round.0),
            Body::SyncChunk { round, chunk, delta } => self.put(&15_u8).put(&round.0).put(chunk).delta(delta),
            Body::ChunkSynced { round, chunk } => self.put(&16_u8).put(&round.0).put(chunk),
            Body::JoinEnd { round, last, watermark, operations } => {
                self.put(&17_u8).put(&round.0).put(last).put(watermark).operations(operations)
            }
            Body::JoinReady { round } => self.put(&18_u8).put(&round.0),
            Body::Reserve { round, chunk, spare: false } => self.put(&19_u8).put(&round.0).put(chunk),
            Body::Reserve { round, chunk, spare: true } => self.put(&31_u8).put(&round.0).put(chunk),
            Body::Reserved { round, chunk, granted } => self.put(&20_u8).put(&round.0).put(chunk).put(granted),
            Body::Refused => self.put(&21_u8),
            Body::ChunkRefused { round, chunk } => self.put(&23_u8).put(&round.0).put(chunk),
            Body::NoSpace => self.put(&24_u8),
            Body::ReturnLeases => self.put(&22_u8),
            Body::FetchBlocks { round, chunk, live_layer, extent } => {
                self.put(&25_u8).put(&round.0).put(chunk).live_layer(live_layer).put(&extent.offset).put(&extent.length)
            }
            Body::ReserveBlocks { round, reservation, blocks, spare } => {
                self.put(&33_u8).put(&round.0).put(&reservation.get()).put(blocks).put(spare)
            }
            Body::BlocksReserved { round, reservation, granted } => {
                self.put(&34_u8).put(&round.0).put(&reservation.get()).put(granted)
            }
            Body::KeepBlocks { round, wanted } => {
                self.put(&35_u8).put(&round.0).list(wanted, |encoder, reservation| _ = encoder.put(&reservation.get()))
            }
            Body::HoldGrant { round, id, after, space } => {
                self.put(&39_u8).put(&round.0).put(&id.0).put(after).put(&space.chunks).put(&space.blocks)
            }
            Body::GrantHeld { round, id, granted } => self.put(&40_u8).put(&round.0).put(&id.0).put(granted),
            Body::Shard(message) => self.shard_message(message),
            Body::Unreserve { round, chunk } => self.put(&27_u8).put(&round.0).put(chunk),
            Body::Verify { round, scrub, chunk, tree: _, from } => {
                self.put(&46_u8).put(&round.0).put(&scrub.0).put(chunk).put(from)
            }
            Body::Verified { round, scrub, chunk, verified } => {
                let VerifiedChunk { version, digests, bad } = verified;
                self.put(&47_u8).put(&round.0).put(&scrub.0).put(chunk).put(version).digests(digests).bad_blocks(bad)
            }
            Body::Blocks { round, chunk, live_layer, extent, version, data } => {
                self.put(&26_u8).put(&round.0).put(chunk).live_layer(live_layer);
                self.put(&extent.offset).put(&extent.length).put(version);
                self.data(data.as_ref());
                self
            }
        };
    }

    fn list<T>(&mut self, items: &[T], encode: impl Fn(&mut Self, &T)) -> &mut Self {
        self.put(&u32::try_from(items.len()).expect("lists have far fewer than 2^32 elements"));
        for item in items {
            encode(self, item);
        }
        self
    }

    fn cursor(&mut self, cursor: ListCursor) -> &mut Self {
        match cursor {
            ListCursor::Start => self.put(&0_u8),
            ListCursor::After(chunk) => self.put(&1_u8).put(&chunk),
            ListCursor::End => self.put(&2_u8),
        }
    }

    fn versions(&mut self, entries: &[ChunkEntry]) -> &mut Self {
        self.list(entries, |encoder, entry| _ = encoder.put(&entry.chunk).put(&entry.version))
    }

    fn payload(&mut self, payload: &Payload) {
        let length = u32::try_from(payload.data.len()).expect("a payload is one chunk at most");
        self.put(&length).put(&payload.checksums);
        self.pieces.push(payload.data.clone());
    }

    fn data(&mut self, data: Option<&Payload>) {
        self.put(&data.is_some());
        if let Some(payload) = data {
            self.payload(payload);
        }
    }

    fn write(&mut self, write: &OrderedWrite<Payload>) -> &mut Self {
        self.put(&write.version).put(&write.chunk).put(&write.extent.offset).put(&write.extent.length);
        self.put(&write.client.sdc).put(&write.client.volume).put(&write.operation).put(&write.low_water);
        match &write.kind {
            WriteKind::Data(payload) => self.data(Some(payload)),
            WriteKind::Zeroes => self.data(None),
            WriteKind::Coded(coded) => self.put(&CODED_WRITE).coded_blocks(coded),
        }
        if self.layered {
            self.put(&write.layer).put(&write.reservation.map(ReservationId::get));
        }
        self
    }

    fn operation(&mut self, entry: &OperationEntry) {
        self.put(&entry.client.sdc).put(&entry.client.volume);
        self.put(&entry.operation).put(&entry.version).put(&entry.chunk);
    }

    fn operations(&mut self, operations: &OperationSnapshot) -> &mut Self {
        self.list(&operations.entries, Self::operation);
        self.list(&operations.low_waters, |encoder, (client, low)| {
            encoder.put(&client.sdc).put(&client.volume).put(low);
        })
    }
}

/// Decodes a replication message's body, and takes its data from the frame's payload.
struct Decoder<'a> {
    body: Reader<'a>,
    trees: &'a mut LastTrees,
    /// `Some` if the message names layers; the inner value is the tree, if the message has one.
    layered: Option<Option<Arc<Tree>>>,
    with_stripes: bool,
    payload: Bytes,
}

/// Decodes the message in a frame.
///
/// # Errors
/// If the body and payload are not exactly one valid message.
pub(crate) fn decode(body: &[u8], payload: Bytes, trees: &mut LastTrees) -> Result<Message<Payload>, CodecError> {
    let mut decoder = Decoder { body: Reader::new(body), trees, layered: None, with_stripes: false, payload };
    let message = decoder.message()?;
    decoder.body.finish()?;
    match decoder.payload.len() {
        0 => Ok(message),
        extra => Err(CodecError::TrailingBytes { extra }),
    }
}

impl Decoder<'_> {
    fn get<T: Wire>(&mut self) -> Result<T, CodecError> {
        self.body.get()
    }

    fn round(&mut self) -> Result<Round, CodecError> {
        self.get().map(Round)
    }

    fn message(&mut self) -> Result<Message<Payload>, CodecError> {
        let from: Member = self.get()?;
        let to: Member = self.get()?;
        let pg: PgId = self.get()?;
        let epoch: Epoch = self.get()?;
        let body = match self.tag()? {
            1 => Body::Write {
                round: self.round()?,
                previous: self.get()?,
                committed: self.get()?,
                write: self.write()?,
            },
            2 => Body::WriteAck { round: self.round()?, through: self.get()? },
            30 => Body::Durable { round: self.round()?, through: self.get()? },
            3 => Body::Gap { round: self.round()?, after: self.get()? },
            4 => Body::CannotApply,
            5 => Body::Committed { round: self.round()?, through: self.get()? },
            6 => Body::Collect { round: self.round()? },
            // Tag 7 is retired.
            36 => Body::JoinStart { round: self.round()? },
            37 => Body::ListMore { round: self.round()?, from: self.cursor()? },
            38 => Body::VersionPage {
                round: self.round()?,
                watermark: self.get()?,
                range: ChunkRange { from: self.cursor()?, to: self.cursor()? },
                entries: self.versions()?,
            },
            8 => {
                let round = self.round()?;
                let highest = self.get()?;
                let watermark = self.get()?;
                let more = self.get()?;
                Body::VersionList { round, highest, watermark, entries: self.versions()?, more }
            }
            44 => Body::DigestsRequest {
                round: self.round()?,
                chunk: self.get()?,
                tree: self.tree(),
                layers: self.selection()?,
            },
            45 => Body::Digests { round: self.round()?, chunk: self.get()?, digests: self.digests()? },
            11 => Body::Fix {
                round: self.round()?,
                chunk: self.get()?,
                delta: self.delta()?,
                operations: self.list(MAX_OPERATIONS, Self::operation)?,
            },
            12 => Body::Fixed { round: self.round()?, chunk: self.get()? },
            13 => Body::Open { round: self.round()?, last: self.get()?, operations: self.operations()? },
            14 => Body::Opened { round: self.round()? },
            15 => Body::SyncChunk { round: self.round()?, chunk: self.get()?, delta: self.delta()? },
            16 => Body::ChunkSynced { round: self.round()?, chunk: self.get()? },
            17 => Body::JoinEnd {
                round: self.round()?,
                last: self.get()?,
                watermark: self.get()?,
                operations: self.operations()?,
            },
            18 => Body::JoinReady { round: self.round()? },
            19 => Body::Reserve { round: self.round()?, chunk: self.get()?, spare: false },
            31 => Body::Reserve { round: self.round()?, chunk: self.get()?, spare: true },
            20 => Body::Reserved { round: self.round()?, chunk: self.get()?, granted: self.get()? },
            21 => Body::Refused,
            23 => Body::ChunkRefused { round: self.round()?, chunk: self.get()? },
            24 => Body::NoSpace,
            22 => Body::ReturnLeases,
            25 => Body::FetchBlocks {
                round: self.round()?,
                chunk: self.get()?,
                live_layer: self.live_layer()?,
                extent: self.extent()?,
            },
            26 => Body::Blocks {
                round: self.round()?,
                chunk: self.get()?,
                live_layer: self.live_layer()?,
                extent: self.extent()?,
                version: self.get()?,
                data: self.data()?,
            },
            27 => Body::Unreserve { round: self.round()?, chunk: self.get()? },
            46 => Body::Verify {
                round: self.round()?,
                scrub: self.round()?,
                chunk: self.get()?,
                tree: self.tree(),
                from: self.get()?,
            },
            47 => Body::Verified {
                round: self.round()?,
                scrub: self.round()?,
                chunk: self.get()?,
                verified: VerifiedChunk { version: self.get()?, digests: self.digests()?, bad: self.bad_blocks()? },
            },
            33 => Body::ReserveBlocks {
                round: self.round()?,
                reservation: ReservationId::new(self.get()?),
                blocks: self.get()?,
                spare: self.get()?,
            },
            34 => Body::BlocksReserved {
                round: self.round()?,
                reservation: ReservationId::new(self.get()?),
                granted: self.get()?,
            },
            35 => Body::KeepBlocks {
                round: self.round()?,
                wanted: self.list(MAX_RESERVATIONS, |decoder| Ok(ReservationId::new(decoder.get()?)))?,
            },
            39 => Body::HoldGrant {
                round: self.round()?,
                id: self.round()?,
                after: self.get()?,
                space: Space { chunks: self.get()?, blocks: self.get()? },
            },
            40 => Body::GrantHeld { round: self.round()?, id: self.round()?, granted: self.get()? },
            coded_fields::REQUEST => self.shard_request()?,
            coded_fields::REPLY => self.shard_reply()?,
            other => self.old_message(other)?,
        };
        Ok(Message { from, to, pg, epoch, body })
    }

    fn cursor(&mut self) -> Result<ListCursor, CodecError> {
        match self.get::<u8>()? {
            0 => Ok(ListCursor::Start),
            1 => Ok(ListCursor::After(self.get()?)),
            2 => Ok(ListCursor::End),
            other => Err(CodecError::BadTag { what: "list cursor", value: other.into() }),
        }
    }

    fn versions(&mut self) -> Result<Vec<ChunkEntry>, CodecError> {
        self.list(limits::LIST_PAGE, |decoder| Ok(ChunkEntry { chunk: decoder.get()?, version: decoder.get()? }))
    }

    fn extent(&mut self) -> Result<Extent, CodecError> {
        Ok(Extent { offset: self.get()?, length: self.get()? })
    }

    fn list<T>(
        &mut self,
        limit: usize,
        decode: impl Fn(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Vec<T>, CodecError> {
        let count = self.get::<u32>()? as usize;
        if count > limit {
            return Err(CodecError::TooLong { count, limit });
        }
        // Do not preallocate the decoded list: its length comes from the network and is untrusted.
        (0..count).map(|_| decode(self)).collect()
    }

    fn data(&mut self) -> Result<Option<Payload>, CodecError> {
        if self.get::<bool>()? { self.piece().map(Some) } else { Ok(None) }
    }

    fn piece(&mut self) -> Result<Payload, CodecError> {
        let length = self.get::<u32>()? as usize;
        let checksums: BlockSums = self.get()?;
        if length > self.payload.len() {
            return Err(CodecError::Truncated { at: self.payload.len(), missing: length - self.payload.len() });
        }
        Ok(Payload::verified(self.payload.split_to(length), checksums))
    }

    fn write(&mut self) -> Result<OrderedWrite<Payload>, CodecError> {
        let version = self.get()?;
        let chunk = self.get()?;
        let extent = self.extent()?;
        let client = ClientKey { sdc: self.get()?, volume: self.get()? };
        let operation: OperationId = self.get()?;
        let low_water: OperationId = self.get()?;
        let kind = match self.get::<u8>()? {
            0 => WriteKind::Zeroes,
            1 => WriteKind::Data(self.piece()?),
            CODED_WRITE => WriteKind::Coded(self.coded_blocks(extent)?),
            other => return Err(CodecError::BadTag { what: "kind of write", value: other.into() }),
        };
        let (layer, reservation) = match self.layered {
            None => (LayerId(0), None),
            Some(_) => (self.get()?, self.get::<Option<u64>>()?.map(ReservationId::new)),
        };
        // The trace context is not in the body; the caller fills it in from the frame.
        let trace = None;
        Ok(OrderedWrite { version, chunk, layer, extent, kind, reservation, client, operation, low_water, trace })
    }

    fn operation(&mut self) -> Result<OperationEntry, CodecError> {
        let client = ClientKey { sdc: self.get()?, volume: self.get()? };
        Ok(OperationEntry { client, operation: self.get()?, version: self.get()?, chunk: self.get()? })
    }

    fn operations(&mut self) -> Result<OperationSnapshot, CodecError> {
        let entries = self.list(MAX_OPERATIONS, Self::operation)?;
        let low_waters = self.list(MAX_OPERATIONS, |decoder| {
            let client = ClientKey { sdc: decoder.get()?, volume: decoder.get()? };
            Ok((client, decoder.get()?))
        })?;
        Ok(OperationSnapshot { entries, low_waters })
    }
}

/// Returns whether the data of a message matches its checksums, which become those of `kind`. A shard keeps its own.
pub(crate) fn verify_data(message: &mut Message<Payload>, kind: ChecksumKind) -> bool {
    match &mut message.body {
        Body::Write { write: OrderedWrite { kind: WriteKind::Data(payload), .. }, .. }
        | Body::Blocks { data: Some(payload), .. } => payload.verify_as(kind),
        Body::Fix { delta, .. } | Body::SyncChunk { delta, .. } => {
            delta.runs.iter_mut().all(|run| match &mut run.content {
                RunContent::Data(payload) => payload.verify_as(kind),
                RunContent::Lost(payload) => payload.is_placeholders(),
                RunContent::Zeros | RunContent::Absent | RunContent::Coded(_) => true,
            })
        }
        Body::Shard(message) => coded_fields::payload(message).is_none_or(Payload::checksums_match),
        _ => true,
    }
}

/// The body of a frame for a peer device, already encoded.
pub(crate) struct Encoded(pub(crate) Vec<u8>);

impl Wire for Encoded {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self(reader.take(reader.remaining())?.to_vec()))
    }
}

/// A read lease request or grant, sent on the connection that two devices keep for leases.
#[derive(Debug)]
pub(crate) enum LeaseMessage {
    Request(LeaseRequest),
    Grant(LeaseGrant),
}

impl Wire for LeaseMessage {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Request(LeaseRequest { from, to, requested_at }) => {
                out.push(1);
                from.encode(out);
                to.encode(out);
                requested_at.0.encode(out);
            }
            Self::Grant(LeaseGrant { from, to, requested_at, epochs }) => {
                out.push(2);
                from.encode(out);
                to.encode(out);
                requested_at.0.encode(out);
                u32::try_from(epochs.len()).expect("a device has far fewer than 2^32 PGs").encode(out);
                for (pg, epoch) in epochs {
                    pg.encode(out);
                    epoch.encode(out);
                }
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let tag = reader.get::<u8>()?;
        let from = reader.get()?;
        let to = reader.get()?;
        let requested_at = Time(reader.get()?);
        match tag {
            1 => Ok(Self::Request(LeaseRequest { from, to, requested_at })),
            2 => {
                let count = reader.get::<u32>()?;
                let epochs = (0..count).map(|_| Ok((reader.get()?, reader.get()?))).collect::<Result<_, _>>()?;
                Ok(Self::Grant(LeaseGrant { from, to, requested_at, epochs }))
            }
            other => Err(CodecError::BadTag { what: "lease message", value: other.into() }),
        }
    }
}

#[cfg(test)]
mod tests;
