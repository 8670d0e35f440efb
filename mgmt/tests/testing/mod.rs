//! Test harness: a console on a free port, backed by a fake MDM that implements only the user service.

#![allow(dead_code, unreachable_pub, reason = "each test file uses only part of the harness")]

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use pflex_common::{
    net::{Endpoint, TlsContext},
    shutdown::Shutdown,
};
use pflex_mgmt::ConfigFile;
use pflex_proto::{
    auth::bearer::Bearer,
    grpc_error_status::{Reason, status},
    pb::{
        users_server::{Users, UsersServer},
        *,
    },
};
use tokio::{net::TcpListener, task::spawn_blocking};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, async_trait};

/// Name, password and role of a test user. Bob's name contains HTML, to test escaping.
pub const ALICE: (&str, &str, UserRole) = ("alice", "right", UserRole::Admin);
pub const BOB: (&str, &str, UserRole) = ("<b>bob</b>", "right too", UserRole::Monitor);
/// The one-time login code that the fake MDM accepts for the test user alice.
pub const CODE: &str = "once";

/// A fake of the MDM's user service, which tracks logins by login token.
#[derive(Clone, Default)]
pub struct FakeUsers {
    tokens: Arc<Mutex<HashMap<String, (String, UserRole)>>>,
    codes_used: Arc<Mutex<u32>>,
    from: Arc<Mutex<String>>,
    access_ms: u64,
    is_slow: bool,
    is_empty: bool,
    is_unresponsive: Arc<AtomicBool>,
    /// Number of logins attempted as [`HANGING_USER`], which the fake MDM never answers.
    waiting: Arc<AtomicUsize>,
}

/// A test user whose login the fake MDM never answers.
pub const HANGING_USER: &str = "waits";

impl FakeUsers {
    /// Creates a fake MDM user service whose access tokens are valid for `access_ms`.
    pub fn with_access_ms(access_ms: u64) -> Self {
        Self { access_ms, ..Self::default() }
    }

    /// Makes all MDM calls other than those of the user service hang.
    pub fn slow(self) -> Self {
        Self { is_slow: true, ..self }
    }

    /// Makes all MDM calls other than those of the user service return an empty reply.
    pub fn empty_cluster(self) -> Self {
        Self { is_empty: true, ..self }
    }

    /// Ends the user's sessions in the fake MDM, as disabling the user does.
    pub fn disable(&self, user: &str) {
        self.tokens.lock().unwrap().retain(|_, (name, _)| name != user);
    }

    /// Returns the client address that the console reported for the last login.
    pub fn last_login_from(&self) -> String {
        self.from.lock().unwrap().clone()
    }

    /// Makes the fake MDM's `WhoAmI` calls fail from now on.
    pub fn stop_responding(&self) {
        self.is_unresponsive.store(true, Ordering::SeqCst);
    }

    pub fn waiting(&self) -> usize {
        self.waiting.load(Ordering::SeqCst)
    }

    /// Returns the `authorization` header of an API client of this user.
    pub fn token_of(&self, user: &str) -> String {
        let tokens = self.tokens.lock().unwrap();
        format!("Bearer {}", tokens.iter().find(|(_, (name, _))| name == user).unwrap().0)
    }

    fn session(&self, user: &str, role: UserRole) -> LoginReply {
        let mut tokens = self.tokens.lock().unwrap();
        tokens.retain(|_, (name, _)| name != user);
        let access_token = Bearer::new(1, rand::random()).to_string();
        tokens.insert(access_token.clone(), (user.to_owned(), role));
        let refresh_token = user.to_owned();
        LoginReply {
            access_token,
            access_ms: self.access_ms,
            refresh_token,
            session_ms: 1 << 30,
            user: user.into(),
            project: String::new(),
            role: role.into(),
        }
    }
}

macro_rules! not_here {
    ($($method:ident($request:ty) -> $reply:ty;)*) => {
        #[async_trait]
        impl Users for FakeUsers {
            async fn login(&self, request: Request<LoginRequest>) -> Result<Response<LoginReply>, Status> {
                let request = request.into_inner();
                self.from.lock().unwrap().clone_from(&request.address);
                if request.user == HANGING_USER {
                    self.waiting.fetch_add(1, Ordering::SeqCst);
                    return std::future::pending().await;
                }
                if request.code == CODE {
                    let mut used = self.codes_used.lock().unwrap();
                    *used += 1;
                    if *used == 1 {
                        return Ok(Response::new(self.session(ALICE.0, ALICE.2)));
                    }
                }
                let known = [ALICE, BOB].into_iter().find(|(name, password, _)| (*name, *password) == (&request.user, &request.password));
                match known {
                    Some((name, _, role)) => Ok(Response::new(self.session(name, role))),
                    None => Err(status(Reason::NotLoggedIn, "name or password <i>wrong</i>")),
                }
            }
            async fn refresh(&self, request: Request<RefreshRequest>) -> Result<Response<LoginReply>, Status> {
                let name = request.into_inner().refresh_token;
                let known = [ALICE, BOB].into_iter().find(|(user, ..)| *user == name);
                let (name, _, role) = known.ok_or_else(|| status(Reason::NotLoggedIn, "the session has ended"))?;
                Ok(Response::new(LoginReply { refresh_token: String::new(), ..self.session(name, role) }))
            }
            async fn who_am_i(&self, request: Request<WhoAmIRequest>) -> Result<Response<WhoAmIReply>, Status> {
                if self.is_unresponsive.load(Ordering::SeqCst) {
                    return Err(Status::unavailable("no leader"));
                }
                let header = request.metadata().get("authorization").and_then(|value| value.to_str().ok()).unwrap_or_default();
                let tokens = self.tokens.lock().unwrap();
                let known = tokens.get(header.trim_start_matches("Bearer ")).cloned();
                let (name, role) = known.unwrap_or_else(|| ("stranger".to_owned(), UserRole::Unspecified));
                Ok(Response::new(WhoAmIReply { name, role: role.into(), access_ms: 1, open: false, project: String::new() }))
            }
            $(async fn $method(&self, _: Request<$request>) -> Result<Response<$reply>, Status> {
                Err(Status::unimplemented("not in this test"))
            })*
        }
    };
}

