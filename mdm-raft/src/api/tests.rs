//! Callers that are known by a certificate, at the gate and at the services behind it.

use pflex_common::{
    certificate::{Member, Part},
    net::Peer,
    shutdown::Shutdown,
};
use pflex_proto::{
    bearer::{self, Bearer},
    ids::{ClusterId, MdmId, StoreUuid},
    pb::{
        Addresses, Beat, ComponentKind, CreateLoginCodeRequest, EncryptRequest, Encryption, EncryptionWish,
        FollowRequest, HealthReport, JoinRequest, LoginRequest, ReportGroupsRequest, joining_server::Joining as _,
        liveness_client::LivenessClient, liveness_server::LivenessServer, recovery_server::Recovery as _,
        users_server::Users as _,
    },
    status::{self, Reason},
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

use super::{Api, Limits, MapFeed, access::Caller};
use crate::{
    authority::{PublicKey, Signer},
    command::{Body, Command, proto},
    liveness::Liveness,
    raft::{GroupConfig, MdmNode, RaftGroup, StoreIdentity},
};

const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0xc105));
const ADD_NODE: &str = "/pflex.v1.Cluster/AddNode";

/// The one member of a secured cluster, and who signs for it.
struct Secured {
    api: Api,
    signer: Signer,
    _dir: TempDir,
}

impl Secured {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let identity = StoreIdentity { cluster: CLUSTER, node: MdmId(1), store: StoreUuid(Uuid::from_u128(1)) };
        RaftGroup::create_store(dir.path(), identity).unwrap();
        let config = GroupConfig::new(CLUSTER, identity.node, "127.0.0.1:0".parse().unwrap());
        let group = RaftGroup::open(dir.path(), config).await.unwrap();
        let node = MdmNode {
            raft_address: group.raft_address().to_string(),
            api_address: "127.0.0.1:1".into(),
            store: identity.store,
        };
        group.bootstrap([(identity.node, node)].into()).await.unwrap();
        group.leader().wait_for(|view| view.leading).await.unwrap();
        let (signer, shutdown) = (Signer::found(CLUSTER, 1, now()).unwrap(), Shutdown::new());
        let feed = MapFeed::start(group.clone(), shutdown.clone());
        let about = (CLUSTER, Addresses::default());
        let api = Api::new(about, group, feed, Liveness::default(), Limits::default(), shutdown);
        let secured = Self { api, signer, _dir: dir };
        let authority = proto::MakeAuthority {
            certificate: secured.signer.certificate().to_owned(),
            key: secured.signer.key(),
            generation: 1,
            between: String::new(),
        };
        let (user, password_hash) = ("admin".to_owned(), "$argon2id$not-a-real-one".to_owned());
        let founding = Some(proto::Founding { authority: Some(authority), user, password_hash });
        let cluster_id = CLUSTER.as_bytes().to_vec();
        let bootstrap = proto::BootstrapCluster { cluster_id, secret: vec![7; 32], key_id: 1, founding };
        secured.does(Body::BootstrapCluster(bootstrap)).await;
        secured
    }

    async fn does(&self, body: Body) {
        let outcome = self.api.group().propose(Command::internal(0, body)).await.unwrap();
        assert_eq!(outcome.error(), None);
    }

    /// The other end of a connection that shows a certificate for this process.
    fn peer(&self, part: Part, id: u64) -> Peer {
        let key = PublicKey::of(&public_key()).unwrap();
        let chain = self.signer.sign(&key, Member { cluster: CLUSTER, part, id }, &[], now()).unwrap();
        let certificate = CertificateDer::from_pem_slice(chain.as_bytes()).unwrap();
        Peer::new(None, None).certified(Some(&certificate))
    }

    /// What becomes of a request for `path` by who shows a certificate for this.
    fn admits(&self, part: Part, id: u64, path: &str) -> Result<Caller, Status> {
        let mut extensions = Extensions::new();
        extensions.insert(self.peer(part, id));
        self.api.admit(path, &HeaderMap::new(), &extensions)
    }

    async fn record_mdm3(&self, removed: bool) {
        let stores = vec![proto::MdmStore { id: 3, store: vec![3; 16] }];
        let removed = if removed { vec![3] } else { Vec::new() };
        self.does(Body::RecordMdms(proto::RecordMdms { stores, removed, what: "mdm 3 came or went".into() })).await;
    }
}

