//! Tests of authentication by certificate and token, in the middleware and in the services behind it.

use pflex_common::{
    certificate::{LeafCertificate, ProcessIdentity, ProcessRole},
    clock::wall_ms,
    net::{Peer, TlsContext},
    shutdown::Shutdown,
};
use pflex_mdm_core::command::{Body, Command, proto};
use pflex_mdm_raft::{GroupConfig, MemberRecord, RaftGroup, StoreIdentity};
use pflex_proto::{
    auth::{
        bearer::{self, Bearer},
        roles::Role,
    },
    grpc_error_status::{self, Reason},
    ids::{ClusterId, MdmId, StoreUuid},
    pb::{
        Addresses, Beat, ComponentKind, CreateLoginCodeRequest, EncryptRequest, Encryption, EncryptionWish,
        FollowRequest, HealthReport, JoinRequest, ListJoinTokensRequest, ListKeysRequest, LoginRequest, RefreshRequest,
        ReissueRequest, ReportGroupsRequest, joining_server::Joining as _, liveness_client::LivenessClient,
        liveness_server::LivenessServer, recovery_server::Recovery as _, users_server::Users as _,
    },
};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tempfile::TempDir;
use time::OffsetDateTime;
use tonic::{
    Request, Status,
    codegen::http::{Extensions, HeaderMap},
};
use uuid::Uuid;

use super::caller::{Caller, CallerIdentity};
use crate::{
    api::{Call, Limits, Mdm, Services},
    certificate_authority::{PublicKey, Signer},
};

const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0xc105));
const HOUR_MS: u64 = 3_600_000;
const ADD_NODE: &str = "/pflex.v1.Cluster/AddNode";

/// A secured cluster with a single MDM, and its CA.
struct Secured {
    mdm: Mdm,
    services: Services,
    signer: Signer,
    _dir: TempDir,
}

impl Secured {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let identity = StoreIdentity { cluster: CLUSTER, node: MdmId(1), store: StoreUuid(Uuid::from_u128(1)) };
        RaftGroup::create_store(dir.path(), identity).unwrap();
        let config = GroupConfig::new(CLUSTER, identity.node, "127.0.0.1:0".parse().unwrap(), &TlsContext::plaintext());
        let group = RaftGroup::open(dir.path(), config).await.unwrap();
        let node = MemberRecord {
            raft_address: group.raft_address().to_string(),
            api_address: "127.0.0.1:1".into(),
            store: identity.store,
        };
        group.bootstrap([(identity.node, node)].into()).await.unwrap();
        group.leader().wait_for(|view| view.is_leader).await.unwrap();
        let signer = Signer::self_signed(CLUSTER, 1).unwrap();
        let mdm = Mdm::start(&group, Addresses::default(), Limits::default(), Shutdown::new());
        let reporter = pflex_common::telemetry::logs::Reporter::new(
            Default::default(),
            String::new(),
            pflex_common::mdm::MdmClient::new("", Vec::new(), group.tls()),
        );
        let secured = Self { services: Services::new(&mdm, reporter), mdm, signer, _dir: dir };
        let authority = proto::MakeAuthority {
            certificate: secured.signer.certificate().to_owned(),
            key: secured.signer.key(),
            generation: 1,
            between: String::new(),
        };
        let user = "admin".to_owned();
        let password_hash = "$argon2id$not-a-real-one".to_owned();
        let founding = Some(proto::Founding { authority: Some(authority), user, password_hash });
        let cluster_id = CLUSTER.as_bytes().to_vec();
        let bootstrap = proto::BootstrapCluster { cluster_id, secret: vec![7; 32], key_id: 1, founding };
        secured.apply(Body::BootstrapCluster(bootstrap)).await;
        secured
    }

    fn call(&self, caller: Caller) -> Call {
        Call::new(&self.mdm, caller, None, None)
    }

    /// Returns a request as the middleware would admit it from the cluster's owner.
    fn request<T>(&self, message: T) -> Request<T> {
        self.mdm.own_call().request(message)
    }

    async fn apply(&self, body: Body) {
        self.apply_backdated(0, body).await;
    }

    /// Applies a command dated `ago_ms` in the past, as if the cluster had been off since then; returns its revision.
    async fn apply_backdated(&self, ago_ms: u64, body: Body) -> u64 {
        let outcome = self.mdm.group().propose(Command::internal(wall_ms() - ago_ms, body)).await.unwrap();
        assert_eq!(outcome.error(), None);
        outcome.revision
    }

    /// A request to join as `sdc1` with a one-hour join token that was created `ago_ms` ago.
    async fn join_request(&self, ago_ms: u64, secret: [u8; 32], public_key: &[u8]) -> JoinRequest {
        let role = proto::Part::Sdc.into();
        let hash = bearer::hash(&secret).to_vec();
        let create =
            proto::CreateJoinToken { part: role, hash, name: "sdc1".into(), valid_ms: HOUR_MS, ..Default::default() };
        let token = Bearer::new(self.apply_backdated(ago_ms, Body::CreateJoinToken(create)).await, secret).to_string();
        JoinRequest { token, kind: ComponentKind::Sdc.into(), public_key: public_key.to_vec(), ..Default::default() }
    }

    fn admits_token(&self, token: &Bearer) -> Result<Caller, Status> {
        let mut headers = HeaderMap::new();
        headers.insert(bearer::AUTHORIZATION, token.header().parse().unwrap());
        self.services.admission.admit("/pflex.v1.Admin/ListVolumes", &headers, &Extensions::new())
    }

    /// Returns a TLS peer whose certificate names the cluster component `role` and `id`.
    fn peer(&self, role: ProcessRole, id: u64) -> Peer {
        let key = PublicKey::from_bytes(&public_key()).unwrap();
        let chain = self.signer.sign(&key, ProcessIdentity { cluster: CLUSTER, role, id }, &[], now()).unwrap();
        let certificate = CertificateDer::from_pem_slice(chain.as_bytes()).unwrap();
        Peer::new(None, None).with_certificate(Some(&certificate))
    }

    /// Runs admission for a request to `path` from a peer with this component's certificate.
    fn admits(&self, role: ProcessRole, id: u64, path: &str) -> Result<Caller, Status> {
        let mut extensions = Extensions::new();
        extensions.insert(self.peer(role, id));
        self.services.admission.admit(path, &HeaderMap::new(), &extensions)
    }

    async fn record_mdm3(&self, removed: bool) {
        let stores = vec![proto::MdmStore { id: 3, store: vec![3; 16] }];
        let removed = if removed { vec![3] } else { Vec::new() };
        self.apply(Body::RecordMdms(proto::RecordMdms {
            stores,
            removed,
            what: "mdm 3 came or went".into(),
            ..Default::default()
        }))
        .await;
    }
}

