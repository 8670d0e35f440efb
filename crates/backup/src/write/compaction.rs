//! Chooses unchanged data that an incremental backup reads again, so that garbage and fragmentation stay bounded.
//!
//! A change turns as many bytes into garbage as it has. Moving a byte out of a pack that is less than half live frees
//! more than a byte, so a budget of the size of the changes keeps up with them.

use std::collections::BTreeSet;

use super::{
    changes::PageChanges,
    ranges::{self, Blocks},
};
use crate::format::{
    FRAME_BLOCKS, FRAME_BYTES, PAGE_BLOCKS,
    names::PackId,
    records::{PackUsage, Page, PageRef, VolumeIndex},
};

/// The cost of reading a page to look for a pack's data, in bytes of the budget.
const PAGE_COST_BYTES: u64 = 1024;
/// A MiB of a volume is fragmented if its data is in more frames than this.
const MAX_FRAMES_PER_WINDOW: u32 = 16;
/// How many blocks each changed block allows to be read for defragmentation.
const DEFRAGMENTATION_FACTOR: u64 = 2;

pub(super) struct Compaction {
    /// The packs whose live frames are moved.
    victims: BTreeSet<PackId>,
    /// The pages that may refer to them, or are stored in them.
    pages: BTreeSet<u32>,
    defragmentation_blocks: u64,
    /// In blocks. A resumed backup has finished everything before it.
    position: u64,
}

impl Compaction {
    pub(super) fn new(index: &VolumeIndex, replaced_bytes: u64, position: u64) -> Self {
        let mostly_dead = index.usage.iter().filter(|usage| u64::from(usage.live_bytes) * 2 < usage.raw_bytes.into());
        // Pages are moved without a budget, because that reads nothing from the source.
        let (page_packs, mut data_packs): (Vec<&PackUsage>, Vec<_>) = mostly_dead.partition(|usage| usage.holds_pages);
        let mut victims: BTreeSet<_> = page_packs.into_iter().map(PackUsage::pack_id).collect();
        let in_victim = index.pages.iter().filter(|page| victims.contains(&page.frame.pack_id()));
        let mut pages: BTreeSet<_> = in_victim.map(|page| page.number).collect();

        data_packs.sort_by_key(|usage| (u64::from(usage.live_bytes) << 16) / u64::from(usage.raw_bytes));
        let mut budget = replaced_bytes + FRAME_BYTES;
        for usage in data_packs {
            if budget == 0 {
                break;
            }
            let from_first = &index.pages[index.pages.partition_point(|page| page.number < usage.first_page)..];
            let spanned = from_first.iter().take_while(|page| page.number <= usage.last_page);
            let added = spanned.filter(|page| pages.insert(page.number)).count() as u64;
            budget = budget.saturating_sub(u64::from(usage.live_bytes) + added * PAGE_COST_BYTES);
            victims.insert(usage.pack_id());
        }
        pages.retain(|&number| u64::from(number) >= position / u64::from(PAGE_BLOCKS));
        Self { victims, pages, defragmentation_blocks: FRAME_BLOCKS.into(), position }
    }

    /// The pages to visit even if they have no changes.
    pub(super) fn take_pages(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.pages)
    }

    pub(super) fn must_move(&self, page: &PageRef) -> bool {
        self.victims.contains(&page.frame.pack_id())
    }

    /// Adds the blocks to move to `changes`, and returns their number. `page` is the page before the changes.
    pub(super) fn extend(&mut self, changes: &mut PageChanges, page: &Page) -> u32 {
        self.defragmentation_blocks += DEFRAGMENTATION_FACTOR * u64::from(ranges::count(&changes.reads));
        let finished = self.position.saturating_sub(u64::from(changes.number) * u64::from(PAGE_BLOCKS)) as u32;
        let mut moved = Vec::new();
        let mut windows = Vec::<Window>::new();
        // With few frames no window can be fragmented, which is the usual case for sparse volumes.
        if page.frames.len() > MAX_FRAMES_PER_WINDOW as usize {
            windows.resize_with((PAGE_BLOCKS / FRAME_BLOCKS) as usize, Window::default);
        }
        for (index, entry) in page.frames.iter().enumerate() {
            let is_victim = self.victims.contains(&entry.frame.pack_id());
            for run in entry.runs() {
                let blocks = run.page_range();
                ranges::subtract(blocks.start.max(finished)..blocks.end, &changes.replaced, |kept| {
                    if is_victim {
                        return moved.push(kept);
                    }
                    for part in ranges::split(kept, FRAME_BLOCKS) {
                        if let Some(window) = windows.get_mut((part.start / FRAME_BLOCKS) as usize) {
                            window.add(index, part);
                        }
                    }
                });
            }
        }
        windows.retain(|window| window.frames > MAX_FRAMES_PER_WINDOW);
        windows.sort_by_key(|window| std::cmp::Reverse(window.frames));
        for window in windows {
            let Some(rest) = self.defragmentation_blocks.checked_sub(ranges::count(&window.kept).into()) else { break };
            self.defragmentation_blocks = rest;
            moved.extend(window.kept);
        }
        for set in [&mut changes.reads, &mut changes.replaced] {
            *set = ranges::union(set.iter().chain(&moved).cloned());
        }
        ranges::count(&moved)
    }
}

/// The unchanged data of one MiB of a volume.
#[derive(Default)]
struct Window {
    kept: Vec<Blocks>,
    frames: u32,
    last_frame: Option<usize>,
}

impl Window {
    fn add(&mut self, frame: usize, blocks: Blocks) {
        self.frames += u32::from(self.last_frame.replace(frame) != Some(frame));
        self.kept.push(blocks);
    }
}
