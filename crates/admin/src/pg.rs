//! What the devices of a listed placement group (PG) hold, and whether that is all.
//!
//! `Pg::replica_device_ids` is not a list of replicas in a coded pool: it has the k+m holders by position, and only the
//! first m+1 have replicas. During a move the target comes last, and has the position of its source.

use pflex_proto::pb::Pg;

operations! {
    freeze_pg = Recovery.freeze_pg(FreezePgRequest) -> FrozenPg;
    promote_pg = Recovery.promote_pg(PromotePgRequest) -> PromotePgReply;
    unfreeze_pg = Recovery.unfreeze_pg(UnfreezePgRequest) -> Pg;
}

/// The state of a PG, by the same rules as the MDM's counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PgState {
    /// It has all replicas and shards.
    Active,
    /// It serves, but lacks a replica or shards.
    Degraded,
    /// It has no primary, or too few holders in service to read its stripes.
    Unavailable,
}

/// Returns the PG's state. It needs `is_in_service` for devices, because a holder stays complete while it is down.
pub fn state(pg: &Pg, is_in_service: impl Fn(u32) -> bool) -> PgState {
    let lacks_shards = pg.erasure.is_some() && complete_positions(pg, &is_in_service) < width(pg);
    if pg.primary_device_id == 0 || reads_wait(pg, &is_in_service) {
        PgState::Unavailable
    } else if pg.in_sync.len() < replica_count(pg) || lacks_shards {
        PgState::Degraded
    } else {
        PgState::Active
    }
}

/// Returns how many replicas the PG should have in sync.
pub fn replica_count(pg: &Pg) -> usize {
    pg.erasure.map_or_else(|| width(pg), |scheme| scheme.parity_shards as usize + 1)
}

/// Returns the devices that are assigned a replica, with the target of a replica's move.
pub fn replicas(pg: &Pg) -> impl Iterator<Item = u32> {
    let count = replica_count(pg);
    positioned(pg).filter(move |(position, _)| pg.erasure.is_none() || *position < count).map(|(_, device)| device)
}

/// Returns the devices that are assigned shards, by position, and then a move's target. A replicated PG has none.
pub fn holders(pg: &Pg) -> impl Iterator<Item = u32> {
    pg.replica_device_ids.iter().copied().filter(|_| pg.erasure.is_some())
}

/// Returns the holders that have their shard of every stripe, by position.
pub fn complete_holders(pg: &Pg) -> impl Iterator<Item = u32> {
    holders(pg).filter(|device| pg.complete_device_ids.contains(device))
}

/// Returns whether stripes may need the shards on `device`, because fewer than k other complete holders are in service
/// (E12).
pub fn needs_holder(pg: &Pg, device: u32, is_in_service: impl Fn(u32) -> bool) -> bool {
    let others = complete_positions(pg, |other| other != device && is_in_service(other));
    pg.replica_device_ids.contains(&device) && pg.erasure.is_some_and(|scheme| others < scheme.data_shards as usize)
}

/// Returns whether reads of stripes wait for holders that are down. Incomplete holders alone are no evidence of that:
/// after a restore all are, and have their shards.
fn reads_wait(pg: &Pg, is_in_service: impl Fn(u32) -> bool) -> bool {
    let Some(needed) = pg.erasure.map(|scheme| scheme.data_shards as usize) else { return false };
    complete_positions(pg, &is_in_service) < needed
        && (count_positions(pg, &is_in_service) < needed || !complete_holders(pg).all(&is_in_service))
}

fn width(pg: &Pg) -> usize {
    pg.replica_device_ids.len().saturating_sub(usize::from(pg.leaving_device_id != 0))
}

/// Returns the position and the id of each listed device.
fn positioned(pg: &Pg) -> impl Iterator<Item = (usize, u32)> {
    let source = pg.replica_device_ids.iter().position(|device| *device == pg.leaving_device_id);
    let width = width(pg);
    let devices = pg.replica_device_ids.iter().copied().enumerate();
    devices.map(move |(at, device)| (source.filter(|_| at == width).unwrap_or(at), device))
}

fn count_positions(pg: &Pg, counts: impl Fn(u32) -> bool) -> usize {
    (0..width(pg)).filter(|position| positioned(pg).any(|(at, device)| at == *position && counts(device))).count()
}

fn complete_positions(pg: &Pg, is_in_service: impl Fn(u32) -> bool) -> usize {
    count_positions(pg, |device| pg.complete_device_ids.contains(&device) && is_in_service(device))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{ErasureScheme, Member};

    use super::*;

    /// A 4+2 PG on the devices 1 to 6. With `leaving`, that device's position moves to device 7.
    fn coded(in_sync: &[u32], complete: &[u32], leaving: u32) -> Pg {
        Pg {
            primary_device_id: 1,
            in_sync: in_sync.iter().map(|id| Member { device_id: *id, ..Member::default() }).collect(),
            replica_device_ids: (1..=6).chain((leaving != 0).then_some(7)).collect(),
            leaving_device_id: leaving,
            erasure: Some(ErasureScheme { data_shards: 4, parity_shards: 2 }),
            complete_device_ids: complete.to_vec(),
            ..Pg::default()
        }
    }

    #[test]
    fn only_the_first_positions_and_their_targets_have_replicas() {
        let listed = |pg: Pg| Vec::from_iter(replicas(&pg));
        assert_eq!(listed(coded(&[], &[], 0)), [1, 2, 3]);
        assert_eq!(listed(coded(&[], &[], 2)), [1, 2, 3, 7]);
        assert_eq!(listed(coded(&[], &[], 5)), [1, 2, 3]);
        let replicated = Pg { erasure: None, ..coded(&[], &[], 5) };
        assert_eq!((replicas(&replicated).count(), holders(&replicated).count()), (7, 0));
    }

    #[test]
    fn a_coded_pg_is_active_only_with_all_replicas_and_a_complete_holder_in_service_at_each_position() {
        let all = [1, 2, 3, 4, 5, 6];
        let state_of = |pg: Pg, down: &[u32]| state(&pg, |id| !down.contains(&id));
        assert_eq!(state_of(coded(&[1, 2, 3], &all, 0), &[]), PgState::Active);
        assert_eq!(state_of(coded(&[1, 2], &all, 0), &[]), PgState::Degraded);
        assert_eq!(state_of(coded(&[1, 2, 3], &all[..5], 0), &[]), PgState::Degraded);
        assert_eq!(state_of(coded(&[1, 2, 3], &all, 0), &[5, 6]), PgState::Degraded);
        assert_eq!(state_of(coded(&[1, 2, 3], &all, 0), &[4, 5, 6]), PgState::Unavailable);
        assert_eq!(state_of(coded(&[1, 2, 3], &all[..4], 0), &[4]), PgState::Unavailable);
        assert_eq!(state_of(coded(&[1, 2, 3], &[], 0), &[]), PgState::Degraded, "after a restore");
        assert_eq!(state_of(coded(&[1, 2, 3], &all, 5), &[]), PgState::Active, "the target is still being filled");
        assert_eq!(state_of(coded(&[1, 2, 3], &[1, 2, 3, 4, 5, 7], 5), &[]), PgState::Degraded, "5 and 7 count once");
    }

    #[test]
    fn a_holder_is_needed_while_fewer_than_k_others_are_complete_and_in_service() {
        let pg = coded(&[1, 2, 3], &[1, 2, 3, 4, 5], 0);
        assert!(!needs_holder(&pg, 5, |_| true));
        assert!(needs_holder(&pg, 5, |id| id != 4));
        assert!(!needs_holder(&pg, 9, |id| id > 4), "it holds nothing of this PG");
    }
}
