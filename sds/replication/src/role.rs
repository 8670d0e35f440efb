//! How a replica leaves one role in its placement group, and enters the next.

use pflex_proto::ids::Member;

use super::{
    effect::Effect,
    message::Body,
    primary::{Primary, window::WriteWindow},
    rebuild::joiner::Joiner,
    replica::Role,
    secondary::Secondary,
    state::{Cx, ReplicaState},
    types::CoreConfig,
};

/// Ends this replica's role in its PG. Returns the in-flight writes if it was primary.
pub(super) fn leave_role<D: Clone>(
    role: Role<D>,
    base: &mut ReplicaState<D>,
    cx: &mut Cx<'_, D>,
) -> Option<WriteWindow<D>> {
    base.release_all_blocks(cx);
    base.release_grant(cx);
    match role {
        Role::Primary(primary) => Some(primary.close(base, cx)),
        Role::Secondary(secondary) => {
            if secondary.has_reserved() {
                cx.emit(Effect::ReleaseReservations);
            }
            None
        }
        Role::Joiner(joiner) => {
            if joiner.has_reserved() {
                cx.emit(Effect::ReleaseReservations);
            }
            None
        }
        Role::Outside | Role::NoPrimary => None,
    }
}

/// Returns a former primary's leases, so that the new primary need not wait for them to expire (S6). A secondary's
/// reply to `Collect` does the same, but this replica may have left the PG.
pub(super) fn return_leases<D: Clone>(was_primary: bool, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
    let primary = base.config.as_ref().and_then(CoreConfig::primary_member);
    if let Some(primary) = primary.filter(|primary| was_primary && *primary != base.own) {
        base.send(cx, primary, Body::ReturnLeases);
    }
}

/// Clears a replica's record of a failed store change, so that the store accepts its changes again.
pub(super) fn clear_failure<D: Clone>(base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
    base.failed = false;
    base.no_space = false;
    base.behind = false;
    let ticket = base.ticket();
    cx.emit(Effect::ClearFailure { ticket });
}

/// Enters the role, such as primary or secondary, that the PG's configuration gives this replica.
pub(super) fn enter_role<D: Clone>(
    base: &mut ReplicaState<D>,
    cx: &mut Cx<'_, D>,
    joiners: Vec<Member>,
    window: Option<WriteWindow<D>>,
) -> Role<D> {
    if base.behind && base.config.as_ref().is_some_and(|config| config.forced) {
        // Forced promotion: the operator has accepted the data loss, so a failed replica may serve (S12).
        clear_failure(base, cx);
    }
    let Some(config) = &base.config else { return Role::Outside };
    let named = config.in_sync.iter().any(|member| base.is_same(*member, base.own));
    let primary = config.primary_member();
    if named && primary.is_some_and(|primary| base.is_same(primary, base.own)) {
        let window = window.unwrap_or_default();
        let mut primary = Primary::open(base, cx, joiners, window);
        if base.failed {
            primary.fail(base, cx);
        }
        primary.try_serve(base, cx);
        return Role::Primary(Box::new(primary));
    }
    if let Some(window) = window {
        Primary::abandon(window, base, cx);
    }
    match (named, primary) {
        (true, Some(primary)) => Role::Secondary(Secondary::new(primary)),
        (true, None) => Role::NoPrimary,
        // An earlier incarnation is in sync. The MDM will name this one; until then no chunk may become unsynced.
        (false, _) if config.in_sync.iter().any(|member| member.device == base.own.device) => Role::Outside,
        (false, primary) => Role::Joiner(Joiner::new(primary)),
    }
}
