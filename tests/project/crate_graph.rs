//! Enforces the layering of the crates: `proto <- base <- common <- {mdm, sds, sdc, mgmt} <- pflex <- its tests`. Only
//! tests may use `jepsen` and `testing`. The client library is a second front end of the SDC: `sdc <- client <- ublk`.
//!
//! The four components never depend on each other. They communicate only over the network, with the messages of
//! `proto`, so that each can be restarted, upgraded and simulated alone. Cargo does not enforce this. Normal, dev and
//! build dependencies all count: a test that uses another component's types couples the two as well.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use serde_json::Value;

/// Each workspace crate with the workspace crates that it may depend on, lowest layer first.
const MAY_DEPEND_ON: &[(&str, &[&str])] = &[
    ("pflex-testing", &[]),
    ("pflex-checksum", &[]),
    ("pflex-proto", &["pflex-checksum"]),
    ("pflex-erasure", &["pflex-checksum"]),
    ("pflex-links", &["pflex-proto"]),
    ("pflex-base", &["pflex-proto"]),
    ("pflex-common", &["pflex-proto", "pflex-links", "pflex-base"]),
    ("pflex-admin", &["pflex-proto", "pflex-erasure", "pflex-common"]),
    ("pflex-credentials", &["pflex-proto", "pflex-common"]),
    ("pflex-support-bundle", &["pflex-proto", "pflex-common"]),
    ("pflex-backup", &["pflex-proto", "pflex-common"]),
    ("pflex-mdm-core", &["pflex-proto", "pflex-erasure", "pflex-links", "pflex-base"]),
    ("pflex-mdm-raft", &["pflex-proto", "pflex-common", "pflex-mdm-core"]),
    ("pflex-mdm", &["pflex-proto", "pflex-links", "pflex-common", "pflex-mdm-core", "pflex-mdm-raft"]),
    ("pflex-sds-replication", &["pflex-checksum", "pflex-proto", "pflex-links", "pflex-base", "pflex-erasure"]),
    ("pflex-sds-store", &["pflex-checksum", "pflex-proto", "pflex-common", "pflex-erasure"]),
    (
        "pflex-sds",
        &[
            "pflex-checksum",
            "pflex-proto",
            "pflex-links",
            "pflex-common",
            "pflex-erasure",
            "pflex-sds-replication",
            "pflex-sds-store",
        ],
    ),
    ("pflex-sdc", &["pflex-checksum", "pflex-proto", "pflex-links", "pflex-common"]),
    ("pflex-mgmt", &["pflex-proto", "pflex-common", "pflex-admin", "pflex-support-bundle"]),
    ("pflex-attach", &["pflex-proto", "pflex-common"]),
    ("pflex-transfer", &["pflex-proto", "pflex-common", "pflex-admin", "pflex-backup", "pflex-sdc"]),
    (
        "pflex",
        &[
            "pflex-proto",
            "pflex-erasure",
            "pflex-common",
            "pflex-credentials",
            "pflex-support-bundle",
            "pflex-admin",
            "pflex-mdm-core",
            "pflex-mdm-raft",
            "pflex-mdm",
            "pflex-sds",
            "pflex-sdc",
            "pflex-mgmt",
            "pflex-attach",
            "pflex-backup",
            "pflex-transfer",
        ],
    ),
    ("pflex-client", &["pflex-proto", "pflex-common", "pflex-credentials", "pflex-sdc"]),
    ("pflex-ublk", &["pflex-common", "pflex-attach", "pflex-sdc", "pflex-client"]),
    ("pflex-csi", &["pflex-proto", "pflex-common", "pflex-admin", "pflex-attach"]),
    ("pflex-bench", &["pflex-proto", "pflex-common", "pflex-links", "pflex-admin"]),
    // The linearizability checker may use no product crate: sharing code would share its bugs too.
    ("pflex-jepsen", &["pflex-testing"]),
];

/// Crates that `pflex` may have only as dev-dependencies.
const TESTS_MAY_DEPEND_ON: [&str; 4] = ["pflex-jepsen", "pflex-client", "pflex-csi", "pflex-ublk"];

/// Each crate's normal, dev and build dependencies, by name.
type Graph = BTreeMap<String, Vec<String>>;

/// Returns one line for each forbidden dependency, and for each crate that `MAY_DEPEND_ON` does not list.
fn violations(graph: &Graph) -> Vec<String> {
    let allowed: BTreeMap<_, _> = MAY_DEPEND_ON.iter().copied().collect();
    let mut found = Vec::new();
    for (krate, dependencies) in graph {
        let Some(may) = allowed.get(krate.as_str()) else {
            found.push(format!("{krate} is not listed in MAY_DEPEND_ON"));
            continue;
        };
        // The layering rules apply only to dependencies on other workspace crates.
        for dependency in dependencies.iter().filter(|name| graph.contains_key(*name)) {
            if !may.contains(&dependency.as_str()) {
                found.push(format!("{krate} must not depend on {dependency}"));
            }
        }
    }
    found
}

