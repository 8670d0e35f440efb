//! Tests of join tokens and the cluster's certificate authorities (CAs).

use pflex_common::certificate::Part;

use super::world::World;
use crate::{
    backup,
    command::{Answer, Body, ErrorCode, proto},
    state::{
        JoinFlaw, Joiner, State, Table,
        limits::{AUTHORITY_OVERLAP_MS, MAX_AUTHORITIES, MAX_JOIN_TOKEN_MS, MAX_JOIN_TOKENS},
        model::{JoinTokenId, TokenHash},
    },
};

const HOUR: u64 = 3_600_000;
const SECRET: [u8; 32] = [5; 32];

pub(super) fn make_authority(generation: u32) -> Body {
    Body::MakeAuthority(proto::MakeAuthority {
        certificate: format!("PEM {generation}"),
        key: vec![6; 32],
        generation,
        between: String::new(),
    })
}

pub(super) fn create_join_token(part: proto::Part, name: &str) -> Body {
    Body::CreateJoinToken(proto::CreateJoinToken {
        part: part.into(),
        name: name.into(),
        hash: SECRET.to_vec(),
        valid_ms: HOUR,
        ..Default::default()
    })
}

pub(super) fn join(token: u64, part: proto::Part, name: &str, key: u8) -> Body {
    let mdm = (part == proto::Part::Mdm).then(|| proto::MdmStore { id: 4, store: vec![key; 16] });
    Body::Join(proto::Join {
        token,
        hash: SECRET.to_vec(),
        part: part.into(),
        name: name.into(),
        public_key: vec![key; 65],
        mdm,
        from: "10.0.0.2".into(),
    })
}

fn founding() -> Body {
    let Body::MakeAuthority(authority) = make_authority(1) else { unreachable!() };
    Body::BootstrapCluster(proto::BootstrapCluster {
        cluster_id: vec![7; 16],
        secret: vec![9; 32],
        key_id: 1,
        founding: Some(proto::Founding {
            authority: Some(authority),
            user: "admin".into(),
            password_hash: "$argon2id$not-a-real-one".into(),
        }),
    })
}

fn founded() -> World {
    let mut world = World { now: 1_000, ..World::default() };
    world.ok(founding());
    world
}

impl World {
    fn token(&mut self, part: proto::Part, name: &str) -> u64 {
        let Answer::Created(created) = self.ok(create_join_token(part, name)) else { panic!("no token was made") };
        created.id
    }

    /// Joins a process. Returns its id, and whether it had already joined.
    fn joins(&mut self, token: u64, part: proto::Part, name: &str, key: u8) -> (u64, bool) {
        let Answer::Created(created) = self.ok(join(token, part, name, key)) else { panic!("nobody joined") };
        (created.id, created.existed)
    }

    fn flaw(&self, token: u64, part: Part, key: u8) -> Option<JoinFlaw> {
        let joiner = Joiner { token: (JoinTokenId(token), TokenHash(SECRET)), part, public_key: &[key; 65] };
        self.state.lets_join(joiner, pflex_proto::ids::LogTime(self.now)).err()
    }
}

#[test]
fn a_cluster_begins_with_its_authority_closed_and_with_one_administrator() {
    let world = founded();
    assert!(world.state.is_closed() && world.state.signs().is_some());
    assert_eq!(world.state.all_users().map(|user| user.name.as_str()).collect::<Vec<_>>(), ["admin"]);
    assert_eq!(world.reloaded(), world.state);
    let mut broken = World { now: 1_000, ..World::default() };
    let Body::BootstrapCluster(mut bootstrap) = founding() else { unreachable!() };
    bootstrap.founding.as_mut().unwrap().password_hash = "none".into();
    assert_eq!(broken.refused(Body::BootstrapCluster(bootstrap)), ErrorCode::Invalid);
    assert!(broken.state.cluster().is_none() && broken.state.signs().is_none());
}

