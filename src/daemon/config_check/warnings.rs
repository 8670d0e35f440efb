//! Warnings about daemon settings that are valid but probably a mistake on this host.

use std::{collections::BTreeMap, fs, net::ToSocketAddrs as _, path::Path};

use pflex_common::{net::Endpoint, tls_pem_files};
use toml::Value;
use uuid::Uuid;

use super::{Problem, Settings};
use crate::daemon::config::TLS_CERTIFICATES;

/// The port keys of all daemons. The prefix `listen_` overrides the bind address.
const PORTS: [&str; 7] = ["api", "raft", "data", "control", "management", "nbd", "listen"];

/// A configuration key, and what is wrong with it.
type Warning = (String, String);

pub(super) fn collect(settings: &Settings) -> Vec<Problem> {
    let mut found = paths(settings);
    found.extend(ports(settings));
    let cluster = settings.table.get("cluster").and_then(Value::as_str);
    if cluster.and_then(|id| Uuid::try_parse(id).ok()).is_some_and(|id| id.is_nil()) {
        found.push(("cluster".into(), "this is the example's all-zero id; replace it with your cluster's id".into()));
    }
    if let Some(error) = settings.tls.as_ref().and_then(|given| tls_pem_files::load_cas(&given.dir).err()) {
        found.push((TLS_CERTIFICATES.into(), error.to_string()));
    }
    let warning = |(key, what): Warning| Problem { is_warning: true, ..Problem::at(&settings.source, &key, what) };
    found.into_iter().map(warning).collect()
}

/// Explains why other hosts could not reach a port bound to this name. Debian maps a host's own name to 127.0.1.1.
pub(crate) fn unreachable_name(endpoint: &Endpoint) -> Option<String> {
    let what = match endpoint.to_string().to_socket_addrs().ok().and_then(|mut found| found.next()) {
        None => "no address".to_owned(),
        Some(first) if first.ip().is_loopback() && !endpoint.is_local() => {
            format!("the loopback address {}", first.ip())
        }
        Some(_) => return None,
    };
    Some(format!(
        "{} resolves to {what} on this host; correct DNS or /etc/hosts, or give an IP address",
        endpoint.host()
    ))
}

fn paths(settings: &Settings) -> Vec<Warning> {
    let mut found = Vec::new();
    let devices = settings.devices().into_iter().enumerate().map(|(n, path)| (format!("device[{n}].path"), path));
    for (key, path) in settings.data_dir().map(|dir| ("data_dir".to_owned(), dir)).into_iter().chain(devices) {
        let needed = if path.starts_with("/dev") { Some(path.as_path()) } else { path.parent() };
        if path.is_relative() {
            found.push((key, "a relative path depends on the daemon's working directory; use an absolute path".into()));
        } else if let Some(missing) = needed.filter(|needed| key != "data_dir" && !needed.exists()) {
            found.push((key, format!("{} does not exist on this host", missing.display())));
        }
    }
    for (key, value) in settings.table.iter().filter(|(key, _)| key.ends_with("_file")) {
        if let Some(error) = value.as_str().and_then(|path| fs::metadata(Path::new(path)).err()) {
            found.push((key.clone(), format!("cannot find the file: {error}")));
        }
    }
    found
}

fn ports(settings: &Settings) -> Vec<Warning> {
    let mut found = Vec::new();
    let mut taken = BTreeMap::new();
    for (key, endpoint) in PORTS.into_iter().filter_map(|port| settings.listener(port)) {
        found.extend(unreachable_name(&endpoint).map(|why| (key.clone(), why)));
        if let Some(other) = taken.insert(endpoint.clone(), key.clone()).filter(|_| endpoint.port() != 0) {
            found.push((key, format!("`{other}` also uses {endpoint}; give each its own port")));
        }
    }
    found
}