not_here! {
    logout(LogoutRequest) -> LogoutReply;
    create_login_code(CreateLoginCodeRequest) -> CreateLoginCodeReply;
    list_users(ListUsersRequest) -> ListUsersReply;
    create_user(CreateUserRequest) -> UserRow;
    change_user(ChangeUserRequest) -> UserRow;
    delete_user(DeleteUserRequest) -> DeleteUserReply;
    create_key(CreateKeyRequest) -> CreateKeyReply;
    list_keys(ListKeysRequest) -> ListKeysReply;
    delete_key(DeleteKeyRequest) -> DeleteKeyReply;
    set_access(SetAccessRequest) -> SetAccessReply;
}

/// A web console started for a test, and the resources that it depends on.
pub struct Console {
    pub url: String,
    pub users: FakeUsers,
    pub dir: tempfile::TempDir,
    shutdown: Shutdown,
}

impl Drop for Console {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// Starts a web console for a test. Without `users`, its fake MDM has no user service.
pub async fn console(users: Option<FakeUsers>) -> Console {
    console_behind(None, users).await
}

/// Starts a web console for a test, configured to be behind a TLS proxy at this address.
pub async fn console_behind(tls_proxy: Option<&str>, users: Option<FakeUsers>) -> Console {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mdm = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
    let service = users.clone().map(UsersServer::new);
    let mut routes = service.map(tonic::service::Routes::new).unwrap_or_default();
    if users.as_ref().is_some_and(|users| users.is_slow) {
        // All MDM calls other than those of the user service hang.
        let router = routes.into_axum_router().fallback(async || std::future::pending::<()>().await);
        routes = tonic::service::Routes::from(router);
    }
    if users.as_ref().is_some_and(|users| users.is_empty) {
        // An empty protobuf message is a valid reply of any type: a gRPC frame of length 0.
        let head = [("content-type", "application/grpc"), ("grpc-status", "0")];
        let router = routes.into_axum_router().fallback(async move || (head, vec![0_u8; 5]));
        routes = tonic::service::Routes::from(router);
    }
    let server = tonic::transport::Server::builder().add_routes(routes);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    let dir = tempfile::tempdir().unwrap();
    let shutdown = Shutdown::new();
    // Bound but not listening: the console can bind the port, and the kernel assigns it to no other socket.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.set_reuseaddr(true).unwrap();
    reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = reserved.local_addr().unwrap().port();
    let config = ConfigFile {
        name: "mgmt1".into(),
        mdm: vec![mdm],
        data_dir: dir.path().to_owned(),
        listen: Endpoint::new("127.0.0.1", port),
        powerflex_version: None,
        tls_proxy: tls_proxy.map(ToOwned::to_owned),
        idle_timeout_s: 600,
        key_file: None,
    };
    tokio::spawn(pflex_mgmt::run(config.validate().unwrap(), TlsContext::plaintext(), shutdown.clone()));
    let console = Console { url: format!("http://127.0.0.1:{port}"), users: users.unwrap_or_default(), dir, shutdown };
    while tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_err() {
        tokio::task::yield_now().await;
    }
    console
}

/// The web console's response to a test's HTTP request.
pub struct HttpResponse {
    pub status: u16,
    pub headers: ureq::http::HeaderMap,
    pub body: String,
}

impl HttpResponse {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

impl Console {
    /// Sends one HTTP request to the console under test, without following redirects.
    pub async fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> HttpResponse {
        let mut request = ureq::http::Request::builder().method(method).uri(format!("{}{path}", self.url));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(body.to_owned()).unwrap();
        let answer = spawn_blocking(move || {
            let config = ureq::Agent::config_builder()
                .max_redirects(0)
                .http_status_as_error(false)
                .allow_non_standard_methods(true);
            ureq::Agent::from(config.build()).run(request).unwrap()
        });
        let mut answer = answer.await.unwrap();
        let body = String::from_utf8_lossy(&answer.body_mut().read_to_vec().unwrap()).into_owned();
        HttpResponse { status: answer.status().as_u16(), headers: answer.headers().clone(), body }
    }

    pub async fn form(&self, path: &str, cookie: &str, body: &str) -> HttpResponse {
        self.request("POST", path, &[("cookie", cookie), ("content-type", "application/x-www-form-urlencoded")], body)
            .await
    }

    pub async fn page(&self, path: &str, cookie: &str) -> HttpResponse {
        self.request("GET", path, &[("cookie", cookie)], "").await
    }

    /// Logs in to the console under test and returns the session cookie.
    pub async fn login(&self, (user, password, _): (&str, &str, UserRole)) -> String {
        let user = user.replace('<', "%3C").replace('>', "%3E").replace('/', "%2F");
        let answer = self.form("/login", "", &format!("user={user}&password={}", password.replace(' ', "+"))).await;
        assert_eq!(answer.status, 303, "{}", answer.body);
        answer.header("set-cookie").split(';').next().unwrap().to_owned()
    }
}

/// Extracts the CSRF token from a page's forms.
pub fn csrf(page: &str) -> String {
    page.split_once("name=\"csrf\" value=\"").unwrap().1.split('"').next().unwrap().to_owned()
}
