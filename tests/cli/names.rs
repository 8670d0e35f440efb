//! How the command line orders, prints and accepts names.

use crate::kit::{Cluster, stderr};

#[test]
fn names_are_ordered_and_written_for_people_and_unchanged_for_programs() {
    let cluster = Cluster::start();
    for n in [10, 3] {
        cluster.expect(0, &format!("sds add sds{n} --domain default"));
        cluster.expect(0, &format!("volume create v{n} --size 8MiB"));
    }
    for (command, first, second) in [
        ("volume list", "v3", "v10"),
        ("sds list", "sds3", "sds10"),
        ("health", "sds3", "sds10"),
        ("topology", "sds3", "sds10"),
        ("volume list -o name", "v10", "v3"),
        ("volume list -o json", "v10", "v3"),
    ] {
        let text = cluster.expect(0, command);
        assert!(text.find(first).unwrap() < text.find(second).unwrap(), "{command}: {text}");
    }

    for command in ["event list -o wide", "status", "topology", "limits", "why sds1", "why mdm1", "why pool default"] {
        let text = cluster.expect(0, command);
        assert!(["mdm mdm", "sds sds", "sdc sdc"].iter().all(|twice| !text.contains(twice)), "{command}: {text}");
    }
    for object in ["mdm1", "mdm mdm1"] {
        let events = cluster.run("event list -o csv --object", &[object]).stdout;
        assert!(String::from_utf8(events).unwrap().contains(",mdm mdm1,"), "{object}");
    }
    cluster.expect(0, "cluster transfer-leader mdm1");
    assert!(cluster.expect(0, "why node sds1").starts_with("node "));
    cluster.expect(0, "volume delete v3 --yes");
    let gone = cluster.run("why volume v3", &[]);
    assert!(gone.status.code() == Some(3) && stderr(&gone).contains("it was deleted at 20"), "{}", stderr(&gone));
    let history = cluster.expect(0, "event list --object v3");
    assert!(history.contains("WHO") && history.contains("deleted") && !history.contains("v10"), "{history}");
    assert!(stderr(&cluster.run("settings set rebuild.dealy_ms=1", &[])).contains("did you mean rebuild.delay_ms?"));

    let nqn = "nqn.2014-08.com.example:web";
    for _ in 0..2 {
        let output = cluster.run("host create web --if-not-exists --nqn", &[&format!(" {nqn}\r\n")]);
        assert!(output.status.success(), "{}", stderr(&output));
    }
    assert_eq!(cluster.json("host list -o json")[0]["nqn"], nqn);

    let error = stderr(&cluster.run(&format!("--mdm {} volume list", cluster.at(8002)), &[]));
    assert!(error.contains("Raft port") && !error.contains("release"), "{error}");
}