#[test]
fn a_token_lets_one_process_join_as_what_it_is_for_and_in_time() {
    let mut world = founded();
    let token = world.token(proto::Part::Sds, "");
    assert_eq!(world.refused(join(token, proto::Part::Sdc, "", 1)), ErrorCode::Precondition);
    assert!(matches!(world.flaw(token, Part::Sdc, 1), Some(JoinFlaw::OtherPart { wanted: Part::Sds, .. })));
    assert_eq!(world.joins(token, proto::Part::Sds, "", 1), (1, false));
    assert_eq!(world.joins(token, proto::Part::Sds, "", 1), (1, true), "its answer may have been lost");
    assert_eq!(world.refused(join(token, proto::Part::Sds, "", 2)), ErrorCode::Precondition);
    assert_eq!(world.flaw(token, Part::Sds, 2), Some(JoinFlaw::Used { by: "sds sds1".into() }));
    let late = world.token(proto::Part::Sdc, "");
    world.now += HOUR;
    assert_eq!(world.flaw(late, Part::Sdc, 3), Some(JoinFlaw::Expired));
    assert_eq!(world.refused(join(late, proto::Part::Sdc, "", 3)), ErrorCode::Precondition);
    world.ok(Body::DeleteJoinToken(proto::DeleteJoinToken { id: late }));
    assert_eq!(world.flaw(late, Part::Sdc, 3), Some(JoinFlaw::Unknown));
    assert_eq!(world.reloaded(), world.state);
}

#[test]
fn only_a_token_that_names_a_component_gives_its_place_to_another_process() {
    let mut world = founded();
    let (first, second) = (world.token(proto::Part::Sds, ""), world.token(proto::Part::Sds, ""));
    world.joins(first, proto::Part::Sds, "rack1", 1);
    assert_eq!(world.refused(join(second, proto::Part::Sds, "rack1", 2)), ErrorCode::AlreadyExists);
    assert_eq!(world.joins(second, proto::Part::Sds, "", 2).0, 2, "a refusal uses nothing up");
    let named = world.token(proto::Part::Sds, "rack1");
    assert_eq!(world.joins(named, proto::Part::Sds, "", 3), (1, false));
}

#[test]
fn an_mdm_gets_a_number_that_belongs_to_its_store_from_then_on() {
    let mut world = founded();
    let token = world.token(proto::Part::Mdm, "");
    assert_eq!(world.joins(token, proto::Part::Mdm, "", 1), (4, false));
    let other = world.token(proto::Part::Mdm, "");
    assert_eq!(world.refused(join(other, proto::Part::Mdm, "", 2)), ErrorCode::Stale);
    assert_eq!(world.refused(create_join_token(proto::Part::Mdm, "mdm7")), ErrorCode::NotFound);
    let again = world.token(proto::Part::Mdm, "mdm4");
    assert_eq!(world.joins(again, proto::Part::Mdm, "", 3), (4, false), "a new certificate for the one there is");
}

#[test]
fn a_removed_mdm_has_no_place_until_it_is_added_again() {
    let mut world = founded();
    let token = world.token(proto::Part::Mdm, "");
    world.joins(token, proto::Part::Mdm, "", 1);
    let record = |removed: &[u64]| {
        let stores = vec![proto::MdmStore { id: 4, store: vec![1; 16] }];
        Body::RecordMdms(proto::RecordMdms { stores, removed: removed.to_vec(), what: "members".into() })
    };
    world.ok(record(&[4]));
    assert_eq!(world.state.part_name(Part::Mdm, 4), None);
    assert_eq!(world.refused(create_join_token(proto::Part::Mdm, "mdm4")), ErrorCode::NotFound);
    assert_eq!(world.reloaded(), world.state);
    world.ok(record(&[]));
    assert_eq!(world.state.part_name(Part::Mdm, 4).as_deref(), Some("mdm4"));
}

#[test]
fn tokens_have_bounds_and_need_an_authority() {
    let mut open = World::new();
    assert_eq!(open.refused(create_join_token(proto::Part::Sds, "")), ErrorCode::Precondition);
    let mut world = founded();
    let Body::CreateJoinToken(good) = create_join_token(proto::Part::Sdc, "") else { unreachable!() };
    for bad in [
        proto::CreateJoinToken { valid_ms: 0, ..good.clone() },
        proto::CreateJoinToken { valid_ms: MAX_JOIN_TOKEN_MS + 1, ..good.clone() },
        proto::CreateJoinToken { hash: vec![1], ..good.clone() },
        proto::CreateJoinToken { domain: "default".into(), ..good.clone() },
        proto::CreateJoinToken { part: 0, ..good },
    ] {
        assert_eq!(world.refused(Body::CreateJoinToken(bad)), ErrorCode::Invalid);
    }
}

