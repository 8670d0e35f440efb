//! The rows and columns of `pflex top`: grouping, sorting, and the keys that change both.

use std::{cmp::Reverse, collections::BTreeMap};

use clap::ValueEnum;
use pflex_common::display::names::natural_order;

use super::rates::{Kind, Load, ProcessLoad};

const CTRL_C: u8 = 0x03;
const ESCAPE: u8 = 0x1b;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct View {
    pub(super) by: By,
    pub(super) sort: Column,
    pub(super) reversed: bool,
}

pflex_proto::spelled! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
    pub(super) enum By {
        Volume = "volume",
        #[value(alias = "sdc")]
        Client = "client",
        #[value(alias = "sds")]
        Server = "server",
        Device = "device",
    }
}

// In display order. A narrow window drops the last columns first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Column {
    Name,
    Iops,
    Bandwidth,
    Latency,
    P99,
    Reads,
    Writes,
    ReadBandwidth,
    WriteBandwidth,
    ReadLatency,
    WriteLatency,
}

pub(super) type Row = (String, Load);

impl View {
    /// Groups and sorts the loads. Rows with equal figures are in the order of their names.
    pub(super) fn rows(self, loads: &[ProcessLoad]) -> Vec<Row> {
        let (kind, per_process) = match self.by {
            By::Volume => (Kind::Client, false),
            By::Client => (Kind::Client, true),
            By::Server => (Kind::Server, true),
            By::Device => (Kind::Server, false),
        };
        let mut groups: BTreeMap<&str, Load> = BTreeMap::new();
        for process in loads.iter().filter(|process| process.kind == kind) {
            if per_process {
                groups.entry(&process.name).or_default();
            }
            for (name, load) in &process.parts {
                groups.entry(if per_process { &process.name } else { name }).or_default().add(load);
            }
        }
        let mut rows: Vec<Row> = groups.into_iter().map(|(name, load)| (name.to_owned(), load)).collect();
        rows.sort_by(|(a, _), (b, _)| natural_order(a, b));
        rows.sort_by_cached_key(|(_, load)| Reverse(self.sort.figure(load)));
        if self.reversed {
            rows.reverse();
        }
        rows
    }

    /// The view after the keys in `input`; `None` if one of them quits.
    pub(super) fn after_input(mut self, input: &[u8]) -> Option<Self> {
        let mut bytes = input.iter().copied().peekable();
        while let Some(mut key) = bytes.next() {
            if key == ESCAPE && bytes.next_if(|byte| b"[O".contains(byte)).is_some() {
                // Consume the whole sequence, so that its last letter is not taken for a key.
                key = match bytes.find(|byte| (b'@'..=b'~').contains(byte)) {
                    Some(b'C') => b'>',
                    Some(b'D') => b'<',
                    _ => continue,
                };
            }
            match key {
                b'q' | b'Q' | CTRL_C => return None,
                b'v' => self.by = By::Volume,
                b'c' => self.by = By::Client,
                b's' => self.by = By::Server,
                b'd' => self.by = By::Device,
                b'\t' => self.by = rotate(self.by, 1),
                b'>' => self.sort = rotate(self.sort, 1),
                b'<' => self.sort = rotate(self.sort, -1),
                b'r' => self.reversed = !self.reversed,
                _ => {}
            }
        }
        Some(self)
    }
}

impl Column {
    /// The column's value in requests or bytes per second, or in microseconds. `None` for the name, and for a latency
    /// without requests.
    pub(super) fn figure(self, load: &Load) -> Option<u64> {
        let Load { read, write, .. } = load;
        let rate = |rate: f64| Some(rate.round() as u64);
        match self {
            Self::Name => None,
            Self::Iops => rate(read.iops + write.iops),
            Self::Bandwidth => rate(read.bytes_per_second + write.bytes_per_second),
            Self::Latency => load.total().mean_latency_us(),
            Self::P99 => load.total().latency.quantile_us(0.99),
            Self::Reads => rate(read.iops),
            Self::Writes => rate(write.iops),
            Self::ReadBandwidth => rate(read.bytes_per_second),
            Self::WriteBandwidth => rate(write.bytes_per_second),
            Self::ReadLatency => read.mean_latency_us(),
            Self::WriteLatency => write.mean_latency_us(),
        }
    }
}

/// The variant `step` places after `current`, wrapping around.
fn rotate<T: ValueEnum + Copy + PartialEq>(current: T, step: isize) -> T {
    let all = T::value_variants();
    let index = all.iter().position(|variant| *variant == current).unwrap_or(0);
    all[(index + all.len()).saturating_add_signed(step) % all.len()]
}

#[cfg(test)]
mod tests {
    use super::{super::testing::report, *};

    const VIEW: View = View { by: By::Volume, sort: Column::Iops, reversed: false };

    fn figures(view: View) -> String {
        let cell = |(name, load): &Row| match view.sort.figure(load) {
            Some(figure) => format!("{name}={figure}"),
            None => name.clone(),
        };
        view.rows(&report().loads).iter().map(cell).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_view_sums_its_own_side() {
        assert_eq!(figures(VIEW), "db=400 archive=10 idle=0");
        assert_eq!(figures(View { by: By::Client, ..VIEW }), "sdc1=310 sdc2=100 sdc3=0");
        assert_eq!(figures(View { by: By::Server, ..VIEW }), "sds1=410");
        assert_eq!(figures(View { by: By::Device, ..VIEW }), "sds1/2=400 sds1/1=10");
    }

    #[test]
    fn latencies_are_weighted_by_requests_and_idle_rows_come_last() {
        assert_eq!(figures(View { sort: Column::Latency, ..VIEW }), "archive=9000 db=200 idle");
        assert_eq!(figures(View { sort: Column::P99, ..VIEW }), "archive=9000 db=500 idle");
        assert_eq!(figures(View { sort: Column::Name, ..VIEW }), "archive db idle");
        assert_eq!(figures(View { sort: Column::Name, reversed: true, ..VIEW }), "idle db archive");
    }

    #[test]
    fn keys_change_the_view_or_quit() {
        assert_eq!(VIEW.after_input(b"s>r"), Some(View { by: By::Server, sort: Column::Bandwidth, reversed: true }));
        assert_eq!(VIEW.after_input(b"\x1b[D\x1bOD"), Some(View { sort: Column::WriteLatency, ..VIEW }));
        assert_eq!(VIEW.after_input(b"d\t"), Some(VIEW));
        assert_eq!(VIEW.after_input(b"\x1bOQ\x1b[1;2d\xff\x1b"), Some(VIEW), "other sequences are not keys");
        assert_eq!((VIEW.after_input(b"q"), VIEW.after_input(b"\x03")), (None, None));
    }
}
