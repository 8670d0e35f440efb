//! Takes one node at a time away, with or without its power, and disturbs the resyncs that follow. The leader's
//! commands and the clients go on all the while, and the disks complete their IO in any order.
//!
//! Each of the last chunks of a volume is *cold*: after the start it is written during one absence, and never again.

use std::time::Duration;

use rand::RngExt;

use super::{World, clients::CHUNKS, nodes::NODES};

pub(super) const STEPS: u64 = 12_000;
/// No node leaves before this step, so that each has data that can become stale.
const FIRST_ABSENCE: u64 = 1_000;
/// The chunks from here on are cold.
const FIRST_COLD: u64 = 5;

#[derive(Default)]
pub(super) struct Absences {
    begun: u64,
    /// The step at which the absent node returns, or else the next one may leave.
    next_change: u64,
    /// A power loss that is due in the middle of a resync: its step, its nodes and its name.
    power_loss: Option<(u64, Vec<usize>, &'static str)>,
}

impl World {
    pub(super) fn step_absences(&mut self) {
        let Some(absences) = &mut self.absences else { return };
        let is_due = self.step >= absences.next_change.max(FIRST_ABSENCE);
        let cold = FIRST_COLD + absences.begun.saturating_sub(1);
        if let Some((_, nodes, event)) = absences.power_loss.take_if(|(at, ..)| *at <= self.step)
            && (!self.leader.writeback || matches!(nodes[..], [node] if self.is_dispensable(node)))
        {
            nodes.into_iter().for_each(|node| self.cut_power(node));
            self.note(event);
        }
        self.begin_extents(cold);
        let node = self.random.random_range(0..NODES);
        match (self.nodes.absent, self.random.random_range(0..2_000)) {
            (Some(_), _) if is_due => self.end_absence(),
            (None, _) if is_due && self.is_dispensable(node) => self.begin_absence(node),
            (Some(absent), 40..42) => self.replace_replica(absent),
            // Lets timeouts and the pauses between attempts end.
            (_, 1..4) => self.nodes.advance_time(Duration::from_millis(1_100)),
            (_, 4) => self.nodes.reconnect(node, (node + 1) % NODES),
            (_, 5) if self.random.random_ratio(1, 6) => self.leader.plain = None,
            (_, 6) if self.random.random_ratio(1, 8) => self.leader.content_checks = true,
            (_, 10..30) => self.nodes.all[node].keep_house(),
            _ => {}
        }
    }

    /// Sometimes schedules a power loss on either side while a joiner applies a delta.
    pub(super) fn on_delta(&mut self, source: usize, joiner: usize) {
        let Some(absences) = &mut self.absences else { return };
        let at = self.step + self.random.random_range(0..40);
        match self.random.random_range(0..80) {
            0 => absences.power_loss = Some((at, vec![joiner], "power loss of a joiner")),
            1 => absences.power_loss = Some((at, vec![source], "power loss of a source")),
            2 => absences.power_loss = Some((at, vec![source, joiner], "power loss of both")),
            _ => {}
        }
    }

    pub(super) fn end_absence(&mut self) {
        let Some((node, absences)) = self.nodes.absent.take().zip(self.absences.as_mut()) else { return };
        absences.next_change = self.step + self.random.random_range(200..2_500);
        self.is_command_in_absence = false;
        self.nodes.set_links(node, true);
        self.publish();
    }

    /// A node that keeps its power goes on with its old map, and applies writes that never commit.
    fn begin_absence(&mut self, node: usize) {
        let Some(absences) = &mut self.absences else { return };
        absences.begun += 1;
        absences.next_change = self.step + self.random.random_range(300..2_000);
        self.nodes.set_links(node, false);
        self.nodes.absent = Some(node);
        self.demote(node, false);
        if self.random.random() {
            self.cut_power(node);
        } else {
            self.after_disconnect(node);
        }
        self.note("absence");
    }

    fn begin_extents(&mut self, cold: u64) {
        let is_first = self.step < FIRST_ABSENCE;
        let odds = match (self.leader.is_idle(), is_first) {
            (false, _) => 100,
            (true, false) => 12,
            (true, true) => 2,
        };
        if self.leader.reads_content() || !self.extents.is_idle() || !self.random.random_ratio(1, odds) {
            return;
        }
        for _ in 0..self.random.random_range(1..10) {
            let chunk = if is_first {
                self.random.random_range(0..CHUNKS)
            } else if self.nodes.absent.is_some() && cold < CHUNKS && self.random.random_ratio(1, 3) {
                cold
            } else {
                self.random.random_range(0..FIRST_COLD)
            };
            self.begin_extent(chunk);
        }
    }
}
