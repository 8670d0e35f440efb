//! `pflex up` with Grafana, with an OTLP endpoint, and without the console.

use std::fs;

use crate::kit::{
    Cluster,
    container_engine::{Engine, Receiver},
    io::eventually,
    stderr,
};

const SMALL: &str = "--mdm 1 --sds 1 --sdc 1";

fn up(cluster: &Cluster, flags: &str) -> String {
    format!("up {flags} -o json --dir {}", cluster.dir().display())
}

fn down(cluster: &Cluster, flags: &str) {
    cluster.expect(0, &format!("down {flags} --dir {}", cluster.dir().display()));
}

#[test]
fn grafana_joins_a_running_cluster_and_follows_up_and_down() {
    let cluster = Cluster::start_with(SMALL);
    let grafana = cluster.at(3000);
    let store = cluster.at(8428);
    let receiver = Receiver::listen(&[grafana.port(), store.port()]);
    let engine = Engine::install(cluster.home(), "podman");
    let first = cluster.pid("sds1");
    let id = cluster.json("cluster status")["cluster_id"].as_str().unwrap()[..8].to_owned();
    let files = cluster.dir().join(format!("grafana-{id}"));

    // Neither a missing engine nor a failed download touches the cluster.
    for (verb, status, words) in [("ps", 4, "docker is not installed; `podman ps` failed"), ("pull", 1, "planted")] {
        engine.fail(verb);
        let output = cluster.run(&up(&cluster, "--grafana"), &[]);
        assert!(output.status.code() == Some(status) && stderr(&output).contains(words), "{}", stderr(&output));
        assert!(cluster.json(&up(&cluster, ""))["grafana"].is_null());
        assert_eq!((cluster.pid("sds1"), files.exists()), (first, false));
    }

    engine.fail("");
    assert_eq!(cluster.json(&up(&cluster, "--grafana"))["grafana"], format!("http://{grafana}/"));
    let commands = engine.containers().join(" ");
    let values = |flag: &str| commands.split(' ').filter_map(|word| word.strip_prefix(flag)).collect::<Vec<_>>();
    assert_eq!(values("--publish="), [format!("{store}:8428"), format!("{grafana}:3000")]);
    let sources: Vec<_> = values("--volume=/").iter().map(|mount| mount.split(':').next().unwrap()).collect();
    assert!(sources.len() == 4 && sources.iter().all(|path| fs::exists(format!("/{path}")).unwrap()), "{commands}");
    let read = |name: &str| fs::read_to_string(files.join(name)).unwrap();
    assert!(read("datasource.yaml").contains("url: http://127.0.0.1:8428\n"));
    assert_eq!(read("quorum.json"), include_str!("../../deploy/container/dashboards/quorum.json"));
    let exporting = cluster.pid("sds1");
    cluster.json(&up(&cluster, "--grafana"));
    assert_eq!(cluster.pid("sds1"), exporting, "only a change restarts the daemons");
    let services = ["pflex-mdm", "pflex-sds", "pflex-sdc"];
    eventually("the metrics", || services.iter().all(|service| receiver.has(service)).then_some(()));

    // The cluster remembers Grafana, but does not depend on it.
    down(&cluster, "");
    assert_eq!((engine.containers().len(), engine.has_volume()), (0, true));
    engine.fail("run");
    assert!(cluster.json(&up(&cluster, ""))["grafana"].is_null());
    engine.fail("");
    assert!(cluster.json(&up(&cluster, ""))["grafana"].is_string());
    assert_eq!(engine.containers().len(), 2);

    for remove in [up(&cluster, "--no-grafana"), format!("down --wipe --yes --dir {}", cluster.dir().display())] {
        cluster.json(&up(&cluster, "--grafana"));
        cluster.expect(0, &remove);
        assert_eq!((engine.containers().len(), engine.has_volume()), (0, false), "{remove}");
    }
    assert!(!cluster.dir().exists());
}

#[test]
fn a_failing_export_is_a_notice_until_it_recovers() {
    let cluster = Cluster::start_with(SMALL);
    down(&cluster, "");
    let url = format!("http://{}", cluster.at(8428));
    let variables = [
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "500"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "500"),
    ];
    let output = cluster.run_with(&up(&cluster, &format!("--mgmt --otlp {url}")), &[], &variables);
    let cause = format!("{url}: nothing listens there");
    assert!(output.status.success() && stderr(&output).contains(&cause), "{}", stderr(&output));

    let all_four = |status: &str| status.contains(&cause) && status.contains("3 other processes");
    eventually("the notice", || all_four(&cluster.expect(0, "status")).then_some(()));
    eventually("a healthy cluster", || cluster.run("status --check", &[]).status.success().then_some(()));
    let _receiver = Receiver::listen(&[cluster.at(8428).port()]);
    eventually("its end", || (!cluster.expect(0, "status").contains("OTLP")).then_some(()));
}

#[test]
fn the_choice_of_a_console_is_remembered() {
    let cluster = Cluster::start_with("--mdm 1 --sds 1 --sdc 0");
    assert!(cluster.json(&up(&cluster, ""))["console"].is_null());
    assert_eq!(cluster.pid("mgmt1"), None);
    assert!(cluster.json(&up(&cluster, "--mgmt"))["console"].is_string());
    assert!(cluster.json(&up(&cluster, ""))["console"].is_string());
}
