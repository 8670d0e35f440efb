//! Logins, roles and API keys, through the MDMs' real ports.

use std::time::Duration;

use pflex_common::{
    mdm::{MdmClient, MdmError},
    net::TlsContext,
};
use pflex_proto::{
    auth::bearer::Bearer,
    grpc_error_status::Reason,
    pb::{
        ChangeUserRequest, CreateKeyRequest, CreateLoginCodeRequest, CreateUserRequest, DeleteRequest, KeysRequest,
        ListRequest, LoginReply, LoginRequest, LogoutRequest, OpenClientRequest, RefreshRequest, RequestId,
        SetAccessRequest, UserRole, WatchRequest, WhoAmIRequest, admin_client::AdminClient, map_client::MapClient,
        sessions_client::SessionsClient, tokens_client::TokensClient, users_client::UsersClient,
    },
};

use crate::testing::mdm_cluster::{Cluster, TIMEOUT};

const PASSWORD: &str = "correct horse";

impl Cluster {
    pub(crate) async fn create_user(&self, name: &str, role: UserRole) {
        let created = self.client.write(TIMEOUT, |connection, request| {
            let name = name.to_owned();
            let password = PASSWORD.to_owned();
            let role = role.into();
            let request = CreateUserRequest { request: Some(request), name, password, role, ..Default::default() };
            async move { UsersClient::new(connection).create_user(request).await }
        });
        created.await.unwrap();
    }

    async fn login(&self, request: LoginRequest) -> Result<LoginReply, MdmError> {
        let login = self.client.read(TIMEOUT, |connection| {
            let request = request.clone();
            async move { UsersClient::new(connection).login(request).await }
        });
        login.await
    }

    pub(crate) async fn login_as(&self, user: &str) -> LoginReply {
        self.login(LoginRequest { user: user.into(), password: PASSWORD.into(), ..LoginRequest::default() })
            .await
            .unwrap()
    }

    /// Returns a new client that authenticates with `token`.
    pub(crate) async fn with_token(&self, token: &str) -> MdmClient {
        let client = MdmClient::new("a program", self.client.members(), &TlsContext::plaintext());
        client.set_token(Some(&token.parse().unwrap())).await;
        client
    }
}

async fn list(client: &MdmClient) -> Result<(), MdmError> {
    let listed = client.read(TIMEOUT, |connection| async move {
        AdminClient::new(connection).list_domains(ListRequest::default()).await
    });
    listed.await.map(drop)
}

async fn delete_domain(client: &MdmClient, name: &str) -> Result<(), MdmError> {
    let deleted = client.write(TIMEOUT, |connection, request| {
        let request = DeleteRequest { request: Some(request), name: name.to_owned() };
        async move { AdminClient::new(connection).delete_domain(request).await }
    });
    deleted.await.map(drop)
}