#[test]
fn the_next_authority_signs_and_those_before_it_are_trusted_without_their_keys() {
    let mut world = founded();
    assert_eq!(world.refused(make_authority(1)), ErrorCode::Stale);
    let most = u32::try_from(MAX_AUTHORITIES).unwrap();
    for generation in 2..=most {
        world.ok(make_authority(generation));
        assert_eq!(world.state.signs().unwrap().0.generation.0, generation);
    }
    // Processes may still depend on the first CA, which another rotation would drop.
    assert_eq!(world.refused(make_authority(most + 1)), ErrorCode::Precondition);
    assert_eq!(world.state.authorities().count(), MAX_AUTHORITIES);
    assert!(world.state.signs().is_some());
    world.now += AUTHORITY_OVERLAP_MS;
    world.ok(make_authority(most + 1));
    let trusted: Vec<u32> = world.state.authorities().map(|authority| authority.generation.0).collect();
    assert_eq!(trusted, (2..=most + 1).collect::<Vec<_>>());
    assert_eq!(world.state.authority_keys.len(), 1);
}

#[test]
fn an_authority_is_trusted_until_every_process_may_have_left_it() {
    let drop = |generation, force| Body::DropAuthority(proto::DropAuthority { generation, force });
    let mut world = founded();
    assert_eq!(world.refused(drop(1, true)), ErrorCode::InUse, "it signs");
    world.ok(make_authority(2));
    assert_eq!(world.refused(drop(1, false)), ErrorCode::Precondition);
    assert_eq!(world.refused(drop(3, true)), ErrorCode::NotFound);
    world.now += AUTHORITY_OVERLAP_MS;
    world.ok(drop(1, false));
    assert_eq!(world.state.authorities().map(|one| one.generation.0).collect::<Vec<_>>(), [2]);
    assert_eq!(world.reloaded(), world.state);
    world.ok(make_authority(3));
    world.ok(drop(2, true));
}

/// A cluster loaded from a backup has no join tokens and cannot sign certificates.
#[test]
fn no_backup_has_the_authoritys_key_or_a_join_token() {
    let mut world = founded();
    world.token(proto::Part::Sds, "");
    let kept = world.state.dump().into_iter().filter(|(table, ..)| backup::is_kept(*table));
    let restored = State::load(kept).unwrap();
    assert!(restored.signs().is_none() && restored.authorities().next().is_some());
    assert_eq!(restored.all_join_tokens().count(), 0);
    assert!(!backup::is_kept(Table::AuthorityKeys) && !backup::is_kept(Table::JoinTokens));
}

#[test]
fn a_console_is_known_until_its_token_is_deleted_or_another_takes_its_name() {
    let mut world = founded();
    let joins = |world: &mut World, name: &str, key| {
        let token = world.token(proto::Part::Mgmt, name);
        world.joins(token, proto::Part::Mgmt, "", key).0
    };
    let (first, second) = (joins(&mut world, "", 1), joins(&mut world, "", 2));
    // Expired tokens are purged to make room, except those of consoles.
    for _ in 0..MAX_JOIN_TOKENS {
        world.now += HOUR;
        world.token(proto::Part::Sdc, "");
    }
    assert_eq!(world.state.part_name(Part::Mgmt, first).as_deref(), Some("mgmt1"));
    assert_eq!(world.state.part_name(Part::Mgmt, second).as_deref(), Some("mgmt2"));
    assert_eq!(world.reloaded(), world.state);

    let (successor, unused) = (joins(&mut world, "mgmt1", 3), world.token(proto::Part::Mgmt, "mgmt3"));
    world.ok(Body::DeleteJoinToken(proto::DeleteJoinToken { id: second }));
    let names = [first, second, unused, successor].map(|id| world.state.part_name(Part::Mgmt, id));
    assert_eq!(names, [None, None, None, Some("mgmt1".to_owned())]);
}
