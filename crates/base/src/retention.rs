//! Which backups a retention policy keeps (safety rule S30), and which one protects each volume (S34).

use std::collections::{BTreeMap, BTreeSet};

use jiff::{Timestamp, tz::TimeZone};
use pflex_proto::pb;

const DAY_MS: u64 = 86_400_000;
/// Clocks may differ by this much before a date counts as wrong.
pub const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// The ids of the backups that no rule of `keep` keeps for any of their volumes, newest first.
///
/// A rule keeps the newest backup of each of the last N days, weeks (from Monday) or months in UTC that have a backup,
/// so an outage does not use up the retention. Everything is kept if `keep` has no rule. Backups that are damaged, or
/// dated after `now_ms`, neither count nor expire.
pub fn expired(backups: &[pb::Backup], keep: &pb::BackupRetention, now_ms: u64) -> Vec<String> {
    if *keep == pb::BackupRetention::default() {
        return Vec::new();
    }
    let mut backups: Vec<_> = backups.iter().filter(|it| it.damage.is_empty() && it.taken_at_ms <= now_ms).collect();
    backups.sort_by(|a, b| (b.taken_at_ms, &b.id).cmp(&(a.taken_at_ms, &a.id)));
    // `None` stands for the MDMs' metadata.
    let mut by_volume = BTreeMap::<_, Vec<_>>::new();
    for &backup in &backups {
        let volumes: BTreeSet<_> = backup.volumes.iter().map(|volume| Some(volume.volume_id)).collect();
        for volume in volumes.into_iter().chain(backup.volumes.is_empty().then_some(None)) {
            by_volume.entry(volume).or_default().push(backup);
        }
    }
    let kept: BTreeSet<_> = by_volume.values().flat_map(|series| retained(series, keep)).map(|it| &it.id).collect();
    backups.iter().filter(|it| !kept.contains(&it.id)).map(|it| it.id.clone()).collect()
}

/// The newest undamaged backup of each volume. One that is dated in the future counts only if there is no other.
pub fn newest(backups: &[pb::Backup], now_ms: u64) -> Vec<pb::HeldBackup> {
    let mut backups: Vec<_> = backups.iter().filter(|it| it.damage.is_empty()).collect();
    backups.sort_by_key(|&it| (it.taken_at_ms <= now_ms + CLOCK_TOLERANCE_MS, it.taken_at_ms, &it.id));
    let mut covered = BTreeSet::new();
    let held = backups.into_iter().rev().map(|backup| pb::HeldBackup {
        id: backup.id.clone(),
        taken_at_ms: backup.taken_at_ms,
        volume_ids: backup.volumes.iter().map(|volume| volume.volume_id).filter(|id| covered.insert(*id)).collect(),
    });
    held.filter(|it| !it.volume_ids.is_empty()).collect()
}

/// Applies the rules to the backups of one volume, which are sorted newest first.
fn retained<'a>(series: &[&'a pb::Backup], keep: &pb::BackupRetention) -> Vec<&'a pb::Backup> {
    let mut kept: Vec<_> = series.iter().copied().take(keep.last.max(1) as usize).collect();
    // The newest by the worker's clock too, in case the MDM's was wrong.
    kept.extend(series.iter().rev().max_by_key(|it| it.finished_at_ms));
    for (count, period) in [(keep.daily, day as fn(u64) -> u64), (keep.weekly, week), (keep.monthly, month)] {
        let periods = series.chunk_by(|a, b| period(a.taken_at_ms) == period(b.taken_at_ms));
        kept.extend(periods.take(count as usize).map(|backups| backups[0]));
    }
    kept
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
        let expired = expired(backups, &pb::BackupRetention { last, daily, weekly, monthly }, u64::MAX - 1);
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

    #[test]
    fn a_volume_that_is_no_longer_backed_up_keeps_its_backups() {
        let mut backups = backups();
        for (index, backup) in backups.iter_mut().enumerate() {
            let ids = if index >= 5 { 1..=2 } else { 1..=1 };
            backup.volumes = ids.map(|volume_id| pb::BackupVolume { volume_id, ..Default::default() }).collect();
        }
        assert_eq!(kept(&backups, [2, 0, 0, 0]), ["12-27T12", "12-27T01", "12-01T00", "11-30T23"]);
    }

    #[test]
    fn a_wrong_date_does_not_displace_the_newest_backup() {
        let mut backups = backups();
        backups[7].taken_at_ms = u64::MAX;
        assert_eq!(kept(&backups, [1, 0, 0, 0]), ["12-27T12", "09-02T00"]);
        backups[7].taken_at_ms = 0;
        backups[7].finished_at_ms = 1;
        assert_eq!(kept(&backups, [1, 0, 0, 0]), ["12-27T12", "09-02T00"]);
    }
}
