//! Which backups a retention policy keeps.

use jiff::{Timestamp, tz::TimeZone};
use pflex_proto::pb;

const DAY_MS: u64 = 86_400_000;

/// The ids of the backups that no rule of `keep` keeps, newest first.
///
/// A rule keeps the newest backup of each of the last N days, weeks (from Monday) or months in UTC that have a backup,
/// so an outage does not use up the retention. The newest backup is always kept, and so is everything if `keep` has no
/// rule. Damaged backups neither count nor expire.
pub fn expired(backups: &[pb::Backup], keep: &pb::BackupRetention) -> Vec<String> {
    if *keep == pb::BackupRetention::default() {
        return Vec::new();
    }
    let mut backups: Vec<_> = backups.iter().filter(|backup| backup.damage.is_empty()).collect();
    backups.sort_by(|a, b| (b.taken_at_ms, &b.id).cmp(&(a.taken_at_ms, &a.id)));
    let mut kept: Vec<bool> = (0..backups.len()).map(|index| index < keep.last.max(1) as usize).collect();
    for (count, period_of) in [(keep.daily, day as fn(u64) -> u64), (keep.weekly, week), (keep.monthly, month)] {
        let period = |index: usize| period_of(backups[index].taken_at_ms);
        let newest_of_periods = (0..backups.len()).filter(|&index| index == 0 || period(index) != period(index - 1));
        newest_of_periods.take(count as usize).for_each(|index| kept[index] = true);
    }
    backups.iter().zip(kept).filter(|(_, kept)| !kept).map(|(backup, _)| backup.id.clone()).collect()
}

fn day(ms: u64) -> u64 {
    ms / DAY_MS
}

fn week(ms: u64) -> u64 {
    // Day 0 was a Thursday.
    (day(ms) + 3) / 7
}

fn month(ms: u64) -> u64 {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX);
    let date = TimeZone::UTC.to_datetime(time).date();
    date.year() as u64 * 12 + date.month() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Not in order. 2026-12-21 is a Monday.
    const TIMES: [&str; 8] =
        ["12-20T23", "12-27T12", "12-27T01", "12-25T09", "12-21T00", "12-01T00", "11-30T23", "09-02T00"];

    fn backups() -> Vec<pb::Backup> {
        let at = |time: &str| format!("2026-{time}:00:00Z").parse::<Timestamp>().unwrap().as_millisecond() as u64;
        TIMES.map(|time| pb::Backup { id: time.into(), taken_at_ms: at(time), ..Default::default() }).into()
    }

    fn kept(backups: &[pb::Backup], [last, daily, weekly, monthly]: [u32; 4]) -> Vec<&'static str> {
        let expired = expired(backups, &pb::BackupRetention { last, daily, weekly, monthly });
        TIMES.into_iter().filter(|time| !expired.iter().any(|id| id == time)).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_backup_of_its_periods() {
        let backups = backups();
        assert_eq!(kept(&backups, [2, 0, 0, 0]), ["12-27T12", "12-27T01"]);
        assert_eq!(kept(&backups, [0, 3, 0, 0]), ["12-27T12", "12-25T09", "12-21T00"]);
        assert_eq!(kept(&backups, [0, 0, 3, 0]), ["12-20T23", "12-27T12", "12-01T00"]);
        assert_eq!(kept(&backups, [0, 0, 0, 3]), ["12-27T12", "11-30T23", "09-02T00"]);
        assert_eq!(kept(&backups, [2, 2, 0, 2]), ["12-27T12", "12-27T01", "12-25T09", "11-30T23"]);
        assert_eq!(kept(&backups, [0, 0, 0, 0]), TIMES);
    }

    #[test]
    fn a_damaged_backup_does_not_displace_a_good_one() {
        let mut backups = backups();
        backups[1].damage = "unreadable".into();
        assert_eq!(kept(&backups, [1, 0, 0, 0]), ["12-27T12", "12-27T01"]);
    }
}
