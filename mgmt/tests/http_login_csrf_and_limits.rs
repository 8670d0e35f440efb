//! Tests logins, sessions, CSRF protection and limits over HTTP, against a fake MDM that only handles users.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "testing/mod.rs"]
mod kit;

use kit::{ALICE, BOB, CODE, FakeUsers, HANGING_USER, console, console_behind, csrf};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

fn users() -> FakeUsers {
    FakeUsers::with_access_ms(3_600_000)
}

#[tokio::test]
async fn an_unauthenticated_user_is_redirected_to_the_login_and_back() {
    let console = console(Some(users())).await;
    let page = console.page("/volumes?q=a%20b", "").await;
    assert_eq!((page.status, page.header("location")), (303, "/login?next=%2Fvolumes%3Fq%3Da%2520b"));
    assert_eq!(console.page("/api/v1/volumes", "").await.status, 401);
    assert_eq!(console.page("/live", "").await.status, 401);
    let wrong = console.form("/login", "", "user=%3Cscript%3E&password=x").await;
    assert_eq!(wrong.status, 401);
    assert!(wrong.body.contains("&lt;i&gt;wrong") && !wrong.body.contains("<script>"), "{}", wrong.body);
    let right = console.form("/login", "", "user=alice&password=right&next=%2Fvolumes").await;
    assert_eq!((right.status, right.header("location")), (303, "/volumes"));
    let cookie = right.header("set-cookie");
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
    // Both login redirect targets point to another host: browsers strip tabs from URLs, so the second equals the first.
    for elsewhere in ["%2F%2Fevil.example", "%2F%09%2Fevil.example"] {
        let form = format!("user=alice&password=right&next={elsewhere}");
        assert_eq!(console.form("/login", "", &form).await.header("location"), "/", "{elsewhere}");
    }
}

