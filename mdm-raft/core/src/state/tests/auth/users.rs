//! Tests of users, login sessions and API keys.

use pflex_proto::{auth::roles::Role, ids::LogTime};

use crate::{
    command::{Answer, Body, ErrorCode, Request, proto},
    state::{
        BearerRejection,
        limits::{ACCESS_TOKEN_MS, LOGIN_CODE_MS, LOGIN_IDLE_MS, LOGIN_LIFETIME_MS, MAX_LOGINS_PER_USER},
        model::{CredentialId, Severity, TokenHash},
        tests::testing::world::World,
    },
};

const ACCESS: [u8; 32] = [1; 32];
const REFRESH: [u8; 32] = [2; 32];

pub(crate) fn create_user(name: &str, role: proto::Role) -> Body {
    let password_hash = "$argon2id$not-a-real-one".to_owned();
    Body::CreateUser(proto::CreateUser { name: name.into(), role: role.into(), password_hash, ..Default::default() })
}

pub(crate) fn change_user(name: &str, change: proto::ChangeUser) -> Body {
    Body::ChangeUser(proto::ChangeUser { name: name.into(), ..change })
}

pub(crate) fn delete_user(name: &str) -> Body {
    Body::DeleteUser(proto::DeleteUser { name: name.into() })
}

pub(crate) fn open_login(user_id: u64, code_id: u64) -> Body {
    let access_hash = ACCESS.to_vec();
    let refresh_hash = REFRESH.to_vec();
    Body::OpenLogin(proto::OpenLogin { user_id, access_hash, refresh_hash, code_id, from: "10.0.0.1".into() })
}

pub(crate) fn create_key(name: &str, user_id: u64, valid_ms: u64) -> Body {
    let role = proto::Role::Operator.into();
    Body::CreateKey(proto::CreateKey {
        name: name.into(),
        role,
        user_id,
        hash: ACCESS.to_vec(),
        valid_ms,
        ..Default::default()
    })
}

impl World {
    fn create(&mut self, body: Body) -> u64 {
        let Answer::Created(created) = self.ok(body) else { panic!("nothing was created") };
        created.id
    }

    fn role_by(&self, id: u64, hash: [u8; 32]) -> Result<Role, BearerRejection> {
        self.state.auth().authenticate(CredentialId(id), TokenHash(hash), LogTime(self.now)).map(|known| known.role)
    }
}

#[test]
fn a_login_lasts_as_long_as_it_is_used_and_not_for_ever() {
    let mut world = World::with_sds(1);
    let alice = world.create(create_user("alice", proto::Role::Operator));
    let begun = world.now;
    let login = world.create(open_login(alice, 0));
    assert_eq!(world.role_by(login, ACCESS), Ok(Role::Operator));
    assert_eq!(world.role_by(login, REFRESH), Err(BearerRejection::Unknown), "only the access token is for calls");
    world.now += ACCESS_TOKEN_MS;
    assert_eq!(world.role_by(login, ACCESS), Err(BearerRejection::Expired));
    let refresh = |byte| Body::RefreshLogin(proto::RefreshLogin { id: login, access_hash: vec![byte; 32] });
    world.ok(refresh(3));
    assert_eq!(world.role_by(login, [3; 32]), Ok(Role::Operator));
    assert_eq!(world.role_by(login, ACCESS), Err(BearerRejection::Unknown), "a refresh revokes the old token");
    while world.now < begun + LOGIN_LIFETIME_MS - LOGIN_IDLE_MS {
        world.now += LOGIN_IDLE_MS - 1;
        world.ok(refresh(3));
    }
    world.now += LOGIN_IDLE_MS;
    assert_eq!(world.refused(refresh(3)), ErrorCode::NotFound, "a login lasts a month at most");
    assert_eq!(world.reloaded(), world.state);
}

#[test]
fn a_changed_or_deleted_user_is_logged_out() {
    let mut world = World::with_sds(1);
    let change = |role: Option<i32>, disabled, password: &str| proto::ChangeUser {
        role,
        disabled,
        password_hash: password.into(),
        ..Default::default()
    };
    let changes = [
        change(Some(proto::Role::Monitor.into()), None, ""),
        change(None, Some(false), ""),
        change(None, None, "$argon2id$another"),
    ];
    let alice = world.create(create_user("alice", proto::Role::Admin));
    let key = world.create(create_key("backup", alice, 0));
    for change in changes {
        let login = world.create(open_login(alice, 0));
        world.ok(change_user("alice", change));
        assert_eq!(world.role_by(login, ACCESS), Err(BearerRejection::Unknown));
    }
    assert_eq!(world.role_by(key, ACCESS), Ok(Role::Monitor), "a key never allows more than its user may do");
    world.ok(change_user("alice", change(None, Some(true), "")));
    assert_eq!(world.role_by(key, ACCESS), Err(BearerRejection::Disabled));
    assert_eq!(world.refused(open_login(alice, 0)), ErrorCode::NotFound);
    world.ok(delete_user("alice"));
    assert_eq!(world.role_by(key, ACCESS), Err(BearerRejection::Unknown));
    assert!(world.state.accounts.credentials().is_empty() && world.state.accounts.passwords().is_empty());
}