fn now() -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap()
}

fn public_key() -> Vec<u8> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap().public_key_raw().to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_servers_certificate_logs_nobody_in_as_the_owner() {
    let cluster = Secured::start().await;
    let (name, domain) = ("sds1".to_owned(), "default".to_owned());
    cluster.does(Body::CreateSds(proto::CreateSds { name, domain, ..Default::default() })).await;
    let code = async |part| {
        let caller = cluster.admits(part, 1, "/pflex.v1.Users/CreateLoginCode")?;
        caller.scope(cluster.api.create_login_code(Request::new(CreateLoginCodeRequest {}))).await
    };
    let refused = code(Part::Sds).await.unwrap_err();
    assert_eq!(status::reason(&refused), Some(Reason::NotAllowed), "{refused}");
    // Who has a member's key needs no password.
    code(Part::Mdm).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_mdm_is_a_stranger_until_it_is_added_again() {
    let cluster = Secured::start().await;
    cluster.record_mdm3(false).await;
    cluster.admits(Part::Mdm, 3, ADD_NODE).unwrap();
    cluster.record_mdm3(true).await;
    for open in [false, true] {
        cluster.does(Body::CloseAccess(proto::CloseAccess { open })).await;
        for path in [ADD_NODE, "/pflex.v1.Joining/Renew", "/pflex.v1.Admin/ListVolumes"] {
            let refused = cluster.admits(Part::Mdm, 3, path).unwrap_err();
            assert_eq!(status::reason(&refused), Some(Reason::NotLoggedIn), "{path}: {refused}");
        }
    }
    cluster.does(Body::CloseAccess(proto::CloseAccess { open: false })).await;
    // Nor does another one that is no member bring it back.
    let other = cluster.admits(Part::Mdm, 4, ADD_NODE).unwrap();
    let refused = other.scope(async { cluster.api.adds_itself(3) }).await.unwrap_err();
    assert_eq!(status::reason(&refused), Some(Reason::NotAllowed));
    cluster.record_mdm3(false).await;
    cluster.admits(Part::Mdm, 3, ADD_NODE).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mdms_that_join_at_the_same_moment_get_a_number_each() {
    let cluster = Secured::start().await;
    let joins = async |secret: [u8; 32]| {
        let hash = bearer::hash(&secret).to_vec();
        let create =
            proto::CreateJoinToken { part: proto::Part::Mdm.into(), hash, valid_ms: 60_000, ..Default::default() };
        cluster.does(Body::CreateJoinToken(create)).await;
        let id = cluster.api.look(|state| state.all_join_tokens().next_back().map(|token| token.id.0)).unwrap();
        JoinRequest {
            token: Bearer::new(id, secret).to_string(),
            kind: ComponentKind::Mdm.into(),
            name: String::new(),
            public_key: public_key(),
            store: secret[..16].to_vec(),
        }
    };
    let requests = [joins([1; 32]).await, joins([2; 32]).await, joins([3; 32]).await]
        .map(|join| cluster.api.join(Request::new(join)));
    let joined = futures::future::join_all(requests).await;
    let mut ids: Vec<u64> = joined.into_iter().map(|reply| reply.unwrap().into_inner().id).collect();
    ids.sort_unstable();
    assert_eq!(ids, [2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_without_a_token_are_given_only_while_access_is_open_and_somebody_wishes_it() {
    let cluster = Secured::start().await;
    let follows = async |name: &str, public_key: Vec<u8>| {
        let (kind, name) = (ComponentKind::Mdm.into(), name.to_owned());
        let request = FollowRequest { kind, name, public_key, ..FollowRequest::default() };
        let reply = cluster.api.follow(Request::new(request)).await?.into_inner();
        Ok::<_, Status>((reply.encryption(), reply.certificates))
    };
    let wishes = async || {
        let request = EncryptRequest { wish: EncryptionWish::On.into() };
        cluster.api.encrypt(Request::new(request)).await.unwrap().into_inner()
    };
    for wished in [false, true] {
        assert_eq!(follows("mdm1", public_key()).await.unwrap(), (Encryption::None, None), "access is closed");
        if !wished {
            assert!(wishes().await.processes[0].silent, "nobody listens to who may not follow");
        }
    }
    cluster.does(Body::CloseAccess(proto::CloseAccess { open: true })).await;
    assert_eq!(follows("mdm1", public_key()).await.unwrap(), (Encryption::None, None), "nobody wishes it");
    assert!(!wishes().await.processes[0].silent);
    let (encryption, given) = follows("mdm1", public_key()).await.unwrap();
    let chain = given.unwrap().chain;
    let named = Member::of(&CertificateDer::from_pem_slice(chain.as_bytes()).unwrap());
    assert_eq!((encryption, named), (Encryption::Accept, Some(Member { cluster: CLUSTER, part: Part::Mdm, id: 1 })));

    let reason = |refused: Result<_, Status>| refused.err().and_then(|refusal| status::reason(&refusal));
    assert_eq!(reason(follows("mdm1", vec![4; 9]).await), Some(Reason::Invalid));
    for nobody in ["mdm2", "mdm", "sds1", ""] {
        assert_eq!(reason(follows(nobody, public_key()).await), Some(Reason::NotFound), "{nobody}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_neither_beats_nor_reports_for_another_process() {
    let cluster = Secured::start().await;
    for name in ["sds1", "sds2"] {
        let (name, domain) = (name.to_owned(), "default".to_owned());
        cluster.does(Body::CreateSds(proto::CreateSds { name, domain, ..Default::default() })).await;
    }
    let mut liveness = LivenessClient::new(LivenessServer::new(cluster.api.clone()));
    let as_sds1 = cluster.admits(Part::Sds, 1, "/pflex.v1.Liveness/Beats").unwrap().scope(async {
        let beat = Beat { sds_id: 2, process_id: vec![2; 16], ..Beat::default() };
        let mut answers = liveness.beats(tokio_stream::once(beat)).await.unwrap().into_inner();
        let mut refusals = vec![answers.message().await.unwrap_err()];
        for (kind, id, name) in
            [(ComponentKind::Sds, 2, "sds2"), (ComponentKind::Sdc, 1, "sdc1"), (ComponentKind::Mdm, 1, "mdm1")]
        {
            let report = HealthReport {
                kind: kind.into(),
                id,
                name: name.into(),
                process_id: vec![2; 16],
                ..Default::default()
            };
            refusals.push(liveness.report(report).await.unwrap_err());
        }
        let groups = ReportGroupsRequest { sds: "sds2".into(), ..Default::default() };
        refusals.push(cluster.api.report_groups(Request::new(groups)).await.unwrap_err());
        refusals
    });
    for refusal in as_sds1.await {
        assert_eq!(status::reason(&refusal), Some(Reason::NotAllowed), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_gains_no_guesses_by_sending_them_together_or_by_naming_other_addresses() {
    const GUESSES: usize = 12;
    let cluster = Secured::start().await;
    let guesses = (0..GUESSES).map(|n| {
        let (user, password, address) = ("admin".into(), format!("guess number {n}"), format!("192.0.2.{n}"));
        let mut request = Request::new(LoginRequest { user, password, address, code: String::new() });
        request.extensions_mut().insert(cluster.peer(Part::Sdc, 1));
        cluster.api.login(request)
    });
    let answers = futures::future::join_all(guesses).await;
    let put_off =
        answers.into_iter().filter_map(Result::err).filter(|refusal| refusal.message().contains("too many wrong"));
    assert_ne!(put_off.count(), 0, "all {GUESSES} guesses were judged");
    let names_addresses = [Part::Sds, Part::Sdc, Part::Mgmt].map(|part| cluster.peer(part, 1).may_be_a_console());
    assert_eq!(names_addresses, [false, false, true]);
}
