//! Pairing by a token, and its end.

use crate::{
    kit::{
        Cluster,
        io::{MIB, wait_for_json},
    },
    replication::sites::*,
};

#[test]
fn a_token_pairs_once_and_a_removed_peer_loses_access() {
    let a = Cluster::start();
    let b = Cluster::start();
    let add = |token: &str| format!("peer add b --token-file {}", secret_file(&a, "token", token));
    let taken = std::net::TcpListener::bind(b.at(8006)).unwrap();
    let token = b.expect(0, "peer invite a -o name");
    expect_refusal(&a, &add(&token[..token.len() / 2]), "token");
    wait_for_json(&b, "peer show a", |peer| has_problem(peer, "is taken"));
    drop(taken);
    a.expect(0, &format!("{} --wait", add(&token)));
    wait_for_json(&b, "peer show a", |peer| peer["state"] == "connected");

    a.expect(0, "peer remove b --yes");
    wait_for_json(&b, "peer show a", |peer| peer["state"] == "unreachable");
    a.expect(0, &add(&token));
    wait_for_json(&a, "peer show b", |peer| has_problem(peer, "the token has already been used"));
    pair(&a, &b, "");

    // Both clusters have a volume `demo`, and the standby's must not be overwritten.
    write(&a, "demo", 0, MIB, 1);
    a.expect(0, "replication create shop demo --rpo 15s");
    wait_for(&a, |row| has_problem(row, "demo"));
    b.expect(0, "volume rename demo own");
    wait_for(&a, |row| row["state"] == "replicating" && row["problem"].is_null());

    // Pairing again keeps the replication.
    pair(&a, &b, "");
    sync(&a);
    expect_refusal(&b, "peer remove a --yes", "replication");
    b.expect(0, "replication delete shop --yes");
    wait_for(&a, |row| has_problem(row, "deleted on the peer"));
    b.expect(0, "peer remove a --yes");
    wait_for_json(&a, "peer show b", |peer| peer["state"] == "unreachable");
}
