//! What both plugins do on their socket.

use clap::Parser;
use pflex_csi::{
    controller, node,
    pb::{GetPluginCapabilitiesRequest, GetPluginInfoRequest, ProbeRequest, identity_client::IdentityClient},
};

use crate::{csi::plugin::Plugin, kit::Cluster};

#[derive(Parser)]
struct CommandLine<T: clap::Args> {
    #[command(flatten)]
    options: T,
}

fn options<T: clap::Args>(words: &str) -> T {
    CommandLine::parse_from(format!("pflex-csi --socket unused {words}").split_whitespace()).options
}

/// The sidecars and the kubelet start with these calls, possibly before the cluster is up, and exit if they fail.
#[tokio::test]
async fn both_plugins_describe_the_same_driver_while_the_cluster_is_down() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let dir = cluster.dir();
    cluster.expect(0, &format!("down --dir {}", dir.display()));
    let controller = Plugin::start(dir.join("controller.sock"), |server, shutdown| {
        controller::run(controller::Options { server, ..options(&format!("--mdm {}", cluster.at(8001))) }, shutdown)
    });
    let node = Plugin::start(dir.join("node.sock"), |server, shutdown| {
        let words = format!("--client-name sdc1 --client-dir {0}/sdc1/data --state-dir {0}/csi", dir.display());
        node::run(node::Options { server, attach_root: Some(cluster.attach_root()), ..options(&words) }, shutdown)
    });

    let mut capabilities = Vec::new();
    for plugin in [&controller, &node] {
        let mut identity = IdentityClient::new(plugin.channel());
        let info = identity.get_plugin_info(GetPluginInfoRequest {}).await.unwrap().into_inner();
        assert_eq!((info.name.as_str(), info.vendor_version.as_str()), ("csi.pflex.io", env!("CARGO_PKG_VERSION")));
        assert_eq!(identity.probe(ProbeRequest {}).await.unwrap().into_inner().ready, Some(true));
        let reply = identity.get_plugin_capabilities(GetPluginCapabilitiesRequest {}).await.unwrap();
        capabilities.push(reply.into_inner().capabilities);
    }
    assert!(!capabilities[0].is_empty() && capabilities[0] == capabilities[1], "{capabilities:?}");
}