#[test]
fn a_login_code_works_once_and_expires() {
    let mut world = World::with_sds(1);
    let alice = world.create(create_user("alice", proto::Role::Admin));
    let code = |user_id| Body::CreateLoginCode(proto::CreateLoginCode { user_id, hash: ACCESS.to_vec() });
    let first = world.create(code(alice));
    assert_eq!(world.role_by(first, ACCESS), Err(BearerRejection::Unknown), "a login code is no API token");
    assert_eq!(world.refused(open_login(0, first)), ErrorCode::NotFound, "the code is another user's");
    world.ok(open_login(alice, first));
    assert_eq!(world.refused(open_login(alice, first)), ErrorCode::NotFound, "the code was already used");
    let late = world.create(code(0));
    world.now += LOGIN_CODE_MS;
    assert_eq!(world.refused(open_login(0, late)), ErrorCode::NotFound);
}

#[test]
fn logins_and_keys_are_bounded_and_expired_ones_are_purged() {
    let mut world = World::with_sds(1);
    let alice = world.create(create_user("alice", proto::Role::Admin));
    let first = world.create(open_login(alice, 0));
    for _ in 0..MAX_LOGINS_PER_USER {
        world.ok(open_login(alice, 0));
    }
    assert_eq!(world.state.accounts.credentials().len(), MAX_LOGINS_PER_USER);
    assert_eq!(world.role_by(first, ACCESS), Err(BearerRejection::Unknown), "the oldest login was evicted");
    world.ok(create_key("nightly", alice, 1_000));
    assert_eq!(world.refused(create_key("nightly", alice, 1_000)), ErrorCode::AlreadyExists);
    world.now += LOGIN_IDLE_MS;
    world.ok(create_key("nightly", alice, 1_000));
    assert_eq!(world.state.accounts.credentials().len(), 1);
    world.ok(Body::DeleteKey(proto::DeleteKey { name: "nightly".into() }));
    assert_eq!(world.refused(Body::DeleteKey(proto::DeleteKey { name: "nightly".into() })), ErrorCode::NotFound);
}

#[test]
fn a_retry_with_another_password_hash_is_the_same_request() {
    let mut world = World::with_sds(1);
    let Answer::SessionOpened(session) = world.ok(Body::OpenClientSession(proto::OpenClientSession::default())) else {
        panic!("no session")
    };
    let request = Request { client: session.client_id.into(), sequence: 1.into(), low_water: 0.into() };
    let create = |hash: &str| {
        let role = proto::Role::Admin.into();
        Body::CreateUser(proto::CreateUser {
            name: "alice".into(),
            role,
            password_hash: hash.into(),
            ..Default::default()
        })
    };
    let first = world.apply_once(request, create("$argon2id$one"));
    assert_eq!(world.apply_once(request, create("$argon2id$two")), first);
    assert!(first.error().is_none());
}

#[test]
fn user_changes_are_audited_without_hashes() {
    let mut world = World::with_sds(1);
    let alice = world.create(create_user("alice", proto::Role::Admin));
    world.ok(open_login(alice, 0));
    world.ok(Body::CloseAccess(proto::CloseAccess { open: false }));
    assert!(world.state.auth().requires_authentication());
    let caller = |who: &str| proto::RefusedCaller { who: who.into(), what: "wrong password".into(), times: 3 };
    world.ok(Body::NoteRefusals(proto::NoteRefusals { callers: vec![caller("mallory"), caller("eve")] }));
    let events: Vec<_> = world.state.events.values().rev().take(4).collect();
    let texts: Vec<String> = events.iter().map(|event| format!("{} {}", event.object, event.what)).collect();
    assert_eq!(
        texts,
        [
            "cluster mallory was refused 3 times: wrong password; eve was refused 3 times: wrong password",
            "cluster authentication is on: the API accepts only authenticated requests",
            "user alice logged in from 10.0.0.1 with the password",
            "user alice created as admin",
        ]
    );
    assert_eq!(events[0].severity, Severity::Warning);
    assert_eq!(events[2].who, "user alice");
    assert!(
        !format!(
            "{:?} {:?}",
            create_user("x", proto::Role::Admin),
            Vec::from_iter(world.state.accounts.passwords().values())
        )
        .contains("argon2")
    );
}

#[test]
fn invalid_input_is_rejected() {
    let mut world = World::with_sds(1);
    world.ok(create_user("alice", proto::Role::Admin));
    assert_eq!(world.refused(create_user("alice", proto::Role::Admin)), ErrorCode::AlreadyExists);
    assert_eq!(world.refused(create_user("a b", proto::Role::Admin)), ErrorCode::Invalid);
    assert_eq!(world.refused(create_user("bob", proto::Role::Unspecified)), ErrorCode::Invalid);
    let plain = proto::CreateUser { name: "bob".into(), role: 1, password_hash: "secret".into(), ..Default::default() };
    assert_eq!(world.refused(Body::CreateUser(plain)), ErrorCode::Invalid, "a password is never stored as it is");
    assert_eq!(world.refused(delete_user("bob")), ErrorCode::NotFound);
    assert_eq!(world.refused(open_login(99, 0)), ErrorCode::NotFound);
    assert_eq!(world.refused(Body::NoteRefusals(proto::NoteRefusals::default())), ErrorCode::Invalid);
}
