//! Access control: the user who runs a cluster, logged-in users and programs with an API key may use it. Other users of
//! the same host may not.

use std::{
    io::Write as _,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use crate::kit::{Cluster, stderr};

/// `nobody`: a user who is neither root nor the one who runs the cluster.
const ANOTHER_USER: u32 = 65_534;

impl Cluster {
    /// Runs a command as another user of this host. Requires root.
    fn run_as_other_user(&self, home: &std::path::Path, token: Option<&str>, words: &str, stdin: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        let members = ["--mdm", &self.at(8001).to_string()].map(ToOwned::to_owned);
        command.args(words.split_whitespace()).args(members).env_clear().env("HOME", home).uid(ANOTHER_USER);
        token.map(|token| command.env("PFLEX_TOKEN", token));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }
}

#[test]
fn other_users_of_the_host_must_log_in_and_are_limited_by_their_role() {
    if pflex_testing::skip_if(!rustix::process::geteuid().is_root(), "switching users needs root") {
        return;
    }
    let cluster = Cluster::start_with("--mdm 1 --sds 1 --sdc 1");
    let home = tempfile::tempdir().unwrap();
    std::fs::set_permissions(home.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
    let run = |token: Option<&str>, words: &str, stdin: &str| {
        let output = cluster.run_as_other_user(home.path(), token, words, stdin);
        (output.status.code().unwrap(), stderr(&output), String::from_utf8(output.stdout).unwrap())
    };

    assert!(cluster.expect(0, "whoami").contains("owner of this host"), "the cluster's owner needs no password");
    let (exit, printed, _) = run(None, "volume list", "");
    assert_eq!(exit, 5, "{printed}");
    assert!(printed.contains("pflex login"), "{printed}");
    assert_eq!(run(None, "volume delete demo --yes", "").0, 5);

    // The NBD port must refuse other users too. An NBD server speaks first, so its greeting shows that it accepted.
    let port = cluster.at(8005).port();
    let greeted_as = |user: u32| {
        let read_greeting = format!("exec 3<>/dev/tcp/127.0.0.1/{port} && head -c 8 <&3");
        let output = Command::new("bash").args(["-c", &read_greeting]).uid(user).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert_eq!(greeted_as(0), "NBDMAGIC");
    assert_eq!(greeted_as(ANOTHER_USER), "");

    // The Raft port must refuse other users too, although it has no logins and this cluster no TLS. A gRPC server
    // speaks first, which shows that it accepted.
    let raft_answers = |user: u32| {
        let read_greeting = format!("exec 3<>/dev/tcp/127.0.0.1/{} && head -c 1 <&3", cluster.at(8002).port());
        !Command::new("bash").args(["-c", &read_greeting]).uid(user).output().unwrap().stdout.is_empty()
    };
    assert!(raft_answers(0) && !raft_answers(ANOTHER_USER));

    let created = cluster.with_stdin("user create alice --role monitor --password-stdin", "correct horse\n");
    assert_eq!(created.status.code(), Some(0), "{}", stderr(&created));
    assert_eq!(run(None, "login alice --password-stdin", "wrong horse\n").0, 5);
    assert_eq!(run(None, "login mallory --password-stdin", "correct horse\n").0, 5);
    let (exit, printed, _) = run(None, "login alice --password-stdin", "correct horse\n");
    assert_eq!(exit, 0, "{printed}");
    let kept = home.path().join(".config/pflex/logins.toml");
    assert_eq!(std::fs::metadata(&kept).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(run(None, "volume list", "").0, 0);
    let (exit, printed, _) = run(None, "volume create x --size 1GiB", "");
    assert_eq!((exit, printed.contains("operator")), (5, true), "{printed}");
    assert_eq!(run(None, "user list", "").0, 5);
    cluster.expect(0, "snapshot create demo@a");
    cluster.expect(0, "schedule create daily --every 1d --keep 2");
    assert_eq!(run(None, "snapshot list -o name", "").2, "demo@a\n");
    for words in [
        "snapshot create demo@b",
        "snapshot delete demo@a --yes",
        "snapshot restore demo@a --while-mapped --yes",
        "snapshot protect demo@a --for 1h",
        "snapshot make-writable demo@a",
        "volume clone demo@a copy",
        "volume resize demo --size 4MiB --yes",
        "volume flatten demo",
        "log-level off --of sds1",
        "volume export demo@a",
        "schedule set daily --keep 1",
        "schedule assign daily demo",
        "schedule delete daily --yes",
    ] {
        let (exit, printed, _) = run(None, words, "");
        assert_eq!((exit, printed.contains("operator")), (5, true), "{words}: {printed}");
    }

    cluster.expect(0, "user set alice --role operator");
    assert_eq!(run(None, "volume list", "").0, 5, "a role change ends the user's login");
    assert_eq!(run(None, "login alice --password-stdin", "correct horse\n").0, 0);
    assert_eq!(run(None, "volume create x --size 1GiB", "").0, 0);
    // Search the event log for this event: the refused requests above may be logged after it.
    let events = cluster.json("event list -o json");
    let event = events.as_array().unwrap().iter().find(|event| event["object"] == "volume x");
    let event = event.unwrap_or_else(|| panic!("{events}"));
    assert!(event["who"].as_str().unwrap().starts_with("alice from 127.0.0.1"), "{event}");
    assert_eq!(run(None, "logout", "").0, 0);
    assert_eq!(run(None, "volume list", "").0, 5);

    let key = cluster.expect(0, "key create backup --role monitor -o name");
    assert_eq!(run(Some(key.trim()), "volume list", "").0, 0);
    assert_eq!(run(Some(key.trim()), "volume create y --size 1GiB", "").0, 5);
    assert_eq!(run(Some(key.trim()), "whoami", "").0, 0);
    cluster.expect(0, "key delete backup --yes");
    assert_eq!(run(Some(key.trim()), "volume list", "").0, 5);
    assert_eq!(run(Some(key.trim()), "whoami", "").0, 5);

    // Users and API keys survive a restart of the whole cluster.
    let key = cluster.expect(0, "key create later --role monitor -o name");
    let dir = cluster.dir().display().to_string();
    assert_eq!(cluster.run("down --dir", &[&dir]).status.code(), Some(0));
    cluster.up(0);
    assert_eq!(run(Some(key.trim()), "volume list", "").0, 0);
    assert_eq!(run(None, "volume list", "").0, 5);

    cluster.expect(0, "cluster secure --undo");
    assert_eq!(run(None, "volume list", "").0, 0, "an unsecured cluster needs no login");
    // Refused requests reach the event log in batches, a few seconds later.
    let deadline = Instant::now() + Duration::from_secs(30);
    let events = loop {
        let events = cluster.expect(0, "event list --since 1h -o json");
        if events.contains("access.refused") {
            break events;
        }
        assert!(Instant::now() < deadline, "{events}");
        std::thread::sleep(Duration::from_millis(200));
    };
    assert!(!events.contains("horse"), "{events}");
}
