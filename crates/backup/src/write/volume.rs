//! The sequential part of a volume's backup: applies the steps of `plan` to the index, and writes checkpoints.

use futures::TryStreamExt as _;

use super::{
    changes::Changes,
    index::IndexWriter,
    packs::{PackKind, PackWriter},
    pending::PendingBackup,
    plan::{self, FrameStep, PageStep, Step},
    ranges::{self, Blocks},
};
use crate::{
    Repository, Result,
    format::{
        BLOCK_BYTES, PAGE_BLOCKS,
        records::{Page, PageFrame, VolumeIndex, VolumeState},
    },
    read::FrameReader,
};

pub(super) struct VolumeWriter {
    index: IndexWriter,
    state: VolumeState,
    open: OpenPage,
}

/// The page that is being changed.
#[derive(Default)]
struct OpenPage {
    number: u32,
    /// Has the changes before block `applied`.
    page: Page,
    applied: u32,
    replaced: Vec<Blocks>,
    /// The frames for the changes from `applied` on.
    new_frames: Vec<PageFrame>,
    must_move: bool,
}

impl VolumeWriter {
    /// Finishes volume `volume` of `pending`. `report` gets the volume's bytes read, and its total.
    pub(super) async fn run(
        repository: &Repository,
        pending: &mut PendingBackup,
        volume: usize,
        changes: Changes,
        report: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<()> {
        let state = pending.volumes()[volume].clone();
        let (reader, index) = match &state.root {
            Some(root) => FrameReader::open(repository, root).await?,
            None => (FrameReader::empty(repository), VolumeIndex::default()),
        };
        let mut total_bytes = state.read_bytes + changes.data_bytes;
        report(state.read_bytes, total_bytes);
        let mut steps = plan::steps(repository, &reader, &index, changes, state.position);
        let packs = PackWriter::new(repository, pending.id(), state.size_bytes);
        let index = IndexWriter::new(repository, packs, reader, index);
        let mut writer = Self { index, state, open: OpenPage::default() };

        while let Some(step) = steps.try_next().await? {
            match step {
                Step::Page(step) => {
                    total_bytes += step.moved_bytes;
                    writer.open_page(step).await?;
                }
                Step::Frame(step) => {
                    let end = step.end;
                    writer.add_frame(step).await?;
                    report(writer.state.read_bytes, total_bytes);
                    if pending.is_checkpoint_due() {
                        pending.set_volume(volume, writer.save(end).await?);
                        pending.save_checkpoint().await?;
                    }
                }
            }
        }
        pending.set_volume(volume, VolumeState { finished: true, ..writer.save(PAGE_BLOCKS).await? });
        Ok(())
    }

    async fn open_page(&mut self, PageStep { number, page, replaced, must_move, .. }: PageStep) -> Result<()> {
        self.apply(PAGE_BLOCKS).await?;
        self.open = OpenPage { number, page, replaced, must_move, ..OpenPage::default() };
        Ok(())
    }

    async fn add_frame(&mut self, step: FrameStep) -> Result<()> {
        self.state.read_bytes += step.read_bytes;
        let Some((encoded, blocks)) = step.data else { return Ok(()) };
        let frame = self.index.add(PackKind::Data, self.open.number, encoded).await?;
        let mut runs = Vec::new();
        let mut frame_block = 0;
        for range in blocks {
            runs.extend([range.start, frame_block, range.end - range.start]);
            frame_block += range.end - range.start;
        }
        self.open.new_frames.push(PageFrame { frame, runs });
        Ok(())
    }

    /// Stores the volume with its new content before block `end` of the open page.
    async fn save(&mut self, end: u32) -> Result<VolumeState> {
        self.apply(end).await?;
        self.state.root = Some(self.index.save(Vec::new()).await?);
        self.state.position = u64::from(self.open.number) * u64::from(PAGE_BLOCKS) + u64::from(end);
        self.state.stored_bytes += self.index.take_stored_bytes();
        self.state.data_bytes = self.index.data_bytes();
        Ok(self.state.clone())
    }

    /// Applies the open page's changes before block `end`, and stores the page. Later blocks keep their old content,
    /// because a resumed backup may not choose the same ones for compaction.
    async fn apply(&mut self, end: u32) -> Result<()> {
        let open = &mut self.open;
        let clipped = open.replaced.iter().map(|range| range.start.max(open.applied)..range.end.min(end));
        let replaced: Vec<_> = clipped.filter(|range| !range.is_empty()).collect();
        open.applied = end;
        let mut changed = std::mem::take(&mut open.must_move) || !open.new_frames.is_empty();
        for entry in &mut open.page.frames {
            let dropped = drop_blocks(entry, &replaced);
            if dropped > 0 {
                self.index.release(&entry.frame, dropped * BLOCK_BYTES as u32)?;
                changed = true;
            }
        }
        open.page.frames.retain(|entry| !entry.runs.is_empty());
        open.page.frames.append(&mut open.new_frames);
        if changed { self.index.replace_page(open.number, &open.page).await } else { Ok(()) }
    }
}

/// Removes `blocks` from the runs of `entry`, and returns how many it had of them.
fn drop_blocks(entry: &mut PageFrame, blocks: &[Blocks]) -> u32 {
    let mut runs = Vec::with_capacity(entry.runs.len());
    let mut dropped = 0;
    for run in entry.runs() {
        dropped += run.blocks;
        ranges::subtract(run.page_range(), blocks, |kept| {
            runs.extend_from_slice(&[kept.start, run.frame_block + kept.start - run.page_block, kept.end - kept.start]);
            dropped -= kept.end - kept.start;
        });
    }
    entry.runs = runs;
    dropped
}