/// Reads the graph from `cargo metadata`, which resolves renamed, optional and target-specific dependencies.
fn workspace_graph() -> Graph {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--format-version", "1", "--offline"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON");
    let name = |value: &Value| value["name"].as_str().expect("packages and dependencies have names").to_owned();
    let list = |value: &Value| value.as_array().expect("a JSON list").clone();
    let counts = |package: &Value, dependency: &Value| {
        // A crate depends on itself to enable its `testing` feature for its own tests and examples.
        let is_self = name(dependency) == name(package);
        let is_test_tool = name(package) == "pflex" && TESTS_MAY_DEPEND_ON.contains(&name(dependency).as_str());
        dependency["kind"] != "dev" || !(is_self || is_test_tool || name(dependency) == "pflex-testing")
    };
    let dependencies = |package: &Value| {
        list(&package["dependencies"]).iter().filter(|dependency| counts(package, dependency)).map(name).collect()
    };
    list(&metadata["packages"]).iter().map(|package| (name(package), dependencies(package))).collect()
}

#[test]
fn dependencies_go_one_way() {
    let graph = workspace_graph();
    for (krate, _) in MAY_DEPEND_ON {
        assert!(graph.contains_key(*krate), "{krate} is in MAY_DEPEND_ON, but the workspace has no such crate");
    }
    assert_eq!(violations(&graph), Vec::<String>::new());
}

/// Returns each crate that `cargo tree` lists for these arguments, with its version and features.
fn crates_built_for(arguments: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--prefix", "none", "--format", "{p} {f}"])
        .args(arguments.split(' '))
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// Returns whether a crate, built by itself, depends on an asynchronous runtime.
fn needs_runtime(krate: &str) -> bool {
    crates_built_for(&format!("--edges normal --package {krate}")).iter().any(|line| line.starts_with("tokio "))
}

/// A dependency with other features is compiled again, and so is every crate above it.
#[test]
fn the_tests_reuse_the_dependencies_of_the_quick_build() {
    let tests = crates_built_for("--edges normal,dev,no-proc-macro --workspace");
    let compiled_twice = |features: &str| -> Vec<String> {
        let program = crates_built_for(&format!("--edges normal,no-proc-macro --package pflex{features}"));
        let names = program.difference(&tests).filter_map(|line| line.split(' ').next());
        names.filter(|name| !name.starts_with("pflex")).map(str::to_owned).collect()
    };
    // Only proptest needs the Unicode tables, and few crates are above this one.
    let quick_build = " --no-default-features --features quick-build";
    assert_eq!(compiled_twice(quick_build), ["regex-syntax"], "add their features to `quick-build`");
    assert_eq!(compiled_twice(""), ["regex-syntax", "tokio"], "the check finds a difference where there is one");
}

#[test]
fn the_pure_cores_need_no_runtime() {
    for krate in ["pflex-base", "pflex-erasure", "pflex-links", "pflex-mdm-core", "pflex-sds-replication"] {
        assert!(!needs_runtime(krate), "{krate} depends on tokio");
    }
    assert!(needs_runtime("pflex-common"), "the check finds a runtime where there is one");
}

/// Returns the allowed graph of crate dependencies, plus one from `krate` on `dependency`.
fn graph_with_dependency(krate: &str, dependency: &str) -> Graph {
    let mut graph: Graph = MAY_DEPEND_ON
        .iter()
        .map(|(name, may)| (name.to_string(), may.iter().map(|dependency| dependency.to_string()).collect()))
        .collect();
    graph.entry(krate.to_owned()).or_default().push(dependency.to_owned());
    graph
}

#[test]
fn the_checker_finds_each_planted_dependency() {
    let components = ["pflex-mdm", "pflex-sds", "pflex-sdc", "pflex-mgmt"];
    let mut wrong = vec![
        ("pflex-proto", "pflex-common"),
        ("pflex-common", "pflex-sds"),
        ("pflex", "pflex-jepsen"),
        ("pflex-jepsen", "pflex-sds"),
    ];
    for krate in components {
        wrong.push((krate, "pflex"));
        wrong.extend(components.into_iter().filter(|other| *other != krate).map(|other| (krate, other)));
    }
    for (krate, dependency) in wrong {
        assert_eq!(
            violations(&graph_with_dependency(krate, dependency)),
            [format!("{krate} must not depend on {dependency}")]
        );
    }
}

#[test]
fn the_checker_reports_unlisted_crates_and_ignores_external_ones() {
    assert_eq!(violations(&graph_with_dependency("pflex-sds", "tokio")), Vec::<String>::new());
    let found = violations(&graph_with_dependency("pflex-new", "pflex-proto"));
    assert_eq!(found, ["pflex-new is not listed in MAY_DEPEND_ON"]);
}
