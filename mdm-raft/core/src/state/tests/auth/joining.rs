//! Tests of join tokens and the cluster's certificate authorities (CAs).

use pflex_base::certificate::ProcessRole;
use pflex_proto::ids::MdmId;

use crate::{
    backup,
    command::{Answer, Body, ErrorCode, proto},
    state::{
        JoinApplicant, JoinRejection, State, Table,
        limits::{CA_OVERLAP_MS, MAX_JOIN_TOKEN_MS, MAX_JOIN_TOKENS, MAX_TRUSTED_CAS},
        model::{JoinTokenId, TokenHash},
        tests::testing::world::World,
    },
};

const HOUR: u64 = 3_600_000;
const SECRET: [u8; 32] = [5; 32];

pub(crate) fn create_ca(generation: u32) -> Body {
    Body::MakeAuthority(proto::MakeAuthority {
        certificate: format!("PEM {generation}"),
        key: vec![6; 32],
        generation,
        between: String::new(),
    })
}

pub(crate) fn create_join_token(part: proto::Part, name: &str) -> Body {
    Body::CreateJoinToken(proto::CreateJoinToken {
        part: part.into(),
        name: name.into(),
        hash: SECRET.to_vec(),
        valid_ms: HOUR,
        ..Default::default()
    })
}

pub(crate) fn join(token: u64, part: proto::Part, name: &str, key: u8) -> Body {
    let mdm = (part == proto::Part::Mdm).then(|| proto::MdmStore { id: 4, store: vec![key; 16] });
    Body::Join(proto::Join {
        token,
        hash: SECRET.to_vec(),
        part: part.into(),
        name: name.into(),
        public_key: vec![key; 65],
        mdm,
        from: "10.0.0.2".into(),
        takes_over: false,
    })
}