#[tokio::test]
async fn a_non_ascii_cookie_of_another_application_does_not_end_the_login() {
    let console = console(Some(users())).await;
    let alice = console.login(ALICE).await;
    let mut stream = BufReader::new(TcpStream::connect(console.url.trim_start_matches("http://")).await.unwrap());
    let request = format!("GET / HTTP/1.1\r\nhost: localhost\r\ncookie: city=Zürich; {alice}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    assert_eq!(stream.lines().next_line().await.unwrap().unwrap(), "HTTP/1.1 200 OK");
}

#[tokio::test]
async fn a_link_logs_in_once_and_not_from_another_site() {
    let console = console(Some(users())).await;
    let link = format!("/login?code={CODE}");
    let from_elsewhere = console.request("GET", &link, &[("sec-fetch-site", "cross-site")], "").await;
    assert_eq!(
        (from_elsewhere.status, from_elsewhere.header("set-cookie")),
        (200, ""),
        "a cross-site link only shows the login form"
    );
    assert_eq!(console.page(&link, "").await.status, 303);
    let again = console.page(&link, "").await;
    assert!(again.status == 401 && again.body.contains("this link was already used"), "{}", again.body);
}

#[tokio::test]
async fn an_mdm_that_lacks_a_call_is_explained() {
    let console = console(None).await;
    let answer = console.form("/login", "", "user=alice&password=right").await;
    assert_eq!(answer.status, 503);
    assert!(answer.body.contains("upgrade the MDMs"), "{}", answer.body);
}

#[tokio::test]
async fn a_change_requires_a_csrf_token_and_a_role() {
    let console = console(Some(users())).await;
    let alice = console.login(ALICE).await;
    let page = console.page("/", &alice).await;
    assert_eq!(page.status, 200);
    let set = |csrf: &str| format!("url=https%3A%2F%2Fexample.com%2F&csrf={csrf}");
    for forged in ["", "0", &"0".repeat(64)] {
        assert_eq!(console.form("/do/alerts/webhook", &alice, &set(forged)).await.status, 403);
    }
    assert_eq!(console.form("/do/alerts/webhook", &alice, &set(&csrf(&page.body))).await.status, 303);
    let json = [("cookie", alice.as_str()), ("content-type", "application/json")];
    assert_eq!(console.request("POST", "/api/v1/alerts/webhook", &json, "{\"url\":\"\"}").await.status, 403);

    let bob = console.login(BOB).await;
    let page = console.page("/alerts", &bob).await;
    assert!(page.body.contains("&lt;b&gt;bob") && !page.body.contains("<b>bob"), "the user name is escaped");
    assert!(!page.body.contains("/do/"), "a read-only user sees no action form");
    let refused = console.form("/do/alerts/webhook", &bob, &set(&csrf(&page.body))).await;
    assert_eq!(refused.status, 403);
    assert!(refused.body.contains("your role does not allow this"), "{}", refused.body);
}

#[tokio::test]
async fn a_form_shows_what_is_set_but_no_password() {
    let console = console(Some(users())).await;
    let alice = console.login(ALICE).await;
    let csrf = csrf(&console.page("/", &alice).await.body);
    let people = "encryption=tls&from=p%40example.org&to=a%40example.org&user=me&password=Geheim";
    let set = format!("server=mail.example.org%3A465&{people}&csrf={csrf}");
    assert_eq!(console.form("/do/alerts/email", &alice, &set).await.status, 303);
    let half = console.form("/do/alerts/email", &alice, &format!("server=&{people}&csrf={csrf}")).await;
    assert!(half.status == 400 && half.body.contains("Give the mail server"), "{}", half.body);
    let page = console.page("/alerts", &alice).await.body;
    for set in ["value=\"mail.example.org:465\"", "<option value=\"tls\" selected>", "value=\"a@example.org\""] {
        assert!(page.contains(set), "{set}: {page}");
    }
    assert!(!page.contains("Geheim"), "{page}");
}

#[tokio::test]
async fn tokens_are_renewed_behind_the_cookie_and_a_logout_ends_it() {
    // Each access token expires before the next request.
    let console = console(Some(FakeUsers::with_access_ms(1))).await;
    let alice = console.login(ALICE).await;
    let mut page = console.page("/", &alice).await;
    for _ in 0..3 {
        page = console.page("/", &alice).await;
        assert_eq!(page.status, 200);
    }
    assert_eq!(console.form("/logout", &alice, "").await.status, 403);
    assert_eq!(console.form("/logout", &alice, &format!("csrf={}", csrf(&page.body))).await.status, 303);
    assert_eq!(console.page("/", &alice).await.status, 303);
}

#[tokio::test]
async fn every_response_has_a_same_origin_content_policy() {
    let console = console(Some(users())).await;
    let alice = console.login(ALICE).await;
    for path in [
        "/",
        "/login",
        "/nowhere",
        "/alerts",
        "/why",
        "/assets/style.css",
        "/assets/live.js",
        "/assets/nothing",
        "/volumes",
    ] {
        let page = console.page(path, &alice).await;
        assert!(page.header("content-security-policy").starts_with("default-src 'none'; script-src 'self'"), "{path}");
        assert_eq!(page.header("x-content-type-options"), "nosniff", "{path}");
        assert!(!page.body.contains(" style=") && !page.body.contains(" onclick"), "{path}");
        assert!(page.body.len() < 300 << 10, "{path}");
    }
    let long = "x".repeat(100_000);
    assert_eq!(console.form("/login", "", &format!("user={long}")).await.status, 413);
}

#[tokio::test]
async fn the_openapi_document_and_the_routes_are_the_same() {
    let console = console(Some(users())).await;
    let alice = console.login(ALICE).await;
    let document: serde_json::Value =
        serde_json::from_str(&console.page("/api/v1/openapi.json", "").await.body).unwrap();
    let paths = document["paths"].as_object().unwrap();
    assert!(paths.len() > 30, "{}", paths.len());
    for (path, methods) in paths {
        let methods = methods.as_object().unwrap();
        assert!(!methods.is_empty(), "{path} has no method");
        for method in methods.keys() {
            let json = [("cookie", alice.as_str()), ("content-type", "application/json")];
            let answer =
                console.request(&method.to_uppercase(), path, &json, if method == "post" { "{}" } else { "" }).await;
            // The handler rejects a POST without a CSRF token; the router would reject a wrong method or path.
            let expected: &[u16] = if method == "post" { &[403] } else { &[200, 400, 501, 502, 503, 409] };
            // Only a handler names the missing object.
            let is_missing = method == "get" && answer.status == 404 && answer.body.contains("“{name}” does not exist");
            assert!(
                expected.contains(&answer.status) || is_missing,
                "{method} {path}: {} {}",
                answer.status,
                answer.body
            );
        }
    }
    let json = [("cookie", alice.as_str()), ("content-type", "application/json")];
    assert_eq!(console.request("POST", "/api/v1/volumes/nonsense", &json, "{}").await.status, 404);
}

#[tokio::test]
async fn a_disabled_user_is_logged_out_within_seconds_and_cannot_acknowledge() {
    let console = console(Some(users().empty_cluster())).await;
    while console.page("/health", "").await.status != 200 {
        tokio::task::yield_now().await;
    }
    let alice = console.login(ALICE).await;
    let page = console.page("/", &alice).await;
    assert_eq!(page.status, 200);
    console.users.disable(ALICE.0);
    // The role is rechecked for an action, although the session was confirmed a moment ago.
    let answer = console.form("/do/alerts/acknowledge", &alice, &format!("alert=1&csrf={}", csrf(&page.body))).await;
    assert_eq!(answer.status, 403, "{}", answer.body);
    let began = std::time::Instant::now();
    while console.page("/", &alice).await.status == 200 {
        assert!(began.elapsed().as_secs() < 20, "the session is still valid");
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!(console.page("/", &alice).await.header("location"), "/login?next=%2F");
}

#[tokio::test]
async fn behind_a_tls_proxy_cookies_are_secure_and_each_browser_has_its_own_address() {
    let from = [("x-forwarded-for", "6.6.6.6, 192.0.2.7"), ("content-type", "application/x-www-form-urlencoded")];
    let login = "user=alice&password=right";
    let behind = console_behind(Some("127.0.0.1"), Some(users())).await;
    let answer = behind.request("POST", "/login", &from, login).await;
    assert!(answer.header("set-cookie").ends_with("; Secure"), "{}", answer.header("set-cookie"));
    assert_eq!(behind.users.last_login_from(), "192.0.2.7");

    // The console ignores `X-Forwarded-For` from any address but that of its configured TLS proxy.
    let elsewhere = console_behind(Some("127.0.0.9"), Some(users())).await;
    let answer = elsewhere.request("POST", "/login", &from, login).await;
    assert!(answer.status == 303 && !answer.header("set-cookie").contains("Secure"), "{}", answer.header("set-cookie"));
    assert_eq!(elsewhere.users.last_login_from(), "127.0.0.1");
}

#[tokio::test]
async fn the_console_serves_the_common_telemetry_endpoints() {
    let console = console(Some(users())).await;
    let health = console.page("/health", "").await;
    assert_eq!(health.status, 200, "{}", health.body);
    let health: serde_json::Value = serde_json::from_str(&health.body).unwrap();
    assert_eq!((&health["status"], &health["process"]["service.instance.id"]), (&"well".into(), &"mgmt1".into()));
    let metrics = console.request("GET", "/metrics", &[("accept", "application/openmetrics-text")], "").await;
    assert!(metrics.header("content-type").starts_with("application/openmetrics-text; version=1.0.0"));
    assert!(metrics.body.contains("service_instance_id=\"mgmt1\"") && metrics.body.ends_with("# EOF\n"));
}

#[tokio::test]
async fn an_api_client_authenticates_with_a_cluster_token() {
    let console = console(Some(users())).await;
    console.login(ALICE).await;
    assert_eq!(console.request("GET", "/api/v1/alerts", &[("authorization", "Bearer guessed")], "").await.status, 401);
    let token = console.users.token_of(ALICE.0);
    let headers = [("authorization", token.as_str()), ("content-type", "application/json")];
    assert_eq!(console.request("GET", "/api/v1/alerts", &headers, "").await.body, "[]");
    let done = console.request("POST", "/api/v1/alerts/webhook", &headers, "{\"url\":\"\"}").await;
    assert_eq!(done.status, 200, "{}", done.body);
    // Known users can still read alerts while the cluster is unresponsive.
    console.users.stop_responding();
    assert_eq!(console.request("GET", "/api/v1/alerts", &headers, "").await.status, 200);
    let unknown = format!("Bearer {}", pflex_proto::auth::bearer::Bearer::new(9, [9; 32]));
    assert_eq!(console.request("GET", "/api/v1/alerts", &[("authorization", &unknown)], "").await.status, 503);
}

/// Sends a request without waiting for the response. `rest` holds the remaining headers and the body.
async fn start_request(url: &str, what: &str, rest: &str) -> TcpStream {
    let address = url.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("{what} HTTP/1.1\r\nhost: {address}\r\n{rest}").as_bytes()).await.unwrap();
    stream
}

/// The load that the console must support: 200 users with a page open all day.
const VIEWERS: usize = 200;

#[tokio::test]
async fn a_slow_mdm_is_reported_and_does_not_block_other_pages() {
    let console = console(Some(users().slow())).await;
    let alice = console.login(ALICE).await;
    // Concurrent requests: the volume list waits for the hanging MDM, and must not block the overview page.
    let (list, overview) = tokio::join!(console.page("/volumes", &alice), console.page("/", &alice));
    assert_eq!(overview.status, 200);
    assert_eq!(list.status, 503, "{}", list.body);
    assert!(
        list.body.contains("the request timed out") || list.body.contains("no MDM leader is reachable"),
        "{}",
        list.body
    );
}

#[tokio::test]
async fn pending_logins_are_bounded_and_the_excess_is_rejected() {
    let console = console(Some(users())).await;
    let form = format!("user={HANGING_USER}&password=x");
    let head = "content-type: application/x-www-form-urlencoded\r\n";
    let mut waiting = Vec::new();
    for _ in 0..64 {
        waiting.push(
            start_request(&console.url, "POST /login", &format!("{head}content-length: {}\r\n\r\n{form}", form.len()))
                .await,
        );
    }
    while console.users.waiting() < 64 {
        tokio::task::yield_now().await;
    }
    let refused = console.form("/login", "", "user=alice&password=right").await;
    assert_eq!(refused.status, 503);
    assert!(refused.body.contains("too many logins are in progress"), "{}", refused.body);
}

#[tokio::test]
async fn two_hundred_viewers_receive_live_updates() {
    let console = console(Some(users())).await;
    let alice = console.login(ALICE).await;
    let mut followers = Vec::new();
    for _ in 0..VIEWERS {
        let stream = start_request(&console.url, "GET /live", &format!("cookie: {alice}\r\n\r\n")).await;
        followers.push(BufReader::new(stream).lines());
    }
    // Every live-update stream receives an event, and its response disables proxy buffering.
    for follower in &mut followers {
        let mut head = String::new();
        loop {
            let line = follower.next_line().await.unwrap().expect("the stream stays open");
            if line == "event: new" {
                break;
            }
            head += &(line + "\n");
        }
        assert!(head.contains("x-accel-buffering: no\n"), "{head}");
    }
    assert_eq!(console.page("/", &alice).await.status, 200);
}
