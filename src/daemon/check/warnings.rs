//! Warnings about settings that are valid but probably a mistake on this host.

use std::{collections::BTreeMap, fs, net::ToSocketAddrs as _, path::Path};

use pflex_common::{net::Endpoint, tls};
use toml::Value;
use uuid::Uuid;

use super::{Problem, Settings};
use crate::daemon::settings::TLS_CERTIFICATES;

/// The ports of all kinds of daemon. `listen_` before a name overrides where it is bound.
const PORTS: [&str; 7] = ["api", "raft", "data", "control", "management", "nbd", "listen"];

/// A key, and what is wrong with it.
type Warning = (String, String);

pub(super) fn of(settings: &Settings) -> Vec<Problem> {
    let mut found = paths(settings);
    found.extend(ports(settings));
    let cluster = settings.table.get("cluster").and_then(Value::as_str);
    if cluster.and_then(|id| Uuid::try_parse(id).ok()).is_some_and(|id| id.is_nil()) {
        found.push(("cluster".into(), "this is the example's all-zero id; put in your cluster's own".into()));
    }
    if let Some(error) = settings.tls.as_ref().and_then(|given| tls::authority(&given.dir).err()) {
        found.push((TLS_CERTIFICATES.into(), error.to_string()));
    }
    let warning = |(key, what): Warning| Problem { is_warning: true, ..Problem::at(&settings.source, &key, what) };
    found.into_iter().map(warning).collect()
}

/// Why other hosts would not reach a port that is bound at this address. Debian maps a host's own name to 127.0.1.1.
pub(crate) fn unreachable_name(endpoint: &Endpoint) -> Option<String> {
    let what = match endpoint.to_string().to_socket_addrs().ok().and_then(|mut found| found.next()) {
        None => "no address".to_owned(),
        Some(first) if first.ip().is_loopback() && !endpoint.is_local() => {
            format!("the loopback address {}", first.ip())
        }
        Some(_) => return None,
    };
    Some(format!("{} has {what} on this host; correct DNS or /etc/hosts, or give an IP address", endpoint.host()))
}

fn paths(settings: &Settings) -> Vec<Warning> {
    let mut found = Vec::new();
    let devices = settings.devices().into_iter().enumerate().map(|(n, path)| (format!("device[{n}].path"), path));
    for (key, path) in settings.data_dir().map(|dir| ("data_dir".to_owned(), dir)).into_iter().chain(devices) {
        let needed = if path.starts_with("/dev") { Some(path.as_path()) } else { path.parent() };
        if path.is_relative() {
            found.push((key, "a relative path depends on where the daemon is started; begin it with /".into()));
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
    let (mut found, mut taken) = (Vec::new(), BTreeMap::new());
    for (key, endpoint) in PORTS.into_iter().filter_map(|port| settings.listener(port)) {
        found.extend(unreachable_name(&endpoint).map(|why| (key.clone(), why)));
        if let Some(other) = taken.insert(endpoint.clone(), key.clone()).filter(|_| endpoint.port() != 0) {
            found.push((key, format!("`{other}` has {endpoint} too; give each its own port")));
        }
    }
    found
}