fn secured_bootstrap() -> Body {
    let Body::MakeAuthority(authority) = create_ca(1) else { unreachable!() };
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

fn secured() -> World {
    let mut world = World { now: 1_000, ..World::default() };
    world.ok(secured_bootstrap());
    world
}

impl World {
    fn token(&mut self, part: proto::Part, name: &str) -> u64 {
        let Answer::Created(created) = self.ok(create_join_token(part, name)) else {
            panic!("no join token was created")
        };
        created.id
    }

    /// Joins a process. Returns its id, and whether it had already joined.
    fn joins(&mut self, token: u64, part: proto::Part, name: &str, key: u8) -> (u64, bool) {
        let Answer::Created(created) = self.ok(join(token, part, name, key)) else { panic!("the join failed") };
        (created.id, created.existed)
    }

    fn join_rejection(&self, token: u64, part: ProcessRole, key: u8) -> Option<JoinRejection> {
        let joiner = JoinApplicant { token: (JoinTokenId(token), TokenHash(SECRET)), part, public_key: &[key; 65] };
        self.state.auth().check_join_token(joiner, pflex_proto::ids::LogTime(self.now)).err()
    }
}

#[test]
fn a_secured_cluster_starts_with_a_ca_authentication_and_one_administrator() {
    let world = secured();
    assert!(world.state.auth().requires_authentication() && world.state.auth().signing_ca().is_some());
    assert_eq!(world.state.auth().all_users().map(|user| user.name.as_str()).collect::<Vec<_>>(), ["admin"]);
    assert_eq!(world.reloaded(), world.state);
    let mut broken = World { now: 1_000, ..World::default() };
    let Body::BootstrapCluster(mut bootstrap) = secured_bootstrap() else { unreachable!() };
    bootstrap.founding.as_mut().unwrap().password_hash = "none".into();
    assert_eq!(broken.refused(Body::BootstrapCluster(bootstrap)), ErrorCode::Invalid);
    assert!(broken.state.cluster().is_none() && broken.state.auth().signing_ca().is_none());
}

#[test]
fn a_token_admits_one_process_of_its_type_until_it_expires() {
    let mut world = secured();
    let token = world.token(proto::Part::Sds, "");
    assert_eq!(world.refused(join(token, proto::Part::Sdc, "", 1)), ErrorCode::Precondition);
    assert!(matches!(
        world.join_rejection(token, ProcessRole::Sdc, 1),
        Some(JoinRejection::WrongComponentType { wanted: ProcessRole::Sds, .. })
    ));
    assert_eq!(world.joins(token, proto::Part::Sds, "", 1), (1, false));
    assert_eq!(world.joins(token, proto::Part::Sds, "", 1), (1, true), "a retried join gets the same id");
    assert_eq!(world.refused(join(token, proto::Part::Sds, "", 2)), ErrorCode::Precondition);
    assert_eq!(world.join_rejection(token, ProcessRole::Sds, 2), Some(JoinRejection::Used { by: "sds sds1".into() }));
    let late = world.token(proto::Part::Sdc, "");
    world.now += HOUR;
    assert_eq!(world.join_rejection(late, ProcessRole::Sdc, 3), Some(JoinRejection::Expired));
    assert_eq!(world.refused(join(late, proto::Part::Sdc, "", 3)), ErrorCode::Precondition);
    world.ok(Body::DeleteJoinToken(proto::DeleteJoinToken { id: late }));
    assert_eq!(world.join_rejection(late, ProcessRole::Sdc, 3), Some(JoinRejection::Unknown));
    assert_eq!(world.reloaded(), world.state);
}

#[test]
fn only_a_named_token_replaces_a_component() {
    let mut world = secured();
    let first = world.token(proto::Part::Sds, "");
    let second = world.token(proto::Part::Sds, "");
    world.joins(first, proto::Part::Sds, "rack1", 1);
    assert_eq!(world.refused(join(second, proto::Part::Sds, "rack1", 2)), ErrorCode::AlreadyExists);
    assert_eq!(world.joins(second, proto::Part::Sds, "", 2).0, 2, "a rejection consumes no token");
    let named = world.token(proto::Part::Sds, "rack1");
    assert_eq!(world.joins(named, proto::Part::Sds, "", 3), (1, false));
}

#[test]
fn a_joining_mdm_gets_an_id_that_is_bound_to_its_store() {
    let mut world = secured();
    let token = world.token(proto::Part::Mdm, "");
    assert_eq!(world.joins(token, proto::Part::Mdm, "", 1), (4, false));
    let other = world.token(proto::Part::Mdm, "");
    assert_eq!(world.refused(join(other, proto::Part::Mdm, "", 2)), ErrorCode::Stale);
    assert_eq!(world.refused(create_join_token(proto::Part::Mdm, "mdm7")), ErrorCode::NotFound);
    let again = world.token(proto::Part::Mdm, "mdm4");
    assert_eq!(world.joins(again, proto::Part::Mdm, "", 3), (4, false), "the existing MDM keeps its id");
}

#[test]
fn a_removed_mdm_is_rejected_until_it_is_added_again() {
    let mut world = secured();
    let token = world.token(proto::Part::Mdm, "");
    world.joins(token, proto::Part::Mdm, "", 1);
    let record = |removed: &[u64]| {
        let stores = vec![proto::MdmStore { id: 4, store: vec![1; 16] }];
        Body::RecordMdms(proto::RecordMdms {
            stores,
            removed: removed.to_vec(),
            what: "members".into(),
            ..Default::default()
        })
    };
    world.ok(record(&[4]));
    assert_eq!(world.state.auth().process_name(ProcessRole::Mdm, 4), None);
    assert_eq!(world.refused(create_join_token(proto::Part::Mdm, "mdm4")), ErrorCode::NotFound);
    assert_eq!(world.reloaded(), world.state);
    world.ok(record(&[]));
    assert_eq!(world.state.auth().process_name(ProcessRole::Mdm, 4).as_deref(), Some("mdm4"));
}

#[test]
fn tokens_are_bounded_and_need_a_ca() {
    let mut open = World::new();
    assert_eq!(open.refused(create_join_token(proto::Part::Sds, "")), ErrorCode::Precondition);
    let mut world = secured();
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
fn a_new_ca_signs_and_earlier_ones_stay_trusted_without_their_keys() {
    let mut world = secured();
    assert_eq!(world.refused(create_ca(1)), ErrorCode::Stale);
    let most = u32::try_from(MAX_TRUSTED_CAS).unwrap();
    for generation in 2..=most {
        world.ok(create_ca(generation));
        assert_eq!(world.state.auth().signing_ca().unwrap().0.generation.0, generation);
    }
    // Processes may still depend on the first CA, which another rotation would drop.
    assert_eq!(world.refused(create_ca(most + 1)), ErrorCode::Precondition);
    assert_eq!(world.state.auth().trusted_cas().count(), MAX_TRUSTED_CAS);
    assert!(world.state.auth().signing_ca().is_some());
    world.now += CA_OVERLAP_MS;
    world.ok(create_ca(most + 1));
    let trusted: Vec<u32> = world.state.auth().trusted_cas().map(|authority| authority.generation.0).collect();
    assert_eq!(trusted, (2..=most + 1).collect::<Vec<_>>());
    assert_eq!(world.state.authority_keys.len(), 1);
}

#[test]
fn a_ca_is_trusted_until_the_overlap_has_passed() {
    let drop = |generation, force| Body::DropAuthority(proto::DropAuthority { generation, force });
    let mut world = secured();
    assert_eq!(world.refused(drop(1, true)), ErrorCode::InUse, "the signing CA cannot be dropped");
    world.ok(create_ca(2));
    assert_eq!(world.refused(drop(1, false)), ErrorCode::Precondition);
    assert_eq!(world.refused(drop(3, true)), ErrorCode::NotFound);
    world.now += CA_OVERLAP_MS;
    world.ok(drop(1, false));
    assert_eq!(world.state.auth().trusted_cas().map(|one| one.generation.0).collect::<Vec<_>>(), [2]);
    assert_eq!(world.reloaded(), world.state);
    world.ok(create_ca(3));
    world.ok(drop(2, true));
}

/// A cluster loaded from a backup has no join tokens and cannot sign certificates.
#[test]
fn backups_exclude_the_ca_key_and_join_tokens() {
    let mut world = secured();
    world.token(proto::Part::Sds, "");
    let kept = world.state.dump().into_iter().filter(|(table, ..)| backup::is_backed_up(*table));
    let restored = State::load(kept).unwrap();
    assert!(restored.auth().signing_ca().is_none() && restored.auth().trusted_cas().next().is_some());
    assert_eq!(restored.auth().all_join_tokens().count(), 0);
    assert!(!backup::is_backed_up(Table::AuthorityKeys) && !backup::is_backed_up(Table::UnexportedSecrets));
}

#[test]
fn a_console_is_known_until_its_token_is_deleted_or_another_takes_its_name() {
    let mut world = secured();
    let joins = |world: &mut World, name: &str, key| {
        let token = world.token(proto::Part::Mgmt, name);
        world.joins(token, proto::Part::Mgmt, "", key).0
    };
    let first = joins(&mut world, "", 1);
    let second = joins(&mut world, "", 2);
    // Expired join tokens are purged to make room, except those of web consoles.
    for _ in 0..MAX_JOIN_TOKENS {
        world.now += HOUR;
        world.token(proto::Part::Sdc, "");
    }
    assert_eq!(world.state.auth().process_name(ProcessRole::Mgmt, first).as_deref(), Some("mgmt1"));
    assert_eq!(world.state.auth().process_name(ProcessRole::Mgmt, second).as_deref(), Some("mgmt2"));
    assert_eq!(world.reloaded(), world.state);

    let successor = joins(&mut world, "mgmt1", 3);
    let unused = world.token(proto::Part::Mgmt, "mgmt3");
    world.ok(Body::DeleteJoinToken(proto::DeleteJoinToken { id: second }));
    let names = [first, second, unused, successor].map(|id| world.state.auth().process_name(ProcessRole::Mgmt, id));
    assert_eq!(names, [None, None, None, Some("mgmt1".to_owned())]);
}

#[test]
fn deleting_a_join_token_is_audited() {
    let mut world = secured();
    let id = world.token(proto::Part::Mdm, "");
    let before = world.state.revision();
    world.ok(Body::DeleteJoinToken(proto::DeleteJoinToken { id }));
    assert_eq!(world.state.events_after(before).next().unwrap().kind, "join-token.delete");
}

#[test]
fn a_replacement_is_recorded_until_one_of_its_mdms_is_removed() {
    let store = |id: u8| proto::MdmStore { id: id.into(), store: vec![id; 16] };
    let begin = proto::RecordMdms { stores: vec![store(1), store(2)], replaced: 1, successor: 2, ..Default::default() };
    assert_eq!(Body::RecordMdms(begin.clone()).since(), crate::command::CONTENT_CHECKS_VERSION);
    for removed in [1, 2] {
        let mut world = secured();
        world.ok(Body::RecordMdms(begin.clone()));
        assert_eq!(Vec::from_iter(world.reloaded().admin().mdm_successors()), [(MdmId(1), MdmId(2))]);
        world.ok(Body::RecordMdms(proto::RecordMdms { removed: vec![removed], ..Default::default() }));
        assert!(world.state.admin().mdm_successors().is_empty());
    }
}
