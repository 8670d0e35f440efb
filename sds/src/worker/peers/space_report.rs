//! What the devices of a coded pool tell one another about space. It follows a progress report in its frame.

use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    data::Progress,
    ids::PgId,
    wire_fields,
};

/// One device's report to another. Sizes are bytes on one holder, and lists are sorted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct SpaceReport {
    /// The lists are about PGs of a pool with this many.
    pub(crate) pg_count: u32,
    /// As a primary: what the PGs that the receiver holds would take if everything were sealed.
    pub(crate) sizes: Vec<PgSize>,
    /// As a primary: it has layers to seal for space, or has just sealed some.
    pub(crate) is_sealing: bool,
    /// As a holder: its free space beside the spare space, and its working space.
    pub(crate) free: u64,
    pub(crate) working_space: u64,
    /// As a holder: the sizes by which it has counted the receiver's PGs.
    pub(crate) counted: Vec<PgSize>,
    /// As a holder: how much each PG may add to that (E17), and how much by small writes.
    pub(crate) left: u64,
    pub(crate) left_for_small_writes: u64,
    /// As a holder: those of the receiver's PGs in which it has a damaged shard stack.
    pub(crate) damaged: Vec<PgId>,
}
wire_fields!(SpaceReport {
    pg_count,
    sizes,
    is_sealing,
    free,
    working_space,
    counted,
    left,
    left_for_small_writes,
    damaged
});

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PgSize {
    pub(crate) pg: PgId,
    pub(crate) bytes: u64,
}
wire_fields!(PgSize { pg, bytes });

/// The body of a `Progress` frame. In a replicated pool it is the progress alone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LinkReport {
    pub(crate) progress: Progress,
    pub(crate) space: Option<SpaceReport>,
}

impl Wire for LinkReport {
    fn encode(&self, out: &mut Vec<u8>) {
        self.progress.encode(out);
        if let Some(space) = &self.space {
            space.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let progress = reader.get()?;
        Ok(Self { progress, space: (reader.remaining() > 0).then(|| reader.get()).transpose()? })
    }
}

pub(crate) fn size_in(sizes: &[PgSize], pg: PgId) -> Option<u64> {
    sizes.binary_search_by_key(&pg, |size| size.pg).ok().map(|at| sizes[at].bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_coded_pool_adds_to_the_progress_report() {
        let progress = Progress { sent_at: 1, finished: 2, is_working: true };
        let sizes = vec![PgSize { pg: PgId::default(), bytes: 3 }];
        let space = SpaceReport { sizes, free: 4, damaged: vec![PgId::default()], ..SpaceReport::default() };
        assert_eq!(LinkReport { progress, space: None }.to_bytes(), progress.to_bytes());
        for report in [None, Some(space)].map(|space| LinkReport { progress, space }) {
            assert_eq!(LinkReport::from_bytes(&report.to_bytes()).unwrap(), report);
        }
    }
}
