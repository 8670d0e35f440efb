//! Tests of the MDM client: choice of MDM, retries and outcome reporting.

use super::*;

fn client(ports: &[u16]) -> MdmClient {
    MdmClient::new(
        "test",
        ports.iter().map(|port| Endpoint::new("127.0.0.1", *port)).collect(),
        &TlsContext::plaintext(),
    )
}

async fn closed_port() -> u16 {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap().port()
}

#[tokio::test]
async fn with_nobody_listening_a_write_was_certainly_not_executed() {
    let client = client(&[closed_port().await, closed_port().await]);
    let timeouts = CallTimeouts::within(Duration::from_millis(200));
    let error =
        client.write(timeouts, |_, _| async { Ok(Response::new(())) }).await.expect_err("no session can be opened");
    assert!(matches!(error, MdmError::NoLeader { .. }), "{error:?}");
}

#[tokio::test]
async fn a_hint_is_followed_and_a_final_answer_is_returned() {
    let client = client(&[1, 2]);
    let hint = grpc_error_status::LeaderHint { id: None, address: Some("127.0.0.1:9".into()), term: 1 };
    let requests = std::sync::atomic::AtomicUsize::new(0);
    let error = client
        .read(CallTimeouts::within(Duration::from_secs(5)), |_| {
            let first = requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0;
            let error = if first {
                grpc_error_status::not_leader(&hint)
            } else {
                grpc_error_status::status(Reason::NotFound, "no x")
            };
            async move { Err::<Response<()>, _>(error) }
        })
        .await
        .unwrap_err();
    assert_eq!(error.reason(), Some(Reason::NotFound));
    assert_eq!(client.leader_guess().0, Endpoint::new("127.0.0.1", 9));
}

#[tokio::test(start_paused = true)]
async fn a_session_with_an_unanswered_request_is_not_used_again() {
    let client = client(&[1]);
    let timeouts = CallTimeouts { deadline: Duration::from_millis(50), attempt: Duration::from_millis(20) };
    *client.shared.session.lock().await = Some(Session::new(ClientId(7)));
    let error = client.write::<(), _, _>(timeouts, |_, _| std::future::pending()).await.unwrap_err();
    assert!(matches!(error, MdmError::Unknown { .. }), "{error:?}");
    let error = client.write(timeouts, |_, _| async { Ok(Response::new(())) }).await;
    assert!(matches!(error, Err(MdmError::NoLeader { .. })), "a new session is requested: {error:?}");
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_leader_is_asked_again_after_its_pause_and_not_others() {
    let client = client(&[1, 2]);
    let leader = Endpoint::new("127.0.0.1", 2);
    client.state().leader = Some(leader.clone());
    let requests = Mutex::new(Vec::new());
    let timeouts = CallTimeouts::within(Duration::from_millis(400));
    let error = client
        .read(timeouts, |_| {
            requests.lock().unwrap().push((client.leader_guess().0, Instant::now()));
            async { Err::<Response<()>, _>(grpc_error_status::overloaded("full", 50)) }
        })
        .await
        .unwrap_err();
    assert_eq!(error.reason(), Some(Reason::Overloaded), "the leader's last error is returned: {error:?}");
    let requests = requests.into_inner().unwrap();
    assert!(requests.iter().all(|(endpoint, _)| *endpoint == leader), "{requests:?}");
    assert!((3..=8).contains(&requests.len()), "{} times", requests.len());
    for pair in requests.windows(2) {
        assert!(pair[1].1 - pair[0].1 >= Duration::from_millis(50), "retried before the requested delay");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_does_not_finish_a_read_is_not_reported_as_missing() {
    let client = client(&[1]);
    let timeouts = CallTimeouts::within(Duration::from_secs(8));
    let busy = |_| async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Err::<Response<()>, _>(grpc_error_status::overloaded("busy", 1))
    };
    let error = client.read(timeouts, busy).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::Overloaded), "the deadline falls into the eighth attempt: {error:?}");
    let error = client.read::<(), _, _>(timeouts, |_| std::future::pending()).await.unwrap_err();
    assert!(error.to_string().contains("slow or unreachable"), "{error}");
}

#[tokio::test]
async fn a_cancelled_write_abandons_its_session() {
    let client = client(&[1]);
    let timeouts = CallTimeouts::within(Duration::from_secs(5));
    *client.shared.session.lock().await = Some(Session::new(ClientId(7)));
    let write = client.write::<(), _, _>(timeouts, |_, _| std::future::pending());
    assert!(tokio::time::timeout(Duration::from_millis(20), write).await.is_err());
    assert_eq!(client.state().abandoned, Some(ClientId(7)));
}

#[tokio::test(start_paused = true)]
async fn an_attempt_without_answer_makes_the_outcome_unknown() {
    let client = client(&[1]);
    let timeouts = CallTimeouts { deadline: Duration::from_millis(50), attempt: Duration::from_millis(20) };
    let error = client.retry_loop(timeouts, CallKind::Write, &|_| Box::pin(std::future::pending())).await.unwrap_err();
    assert!(matches!(error, MdmError::Unknown { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_always_outlasts_the_first_attempt_finishes() {
    let timeouts = CallTimeouts::within(Duration::from_secs(15));
    let slow = move || async move {
        tokio::time::sleep(timeouts.attempt * 3).await;
        Ok(())
    };
    for kind in [CallKind::Read, CallKind::Write] {
        client(&[1]).retry_loop(timeouts, kind, &|_| Box::pin(slow())).await.unwrap();
    }
}

#[tokio::test]
async fn learned_members_are_persisted_and_replaced_only_by_a_newer_list() {
    let dir = tempfile::tempdir().unwrap();
    let members_file = dir.path().join("mdms");
    let endpoint = |port| Endpoint::new("127.0.0.1", port);
    let client = || {
        MdmClient::with_members_file(
            "test",
            vec![endpoint(1), endpoint(2)],
            members_file.clone(),
            &TlsContext::plaintext(),
        )
    };
    let first = client();
    assert_eq!(first.members(), [endpoint(1), endpoint(2)]);
    first.learn_members(5, vec![]).await;
    assert_eq!(first.members().len(), 2, "an empty member list is ignored");
    first.learn_members(5, vec![endpoint(2), endpoint(3)]).await;
    assert_eq!(first.members(), [endpoint(2), endpoint(3)]);
    first.learn_members(4, vec![endpoint(1), endpoint(2)]).await;
    assert_eq!(first.members(), [endpoint(2), endpoint(3)], "a lagging member's list is ignored");
    // After a restart, the MDMs learned from the cluster come first, followed by the configured ones.
    assert_eq!(client().members(), [endpoint(2), endpoint(3), endpoint(1)]);
    std::fs::write(&members_file, b"\xff nonsense").unwrap();
    assert_eq!(client().members(), [endpoint(1), endpoint(2)]);
}

#[tokio::test(start_paused = true)]
async fn configured_members_are_tried_when_all_learned_ones_fail() {
    let client = client(&[closed_port().await]);
    client.learn_members(1, vec![Endpoint::new("127.0.0.1", closed_port().await)]).await;
    let requests = Mutex::new(std::collections::BTreeSet::new());
    let error = client
        .read(CallTimeouts::within(Duration::from_millis(300)), |_| {
            requests.lock().unwrap().insert(client.members());
            async { Err::<Response<()>, _>(Status::unavailable("gone")) }
        })
        .await
        .unwrap_err();
    assert!(matches!(error, MdmError::NoLeader { .. }));
    assert_eq!(client.members().len(), 2, "{:?}", requests.lock().unwrap());
}