fn now() -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap()
}

fn public_key() -> Vec<u8> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap().public_key_raw().to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_certificate_cannot_create_an_owner_login() {
    let cluster = Secured::start().await;
    let name = "sds1".to_owned();
    let domain = "default".to_owned();
    cluster.apply(Body::CreateSds(proto::CreateSds { name, domain, ..Default::default() })).await;
    let code = async |role| {
        let caller = cluster.admits(role, 1, "/pflex.v1.Users/CreateLoginCode")?;
        cluster.services.users.create_login_code(cluster.call(caller).request(CreateLoginCodeRequest {})).await
    };
    let refused = code(ProcessRole::Sds).await.unwrap_err();
    assert_eq!(grpc_error_status::reason(&refused), Some(Reason::NotAllowed), "{refused}");
    // The holder of an MDM's private key needs no password.
    code(ProcessRole::Mdm).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_server_or_client_can_read_the_notification_channels() {
    let cluster = Secured::start().await;
    let name = "sds1".to_owned();
    let domain = "default".to_owned();
    cluster.apply(Body::CreateSds(proto::CreateSds { name, domain, ..Default::default() })).await;
    cluster.apply(Body::CreateSdc(proto::CreateSdc { name: "sdc1".into(), ..Default::default() })).await;
    for role in [ProcessRole::Sds, ProcessRole::Sdc] {
        assert!(cluster.admits(role, 1, "/pflex.v1.Liveness/Report").is_ok(), "{role:?}");
        let refused = cluster.admits(role, 1, "/pflex.v1.Alerts/Exchange").err().unwrap();
        assert_eq!(grpc_error_status::reason(&refused), Some(Reason::NotAllowed), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificate_of_a_projects_client_is_confined_except_for_its_own_work() {
    let cluster = Secured::start().await;
    let name = "sdc1".to_owned();
    let project = "shop".to_owned();
    let kind = pflex_proto::pb::EntityKind::Sdc.into();
    cluster.apply(Body::CreateSdc(proto::CreateSdc { name: name.clone(), ..Default::default() })).await;
    cluster.apply(Body::SetProject(proto::SetProject { name: project.clone(), is_new: true, change: None })).await;
    cluster.apply(Body::AssignProject(proto::AssignProject { project, kind, name })).await;
    let admit = |method: &str| cluster.admits(ProcessRole::Sdc, 1, &format!("/pflex.v1.{method}"));
    for (method, project) in [("Insight/Events", "shop"), ("Map/Watch", ""), ("Tokens/Issue", "")] {
        assert_eq!(admit(method).unwrap().project(), project, "{method}");
    }
    assert_eq!(grpc_error_status::reason(&admit("Tokens/List").unwrap_err()), Some(Reason::NotAllowed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_mdm_or_a_server_of_the_cluster_can_supersede_an_mdm() {
    let cluster = Secured::start().await;
    cluster.apply(Body::CreateSdc(proto::CreateSdc { name: "sdc1".into(), ..Default::default() })).await;
    cluster.record_mdm3(true).await;
    let request = pflex_proto::pb::SupersedeRequest { cluster_id: CLUSTER.as_bytes().to_vec(), cluster_generation: 9 };
    let mut headers = HeaderMap::new();
    headers.insert(grpc_error_status::CLUSTER_ID, CLUSTER.to_string().parse().unwrap());
    headers.insert(grpc_error_status::CLUSTER_GENERATION, 9.into());
    // A client, an unknown server, a removed MDM, and a caller without a certificate.
    let certified =
        [(ProcessRole::Sdc, 1), (ProcessRole::Sds, 5), (ProcessRole::Mdm, 3)].map(|(role, id)| cluster.peer(role, id));
    for peer in certified.into_iter().chain([Peer::new(None, None)]) {
        cluster.services.admission.accept_supersession(&request, Some(&peer)).unwrap_err();
        cluster.services.admission.check_cluster("/pflex.v1.Discovery/Register", &headers, Some(&peer)).unwrap_err();
        cluster.mdm.check_generation(0).unwrap();
    }
    cluster.services.admission.accept_supersession(&request, Some(&cluster.peer(ProcessRole::Mdm, 4))).unwrap();
    let refused = cluster.mdm.check_generation(0).unwrap_err();
    assert_eq!(
        grpc_error_status::reason(&refused),
        Some(Reason::NotLeader),
        "programs must try another MDM: {refused}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_mdm_is_unauthenticated_until_it_is_added_again() {
    let cluster = Secured::start().await;
    cluster.record_mdm3(false).await;
    cluster.admits(ProcessRole::Mdm, 3, ADD_NODE).unwrap();
    cluster.record_mdm3(true).await;
    for open in [false, true] {
        cluster.apply(Body::CloseAccess(proto::CloseAccess { open })).await;
        for path in [ADD_NODE, "/pflex.v1.Joining/Renew", "/pflex.v1.Admin/ListVolumes"] {
            let refused = cluster.admits(ProcessRole::Mdm, 3, path).unwrap_err();
            assert_eq!(grpc_error_status::reason(&refused), Some(Reason::NotLoggedIn), "{path}: {refused}");
        }
    }
    cluster.apply(Body::CloseAccess(proto::CloseAccess { open: false })).await;
    // An MDM that is not a Raft member cannot re-add a removed MDM to the cluster either.
    let other = cluster.admits(ProcessRole::Mdm, 4, ADD_NODE).unwrap();
    let refused = cluster.services.cluster.check_may_add_member(&cluster.call(other), 3).unwrap_err();
    assert_eq!(grpc_error_status::reason(&refused), Some(Reason::NotAllowed));
    cluster.record_mdm3(false).await;
    cluster.admits(ProcessRole::Mdm, 3, ADD_NODE).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrently_joining_mdms_get_distinct_ids() {
    let cluster = Secured::start().await;
    let join_request = async |secret: [u8; 32]| {
        let hash = bearer::hash(&secret).to_vec();
        let create =
            proto::CreateJoinToken { part: proto::Part::Mdm.into(), hash, valid_ms: 60_000, ..Default::default() };
        cluster.apply(Body::CreateJoinToken(create)).await;
        let id =
            cluster.mdm.read_local(|state| state.auth().all_join_tokens().next_back().map(|token| token.id.0)).unwrap();
        JoinRequest {
            token: Bearer::new(id, secret).to_string(),
            kind: ComponentKind::Mdm.into(),
            name: String::new(),
            public_key: public_key(),
            store: secret[..16].to_vec(),
            hosts: Vec::new(),
        }
    };
    let requests = [join_request([1; 32]).await, join_request([2; 32]).await, join_request([3; 32]).await]
        .map(|join| cluster.services.joining.join(cluster.request(join)));
    let joined = futures::future::join_all(requests).await;
    let mut ids: Vec<u64> = joined.into_iter().map(|reply| reply.unwrap().into_inner().id).collect();
    ids.sort_unstable();
    assert_eq!(ids, [2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_without_a_token_need_open_access_and_a_running_migration() {
    let cluster = Secured::start().await;
    let poll_migration = async |name: &str, public_key: Vec<u8>| {
        let kind = ComponentKind::Mdm.into();
        let name = name.to_owned();
        let request = FollowRequest { kind, name, public_key, ..FollowRequest::default() };
        let reply = cluster.services.joining.follow(cluster.request(request)).await?.into_inner();
        Ok::<_, Status>((reply.encryption(), reply.certificates))
    };
    let request_migration = async || {
        let request = EncryptRequest { wish: EncryptionWish::On.into() };
        cluster.services.joining.encrypt(cluster.request(request)).await.unwrap().into_inner()
    };
    for requested in [false, true] {
        assert_eq!(poll_migration("mdm1", public_key()).await.unwrap(), (Encryption::None, None), "access is closed");
        if !requested {
            assert!(request_migration().await.processes[0].silent, "polls are ignored while access is closed");
        }
    }
    cluster.apply(Body::CloseAccess(proto::CloseAccess { open: true })).await;
    assert_eq!(
        poll_migration("mdm1", public_key()).await.unwrap(),
        (Encryption::None, None),
        "no migration is requested"
    );
    assert!(!request_migration().await.processes[0].silent);
    let (encryption, given) = poll_migration("mdm1", public_key()).await.unwrap();
    let chain = given.unwrap().chain;
    let named = ProcessIdentity::from_certificate(&CertificateDer::from_pem_slice(chain.as_bytes()).unwrap());
    assert_eq!(
        (encryption, named),
        (Encryption::Accept, Some(ProcessIdentity { cluster: CLUSTER, role: ProcessRole::Mdm, id: 1 }))
    );

    let reason = |refused: Result<_, Status>| refused.err().and_then(|refusal| grpc_error_status::reason(&refusal));
    assert_eq!(reason(poll_migration("mdm1", vec![4; 9]).await), Some(Reason::Invalid));
    for unknown in ["mdm2", "mdm", "sds1", ""] {
        assert_eq!(reason(poll_migration(unknown, public_key()).await), Some(Reason::NotFound), "{unknown}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_cannot_send_heartbeats_or_reports_for_another_process() {
    let cluster = Secured::start().await;
    for name in ["sds1", "sds2"] {
        let name = name.to_owned();
        let domain = "default".to_owned();
        cluster.apply(Body::CreateSds(proto::CreateSds { name, domain, ..Default::default() })).await;
    }
    let call = cluster.call(cluster.admits(ProcessRole::Sds, 1, "/pflex.v1.Liveness/Beats").unwrap());
    let mut liveness = LivenessClient::new(LivenessServer::new(cluster.services.heartbeats.clone()));
    let heartbeat = Beat { sds_id: 2, process_id: vec![2; 16], ..Beat::default() };
    let mut answers = liveness.beats(call.request(tokio_stream::once(heartbeat))).await.unwrap().into_inner();
    let mut refusals = vec![answers.message().await.unwrap_err()];
    for (kind, id, name) in
        [(ComponentKind::Sds, 2, "sds2"), (ComponentKind::Sdc, 1, "sdc1"), (ComponentKind::Mdm, 1, "mdm1")]
    {
        let report =
            HealthReport { kind: kind.into(), id, name: name.into(), process_id: vec![2; 16], ..Default::default() };
        refusals.push(liveness.report(call.request(report)).await.unwrap_err());
    }
    let groups = ReportGroupsRequest { sds: "sds2".into(), ..Default::default() };
    refusals.push(cluster.services.recovery.report_groups(call.request(groups)).await.unwrap_err());
    for refusal in refusals {
        assert_eq!(grpc_error_status::reason(&refusal), Some(Reason::NotAllowed), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_throttle_holds_against_concurrent_attempts_and_claimed_addresses() {
    const GUESSES: usize = 12;
    let cluster = Secured::start().await;
    let attempts = (0..GUESSES).map(|n| {
        let user = "admin".into();
        let password = format!("guess number {n}");
        let address = format!("192.0.2.{n}");
        let mut request = cluster.request(LoginRequest { user, password, address, code: String::new() });
        request.extensions_mut().insert(cluster.peer(ProcessRole::Sdc, 1));
        cluster.services.users.login(request)
    });
    let answers = futures::future::join_all(attempts).await;
    let throttled =
        answers.into_iter().filter_map(Result::err).filter(|refusal| refusal.message().contains("too many wrong"));
    assert_ne!(throttled.count(), 0, "none of the {GUESSES} attempts was throttled");
    let names_addresses =
        [ProcessRole::Sds, ProcessRole::Sdc, ProcessRole::Mgmt].map(|role| cluster.peer(role, 1).may_be_a_console());
    assert_eq!(names_addresses, [false, false, true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_is_reissued_only_for_the_current_key_of_a_current_member() {
    let cluster = Secured::start().await;
    let key = public_key();
    let expired = |signer: &Signer, role, id| {
        let member = ProcessIdentity { cluster: CLUSTER, role, id };
        signer.sign(&PublicKey::from_bytes(&key).unwrap(), member, &[], OffsetDateTime::UNIX_EPOCH).unwrap()
    };
    let reissue = async |certificate| {
        let request = ReissueRequest { certificate, hosts: vec!["node1.test".into()] };
        let given = cluster.services.joining.reissue(cluster.request(request)).await?.into_inner();
        Ok::<_, Status>(LeafCertificate::from_pem(given.chain.as_bytes()).unwrap())
    };
    let is_refused = async |certificate, why: &str| {
        let refusal = reissue(certificate).await.unwrap_err();
        assert!(
            grpc_error_status::reason(&refusal) == Some(Reason::NotAllowed) && refusal.message().contains(why),
            "{refusal}"
        );
    };
    cluster.services.joining.join(cluster.request(cluster.join_request(0, [1; 32], &key).await)).await.unwrap();
    let leaf = reissue(expired(&cluster.signer, ProcessRole::Sdc, 1)).await.unwrap();
    assert!(leaf.is_valid_at(wall_ms()));
    assert_eq!(leaf.identity, Some(ProcessIdentity { cluster: CLUSTER, role: ProcessRole::Sdc, id: 1 }));
    assert_eq!((&leaf.public_key, leaf.hosts), (&key, vec!["node1.test".to_owned()]));

    is_refused(expired(&Signer::self_signed(CLUSTER, 1).unwrap(), ProcessRole::Sdc, 1), "not from a CA").await;
    cluster.record_mdm3(true).await;
    for (role, id) in [(ProcessRole::Mdm, 3), (ProcessRole::Sds, 1), (ProcessRole::Sdc, 2), (ProcessRole::Mgmt, 1)] {
        is_refused(expired(&cluster.signer, role, id), "was removed").await;
    }
    cluster
        .services
        .joining
        .join(cluster.request(cluster.join_request(0, [2; 32], &public_key()).await))
        .await
        .unwrap();
    is_refused(expired(&cluster.signer, ProcessRole::Sdc, 1), "another key").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_tokens_expire_while_the_cluster_is_off() {
    let cluster = Secured::start().await;
    // A bearer token in the format of release 0.3.0, and one with an embedded lifetime.
    for secret in [[1; 32], bearer::with_lifetime([2; 32], HOUR_MS)] {
        let late = cluster.join_request(2 * HOUR_MS, secret, &public_key()).await;
        let refusal = cluster.services.joining.join(cluster.request(late)).await.unwrap_err();
        assert!(refusal.message().contains("this token has expired"), "{refusal}");
    }
    let in_time = cluster.join_request(HOUR_MS / 2, [3; 32], &public_key()).await;
    cluster.services.joining.join(cluster.request(in_time)).await.unwrap();
    let listed =
        cluster.services.joining.list_tokens(cluster.request(ListJoinTokensRequest { stale: false })).await.unwrap();
    let left: Vec<u64> = listed.into_inner().tokens.iter().map(|token| token.valid_ms).collect();
    assert!(matches!(left[..], [0, 0, ms] if (1..HOUR_MS * 2 / 3).contains(&ms)), "{left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_expire_while_the_cluster_is_off() {
    let cluster = Secured::start().await;
    for (name, secret, valid_ms, is_valid) in [
        ("expired", bearer::with_lifetime([1; 32], HOUR_MS), HOUR_MS, false),
        ("expired-without-lifetime", [2; 32], HOUR_MS, false),
        ("longer", bearer::with_lifetime([3; 32], 3 * HOUR_MS), 3 * HOUR_MS, true),
        ("unlimited", [4; 32], 0, true),
    ] {
        let role = proto::Role::Admin.into();
        let hash = bearer::hash(&secret).to_vec();
        let create = proto::CreateKey { name: name.into(), role, user_id: 0, hash, valid_ms, ..Default::default() };
        let key = Bearer::new(cluster.apply_backdated(2 * HOUR_MS, Body::CreateKey(create)).await, secret);
        assert_eq!(cluster.admits_token(&key).is_ok(), is_valid, "{name}");
    }
    let listed = cluster.services.users.list_keys(cluster.request(ListKeysRequest { stale: false })).await.unwrap();
    let names: Vec<String> = listed.into_inner().keys.into_iter().map(|key| key.name).collect();
    assert_eq!(names, ["longer", "unlimited"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_and_login_codes_expire_while_the_cluster_is_off() {
    let cluster = Secured::start().await;
    let access = bearer::with_lifetime([1; 32], pflex_mdm_core::state::limits::ACCESS_TOKEN_MS);
    let refresh = [2; 32];
    for (off_hours, continues) in [(11, true), (13, false)] {
        let access_hash = bearer::hash(&access).to_vec();
        let refresh_hash = bearer::hash(&refresh).to_vec();
        let open = proto::OpenLogin { access_hash, refresh_hash, from: "test".into(), ..Default::default() };
        let id = cluster.apply_backdated(off_hours * HOUR_MS, Body::OpenLogin(open)).await;
        cluster.admits_token(&Bearer::new(id, access)).unwrap_err();
        let request = RefreshRequest { refresh_token: Bearer::new(id, refresh).to_string() };
        let refreshed = cluster.services.users.refresh(cluster.request(request)).await;
        assert_eq!(refreshed.is_ok(), continues, "after {off_hours} h");
        if let Ok(reply) = refreshed {
            cluster.admits_token(&reply.into_inner().access_token.parse().unwrap()).unwrap();
        }
    }
    let create = proto::CreateLoginCode { user_id: 0, hash: bearer::hash(&[3; 32]).to_vec() };
    let code = Bearer::new(cluster.apply_backdated(HOUR_MS, Body::CreateLoginCode(create)).await, [3; 32]).to_string();
    let refusal =
        cluster.services.users.login(cluster.request(LoginRequest { code, ..Default::default() })).await.unwrap_err();
    assert!(refusal.message().contains("this token has expired"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_has_no_rights_that_its_call_lacks() {
    let cluster = Secured::start().await;
    let list = ListKeysRequest { stale: false };
    let reason = |refusal: Status| grpc_error_status::reason(&refusal);
    let without_caller = cluster.services.users.list_keys(Request::new(list)).await;
    assert_eq!(reason(without_caller.unwrap_err()), Some(Reason::Internal));

    // A handler that reads the whole cluster refuses a project even if admission did not, and in any task.
    let member = ProcessIdentity { cluster: CLUSTER, role: ProcessRole::Sdc, id: 1 };
    let identity = CallerIdentity::Process { member, name: "sdc1".into(), role: Role::Admin, project: "shop".into() };
    let request = cluster.call(Caller { identity, address: String::new() }).request(list);
    let users = cluster.services.users.clone();
    let confined = tokio::spawn(async move { users.list_keys(request).await }).await.unwrap();
    assert_eq!(reason(confined.unwrap_err()), Some(Reason::NotAllowed));

    let late = Call::new(&cluster.mdm, Caller::THIS_MDM, Some(std::time::Instant::now()), None);
    let refusal = cluster.services.users.list_keys(late.request(list)).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::DeadlineExceeded);
    assert_eq!(reason(refusal), Some(Reason::DeadlinePassed));
    cluster.services.users.list_keys(late.without_deadline().request(list)).await.unwrap();
}
