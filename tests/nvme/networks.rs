//! Hosts that may connect only from some networks, and gateways that are too old to check that.

use pflex_admin::mdm_read;
use pflex_jepsen::nvme::{self, Command, Controller, Host, Queue};
use pflex_proto::pb::GatewayPoll;
use serde_json::{Value, json};

use crate::{
    kit::{
        Cluster,
        io::{block, eventually, has_finding, wait_for_json},
    },
    nvme::fabric::{Fabric, create_host, retrying, status},
};

const INVALID_HOST: u16 = 0x184;

#[test]
fn a_host_connects_only_from_its_networks() {
    let fabric = Fabric::start();
    every_queue_is_checked(&fabric);
    an_old_gateway_does_not_get_the_host(&fabric.cluster);
}

fn every_queue_is_checked(fabric: &Fabric) {
    let cluster = &fabric.cluster;
    let gateway = fabric.address(1);
    let subsystem = &fabric.subsystem_nqn;
    let from = |last: u8| Host { source: Some([127, 0, 45, last].into()), ..fabric.host.clone() };
    let inside = from(1);
    let also_inside = from(2);
    let outside = from(4);
    cluster.expect(2, "host set web --network 127.0.45.1/30");
    let limited = cluster.json("host set web --network 2001:DB8::/32,127.0.45.0/30 -o json");
    assert_eq!(limited["networks"], json!(["127.0.45.0/30", "2001:db8::/32"]));
    eventually("discovery is refused", || nvme::discover(gateway, &outside).err());
    assert_eq!(status(nvme::discover(gateway, &outside)), INVALID_HOST);
    assert_eq!(nvme::discover(gateway, &inside).unwrap().len(), 2);

    let mut path = Controller::connect(gateway, &inside, subsystem).unwrap();
    assert_eq!(status(Controller::connect(gateway, &outside, subsystem)), INVALID_HOST);
    assert_eq!(status(Queue::connect(gateway, &outside, subsystem, (path.id, 2))), INVALID_HOST);
    retrying(|| path.io.write(1, 0, &block(1)));
    let names_it = |host: &Value| host["problem"].as_str().is_some_and(|it| it.contains("127.0.45.4 is outside"));
    wait_for_json(cluster, "host show web", names_it);

    // Of this controller only one IO queue is left outside.
    let _other = Queue::connect(gateway, &also_inside, subsystem, (path.id, 2)).unwrap();
    let (mut discovery, _) = Queue::connect_admin(gateway, &also_inside, nvme::DISCOVERY_NQN).unwrap();
    let staying = Controller::connect(gateway, &inside, subsystem).unwrap();
    cluster.expect(0, "host set web --network 127.0.45.1");
    eventually("the path ends", || path.admin(Command::identify(1, 0)).err());
    eventually("discovery ends", || discovery.run(Command::identify(1, 0), &[]).err());
    staying.admin(Command::identify(1, 0)).unwrap();

    cluster.expect(0, "host set web --any-network");
    let mut path = eventually("it is admitted", || Controller::connect(gateway, &outside, subsystem).ok());
    assert!(retrying(|| path.io.read(1, 0, 4096)) == block(1));
}

fn an_old_gateway_does_not_get_the_host(cluster: &Cluster) {
    create_host(cluster, "limited", "--no-auth --network 127.0.45.0/30");
    create_host(cluster, "shared", "--identifiers powerflex");
    let again = "host create limited --nqn nqn.2014-08.com.example:limited --no-auth --if-not-exists --network";
    cluster.expect(0, &format!("{again} 127.0.45.0/30"));
    cluster.expect(4, &format!("{again} 127.0.45.1"));
    let table = cluster.expect(0, "host list");
    let row = |name: &str| table.lines().find(|line| line.starts_with(name)).unwrap();
    assert!(row("limited").contains("127.0.45.0/30") && row("web").contains(" any "), "{table}");

    cluster.kill("sdc1");
    cluster.wait_until_dead("sdc1");
    let sdc_id = cluster.json("sdc show sdc1 -o json")["id"].as_u64().unwrap().try_into().unwrap();
    assert_eq!(assigned_hosts(cluster, sdc_id, true), ["web", "limited", "shared"]);
    assert!(!has_finding(&cluster.json("status -o json"), "gateway-outdated"));
    assert_eq!(assigned_hosts(cluster, sdc_id, false), ["web"]);
    wait_for_json(cluster, "status", |status| has_finding(status, "gateway-outdated"));
    assert!(cluster.expect(0, "host connect-command limited").contains("--traddr=127.0.44.2 "));
    cluster.expect(4, "host set web --network 127.0.45.1");
    cluster.expect(0, "gateway disable sdc2 --yes");
    cluster.expect(4, "host connect-command limited");
}

/// Polls in the place of a gateway, and returns the ends of the NQNs that it gets.
#[tokio::main(flavor = "current_thread")]
async fn assigned_hosts(cluster: &Cluster, sdc_id: u32, knows_host_options: bool) -> Vec<String> {
    let admin = cluster.admin();
    let poll = GatewayPoll { sdc_id, knows_host_options, ..GatewayPoll::default() };
    let hosts = mdm_read!(admin, Gateways.poll(poll)).unwrap().hosts;
    hosts.iter().map(|host| host.nqn.rsplit(':').next().unwrap().to_owned()).collect()
}