fn reason(result: Result<(), MdmError>) -> Option<Reason> {
    result.unwrap_err().reason()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_allows_what_the_table_says_on_every_member() {
    let cluster = Cluster::start(3).await;
    cluster.create_user("mona", UserRole::Monitor).await;
    cluster.create_user("otto", UserRole::Operator).await;
    let mona = cluster.with_token(&cluster.login_as("mona").await.access_token).await;
    let otto = cluster.with_token(&cluster.login_as("otto").await.access_token).await;
    for _ in 0..6 {
        // Use a different member each time: one that has not applied the login yet redirects the caller.
        let (_, connection) = mona.any_member();
        let answer = AdminClient::new(connection).list_domains(ListRequest { stale: true, ..Default::default() }).await;
        let known = answer
            .map_or_else(|error| pflex_proto::grpc_error_status::reason(&error) == Some(Reason::NotLeader), |_| true);
        assert!(known);
    }
    list(&mona).await.unwrap();
    assert_eq!(reason(delete_domain(&mona, "d").await), Some(Reason::NotAllowed));
    delete_domain(&otto, "d").await.unwrap();
    // No user may fetch the keys that sign IO tokens, not even an administrator.
    cluster.create_user("ada", UserRole::Admin).await;
    let ada = cluster.with_token(&cluster.login_as("ada").await.access_token).await;
    let keys = ada.read(TIMEOUT, |connection| async move {
        TokensClient::new(connection).keys(KeysRequest { sds_id: 1, process_id: vec![0; 16] }).await
    });
    assert_eq!(reason(keys.await.map(drop)), Some(Reason::NotAllowed));
    cluster.stop().await;
}

/// A cluster map watch is a single response that may last for months, so it must end when its user is disabled.
#[tokio::test(flavor = "multi_thread")]
async fn disabling_a_user_ends_their_watches() {
    let cluster = Cluster::start(1).await;
    cluster.create_user("mona", UserRole::Monitor).await;
    let mona = cluster.with_token(&cluster.login_as("mona").await.access_token).await;
    let mut watch = mona
        .read(TIMEOUT, |connection| async move { MapClient::new(connection).watch(WatchRequest::default()).await })
        .await
        .unwrap();
    assert!(watch.message().await.unwrap().is_some());
    let disabled = cluster.client.write(TIMEOUT, |connection, request| async move {
        let request = ChangeUserRequest {
            request: Some(request),
            name: "mona".into(),
            disabled: Some(true),
            ..ChangeUserRequest::default()
        };
        UsersClient::new(connection).change_user(request).await
    });
    disabled.await.unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(60), async {
        loop {
            match watch.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the stream ended without a status"),
                Err(status) => return status,
            }
        }
    });
    assert_eq!(pflex_proto::grpc_error_status::reason(&ended.await.unwrap()), Some(Reason::NotLoggedIn));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_is_refreshed_ended_and_opened_by_a_code_once() {
    let cluster = Cluster::start(1).await;
    cluster.create_user("mona", UserRole::Monitor).await;
    let login = cluster.login_as("mona").await;
    let refreshed = cluster.client.read(TIMEOUT, |connection| {
        let refresh_token = login.refresh_token.clone();
        async move { UsersClient::new(connection).refresh(RefreshRequest { refresh_token }).await }
    });
    let refreshed = refreshed.await.unwrap();
    let old = cluster.with_token(&login.access_token).await;
    let new = cluster.with_token(&refreshed.access_token).await;
    assert_eq!(reason(list(&old).await), Some(Reason::NotLoggedIn));
    list(&new).await.unwrap();

    let code = new.read(TIMEOUT, |connection| async move {
        UsersClient::new(connection).create_login_code(CreateLoginCodeRequest {}).await
    });
    let code = code.await.unwrap().code;
    let by_code = LoginRequest { code, ..LoginRequest::default() };
    assert_eq!(cluster.login(by_code.clone()).await.unwrap().user, "mona");
    assert_eq!(cluster.login(by_code).await.unwrap_err().reason(), Some(Reason::NotLoggedIn));

    let ended = new
        .read(TIMEOUT, |connection| async move { UsersClient::new(connection).logout(LogoutRequest::default()).await });
    assert_eq!(ended.await.unwrap().ended, 1);
    assert_eq!(reason(list(&new).await), Some(Reason::NotLoggedIn));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_logins_are_throttled_and_a_password_change_needs_the_old_one() {
    let cluster = Cluster::start(1).await;
    cluster.create_user("mona", UserRole::Monitor).await;
    let mona = cluster.with_token(&cluster.login_as("mona").await.access_token).await;
    let change = |name: &str, old: &str| {
        let name = name.to_owned();
        let old_password = old.to_owned();
        let request =
            ChangeUserRequest { name, old_password, password: Some("new password".into()), ..Default::default() };
        mona.write(TIMEOUT, move |connection, id| {
            let request = ChangeUserRequest { request: Some(id), ..request.clone() };
            async move { UsersClient::new(connection).change_user(request).await }
        })
    };
    cluster.create_user("otto", UserRole::Operator).await;
    assert_eq!(reason(change("otto", PASSWORD).await.map(drop)), Some(Reason::NotAllowed));
    assert_eq!(reason(change("mona", "guessed").await.map(drop)), Some(Reason::NotAllowed));
    change("mona", PASSWORD).await.unwrap();
    assert_eq!(reason(list(&mona).await), Some(Reason::NotLoggedIn), "a new password ends logins");

    let mut port = UsersClient::new(cluster.client.leader_guess().1);
    let mut answers = Vec::new();
    for _ in 0..6 {
        let guess = LoginRequest { user: "mona".into(), password: "guessed".into(), ..LoginRequest::default() };
        answers.push(pflex_proto::grpc_error_status::reason(&port.login(guess).await.unwrap_err()).unwrap());
    }
    assert_eq!(answers[..4], [Reason::NotLoggedIn; 4]);
    assert!(answers[4..].contains(&Reason::Overloaded), "{answers:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_belongs_to_its_opener_and_a_retry_returns_the_same_key() {
    let cluster = Cluster::start(1).await;
    cluster.create_user("otto", UserRole::Operator).await;
    let token: Bearer = cluster.login_as("otto").await.access_token.parse().unwrap();
    let (_, connection) = cluster.client.leader_guess();
    let ours = SessionsClient::new(connection.clone()).open_client(OpenClientRequest { name: "us".into() }).await;
    let request = Some(RequestId { client_id: ours.unwrap().into_inner().client_id, sequence: 1, low_water: 0 });

    // A logged-in user cannot send requests in another user's exactly-once session.
    let mut borrowed = tonic::Request::new(DeleteRequest { request, name: "d".into() });
    borrowed.metadata_mut().insert("authorization", token.header().parse().unwrap());
    let refused = AdminClient::new(connection.clone()).delete_domain(borrowed).await.unwrap_err();
    assert_eq!(pflex_proto::grpc_error_status::reason(&refused), Some(Reason::NotAllowed), "{refused}");

    let mut users = UsersClient::new(connection);
    let ask = CreateKeyRequest {
        request,
        name: "backup".into(),
        role: UserRole::Monitor.into(),
        valid_ms: 0,
        ..Default::default()
    };
    let first = users.create_key(ask.clone()).await.unwrap().into_inner().key;
    assert_eq!(users.create_key(ask).await.unwrap().into_inner().key, first, "as the answer to the first may be lost");
    let program = cluster.with_token(&first).await;
    list(&program).await.unwrap();
    let me = program
        .read(TIMEOUT, |connection| async move { UsersClient::new(connection).who_am_i(WhoAmIRequest {}).await });
    assert_eq!(me.await.unwrap().name, "key backup of owner");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_cluster_still_serves_local_processes_of_its_owner() {
    let cluster = Cluster::start(3).await;
    let set = |open, dry_run| {
        cluster.client.write(TIMEOUT, move |connection, request| {
            let request = SetAccessRequest { request: Some(request), open, dry_run };
            async move { UsersClient::new(connection).set_access(request).await }
        })
    };
    assert!(set(false, true).await.unwrap().was_open);
    assert!(set(false, false).await.unwrap().was_open, "a dry run changed nothing");
    cluster.create_domain("later").await.unwrap();
    let at = cluster.stop_leader().await;
    cluster.restart(at);
    cluster.create_domain("later-still").await.unwrap();
    assert!(!set(true, false).await.unwrap().was_open);
    cluster.stop().await;
}
