//! Which backup `latest` means. Pure.

use std::{cmp::Reverse, collections::BTreeSet};

use pflex_common::retention::CLOCK_TOLERANCE_MS;
use pflex_proto::pb::Backup;

use crate::base::error::{Exit, Failure};

/// Chooses the newest backup of the cluster `own`, or else of the only cluster that has any. Also returns warnings.
pub(super) fn choose<'a>(
    candidates: &'a [Backup],
    own: Option<&[u8]>,
    now_ms: u64,
) -> Result<Option<(&'a Backup, Vec<String>)>, Failure> {
    let is_future = |backup: &Backup| backup.taken_at_ms > now_ms + CLOCK_TOLERANCE_MS;
    // The worker's clock stands in for an MDM's that was ahead.
    let time = |it: &Backup| if is_future(it) { it.taken_at_ms.min(it.finished_at_ms) } else { it.taken_at_ms };
    let mut newest = Vec::from_iter(candidates);
    let mut clusters = BTreeSet::new();
    newest.sort_by_key(|&backup| Reverse((time(backup), &backup.id)));
    newest.retain(|&backup| clusters.insert(&backup.cluster_id));
    let is_own = |backup: &Backup| Some(&backup.cluster_id[..]) == own;
    let chosen = match (newest.iter().find(|it| is_own(it)), &newest[..]) {
        (Some(&backup), _) | (None, &[backup]) => backup,
        (None, []) => return Ok(None),
        (None, several) => {
            let ids: Vec<_> = several.iter().map(|backup| backup.id.as_str()).collect();
            let remedy = format!("give a backup's id; the newest of each cluster are {}", ids.join(", "));
            return Err(Failure::new(Exit::Conflict, "`latest` is ambiguous: several clusters have such backups")
                .remedy(remedy));
        }
    };
    let id = &chosen.id;
    let warnings = [
        (own.is_some() && !is_own(chosen), format!("backup {id} was made by another cluster")),
        (
            newest[0].id != *id,
            format!("using this cluster's backup {id}; another cluster's is newer: {}", newest[0].id),
        ),
        (is_future(chosen), format!("backup {id} is dated in the future, and may not be the newest")),
        (!chosen.damage.is_empty(), format!("the newest backup, {id}, is damaged; see `pflex backup list`")),
    ];
    Ok(Some((chosen, warnings.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(cluster: u8, ms: u64) -> Backup {
        Backup {
            id: ms.to_string(),
            cluster_id: vec![cluster],
            taken_at_ms: ms,
            finished_at_ms: ms,
            ..Backup::default()
        }
    }

    /// The id and the number of warnings; `None` if refused.
    fn chosen<'a>(backups: &'a [Backup], own: Option<&[u8]>) -> Option<(&'a str, usize)> {
        choose(backups, own, 100)
            .ok()
            .map(Option::unwrap)
            .map(|(backup, warnings)| (backup.id.as_str(), warnings.len()))
    }

    #[test]
    fn the_own_cluster_wins_and_several_others_are_refused() {
        let backups = [backup(1, 10), backup(1, 20), backup(2, 30)];
        assert_eq!(chosen(&backups, Some(&[1])), Some(("20", 1)));
        assert_eq!(chosen(&backups, Some(&[2])), Some(("30", 0)));
        assert_eq!((chosen(&backups, Some(&[3])), chosen(&backups, None)), (None, None));
        assert_eq!(chosen(&backups[..2], Some(&[3])), Some(("20", 1)));
        assert_eq!(chosen(&backups[..2], None), Some(("20", 0)));
    }

    #[test]
    fn a_backup_from_the_future_is_ordered_by_its_end() {
        let backups = [backup(1, 10), Backup { taken_at_ms: 1 << 40, ..backup(1, 20) }, backup(1, 30)];
        assert_eq!(chosen(&backups, None), Some(("30", 0)));
        assert_eq!(chosen(&backups[..2], None), Some(("20", 1)));
    }
}
