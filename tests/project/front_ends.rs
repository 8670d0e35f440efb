//! Front ends change the cluster only through the operations of `crates/admin`.
//!
//! The compiler keeps them from `Admin::write`. This finds the other ways to a changing method. A method counts as
//! changing unless it is known not to, so a new one needs no entry here.

use std::{fs, path::Path};

use super::fallbacks::sources;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const FRONT_ENDS: [&str; 3] = ["src", "mgmt/src", "frontends/csi/src"];
/// A method changes nothing if its name begins with one of these.
const READING_VERBS: [&str; 5] = ["list", "show", "get_", "plan_", "preview_"];
/// The other methods that change nothing. A whole service ends with its dot.
const READS: &str = "Cluster.backup Cluster.identify Cluster.status Discovery.topology Insight.events Insight.limits \
    Insight.links Insight.settings Insight.why Joining.authorities Lists. SdcManagement. \
    SdsManagement. Snapshots.usage Tokens.audit Users.who_am_i Vitals.";
/// What a process does for itself or on its host: its login, its own enrolment, its heartbeat, and calls to other
/// daemons than the MDM.
const NO_ADMINISTRATION: &str = "Alerts.exchange Discovery.register Joining.check_join Joining.join \
    Liveness.report Process. SdcAttachments. Users.create_login_code Users.login Users.logout Users.refresh";
/// The scan must find at least this many changing methods, so that it cannot pass vacuously.
const MIN_METHODS: usize = 100;

fn snake_case(name: &str) -> String {
    let words = name.chars().flat_map(|c| c.is_uppercase().then_some('_').into_iter().chain(c.to_lowercase()));
    words.skip(1).collect()
}

fn is_listed(list: &str, method: &str) -> bool {
    list.split(' ').any(|entry| entry == method || (entry.ends_with('.') && method.starts_with(entry)))
}

/// Returns each changing method of the API, like `Admin.create_volume`.
fn changing_methods() -> Vec<String> {
    let mut methods = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join("proto/pflex")).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap_or_default();
        let mut service = "";
        for line in text.lines().map(|line| line.split("//").next().unwrap()) {
            let words: Vec<_> = line.split([' ', '(']).filter(|word| !word.is_empty()).collect();
            if let ["service", name, ..] = words[..] {
                service = name;
            }
            let names = words.windows(2).filter(|pair| pair[0] == "rpc").map(|pair| snake_case(pair[1]));
            let changing = names.filter(|name| !READING_VERBS.iter().any(|verb| name.starts_with(verb)));
            methods.extend(changing.map(|name| format!("{service}.{name}")));
        }
    }
    methods.retain(|method| !is_listed(READS, method) && !is_listed(NO_ADMINISTRATION, method));
    methods
}

/// Whether `text` occurs in `source`, and is not a part of a longer name.
fn mentions(source: &str, text: &str) -> bool {
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let is_whole = |at| !source[..at].ends_with(is_name) && !source[at + text.len()..].starts_with(is_name);
    source.match_indices(text).any(|(at, _)| is_whole(at))
}

/// Returns those of `methods` that the source calls with a macro, through `rpc`, or with a generated client.
fn direct_calls<'a>(source: &str, methods: &'a [String]) -> Vec<&'a str> {
    let is_called = |method: &&str| {
        let (service, name) = method.split_once('.').unwrap();
        mentions(source, method)
            || mentions(source, &format!("rpc::{service}::{name}"))
            || (mentions(source, &format!("{service}Client")) && source.contains(&format!(".{name}(")))
    };
    methods.iter().map(String::as_str).filter(is_called).collect()
}

#[test]
fn no_front_end_calls_a_changing_method() {
    let methods = changing_methods();
    assert!(methods.len() >= MIN_METHODS, "only {} methods were found", methods.len());
    let mut errors = Vec::new();
    for path in FRONT_ENDS.iter().flat_map(|folder| sources(&Path::new(ROOT).join(folder))) {
        let source = fs::read_to_string(&path).unwrap();
        errors.extend(direct_calls(&source, &methods).iter().map(|method| format!("{}: {method}", path.display())));
    }
    assert!(errors.is_empty(), "call an operation of crates/admin, or list the method as reading: {errors:#?}");
}

#[test]
fn a_planted_call_is_found_in_each_form() {
    let methods = changing_methods();
    for (source, method) in [
        ("mdm_read!(admin, Admin.delete_volume(request))", "Admin.delete_volume"),
        ("mdm_read!(session, what, fresh, Cluster.add_node(request))", "Cluster.add_node"),
        ("mdm.call(timeouts, rpc::Snapshots::restore, &request)", "Snapshots.restore"),
        ("let mut client = ClusterClient::new(channel);\nclient.recover(request)", "Cluster.recover"),
    ] {
        assert_eq!(direct_calls(source, &methods), [method]);
    }
    let allowed = "mdm_read!(admin, Admin.list_volumes(all)); session.change(what, Admin::delete_volume, request)";
    assert!(direct_calls(allowed, &methods).is_empty());
}
