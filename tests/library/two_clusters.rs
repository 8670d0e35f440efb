//! Clients of two clusters in one process, each with its own certificates.

use std::{fs, path::PathBuf};

use pflex::{Client, Request};
use pflex_common::{
    net::{Endpoint, TlsContext, fetch_page, tls_context::DataPlaneMode},
    tls_pem_files::{CA_CERTIFICATE, SERVER_CERTIFICATE, SERVER_KEY},
};
use pflex_proto::ids::ByteOffset;
use pflex_sdc::block::Durability;

use crate::kit::{
    Cluster,
    io::{TIMEOUT, block, disk, expect_block},
};

/// Starts a client whose certificate is its own CA. Returns it with its TLS directory.
fn start_client(cluster: &Cluster) -> (Client, PathBuf) {
    cluster.expect(0, "sdc add app");
    cluster.expect(0, "volume map demo app");
    let config = crate::library::write_config(cluster);
    let dir = cluster.dir().join("app-tls");
    let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join(CA_CERTIFICATE), pair.cert.pem()).unwrap();
    fs::write(dir.join(SERVER_CERTIFICATE), pair.cert.pem()).unwrap();
    fs::write(dir.join(SERVER_KEY), pair.signing_key.serialize_pem()).unwrap();
    fs::write(&config, format!("tls_certificates = {dir:?}\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    (Client::start(&config).unwrap().wait(Some(TIMEOUT)).unwrap(), dir)
}

fn management_port(cluster: &Cluster) -> Endpoint {
    let listed = cluster.json("sdc list -o json");
    let app = listed.as_array().unwrap().iter().find(|row| row["name"] == "app").unwrap();
    app["management_address"].as_str().unwrap().parse().unwrap()
}

#[test]
fn two_clients_in_one_process_use_their_own_cluster_and_certificate() {
    let clusters = [Cluster::start(), Cluster::start()];
    let clients = clusters.each_ref().map(start_client);
    for (stamp, (client, _)) in (1..).zip(&clients) {
        let write = Request::Write(ByteOffset(0), block(stamp).into(), Durability::Stable);
        client.open::<()>("demo").unwrap().execute(write).unwrap();
    }
    for (stamp, cluster) in (1..).zip(&clusters) {
        expect_block(&mut disk(cluster), 0, stamp);
    }

    let ports = clusters.each_ref().map(management_port);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for (own, (_, dir)) in clients.iter().enumerate() {
        // This TLS context does not exempt loopback, so local connections use TLS too.
        let tls = TlsContext::new(DataPlaneMode::Auto, false);
        tls.trust_ca(dir).unwrap();
        runtime.block_on(fetch_page(&ports[own], "/health", &tls)).unwrap();
        let rejected = runtime.block_on(fetch_page(&ports[1 - own], "/health", &tls)).unwrap_err();
        assert!(rejected.to_string().contains("invalid peer certificate"), "{rejected}");
    }
}
