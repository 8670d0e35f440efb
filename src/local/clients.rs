//! Finds the clients of a local cluster, for commands that work with their attached volumes.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_admin::probe::{self, ProbeResult};
use pflex_common::net::{Endpoint, TlsContext};
use pflex_proto::pb::{Attachment, AttachmentState};

use super::{
    DEFAULT_DIR, child_processes, cluster_dir,
    cluster_file::ClusterFile,
    context_names,
    layout::{Kind, Layout, Process},
};
use crate::connection::sudo_user;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the configuration files of the clients of the local cluster with these MDMs or, without any, of the one in
/// the default directory. The clusters of the user who ran `sudo` count too.
pub(crate) fn client_configs(mdm: Option<&[Endpoint]>) -> Vec<PathBuf> {
    let default = cluster_dir(None).ok();
    let users_default = sudo_user::home().map(|home| home.join(".local/share").join(DEFAULT_DIR));
    let load = |dir: PathBuf| Some((dir.clone(), ClusterFile::load(&dir).ok()??));
    let clusters: Vec<_> = match mdm {
        None => default.into_iter().chain(users_default).filter_map(load).collect(),
        Some(_) => {
            let contexts = sudo_user::contexts();
            let users = contexts.names(|name, _| Path::new(name).is_absolute()).into_iter().map(PathBuf::from);
            context_names::local_clusters().chain(users.chain(users_default).filter_map(load)).collect()
        }
    };
    let layouts = clusters.into_iter().map(|(dir, file)| (file.layout(dir), file));
    let selected = layouts.filter(|(layout, file)| {
        mdm.is_none_or(|mdm| layout.mdm_members(file.counts().mdm).iter().any(|one| mdm.contains(one)))
    });
    // Several directories can have the same ports, but only one of them runs.
    let found = selected.min_by_key(|(layout, file)| running_clients(layout, file).is_empty());
    found.map_or_else(Vec::new, |(layout, file)| {
        clients(&layout, &file).into_iter().map(|client| layout.config_file(client)).collect()
    })
}

/// Returns the attachments of the cluster's running clients that have not failed. It asks the clients, because only
/// root can ask the attach service.
pub(super) async fn attachments(layout: &Layout, cluster_file: &ClusterFile) -> Vec<Attachment> {
    let tls = TlsContext::plaintext();
    let probe = |client| probe::client(layout.port(client, "management"), PROBE_TIMEOUT, &tls);
    let answers = futures::future::join_all(running_clients(layout, cluster_file).into_iter().map(probe)).await;
    let volumes = answers.into_iter().flat_map(|answer| match answer {
        ProbeResult::Serving(stats) => stats.volumes,
        ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => Vec::new(),
    });
    volumes.filter_map(|volume| volume.attachment).filter(|it| it.state() != AttachmentState::Failed).collect()
}

fn clients(layout: &Layout, cluster_file: &ClusterFile) -> Vec<Process> {
    layout.of_kind(Kind::Sdc, cluster_file.counts().sdc).filter(|client| !cluster_file.is_removed(*client)).collect()
}

fn running_clients(layout: &Layout, cluster_file: &ClusterFile) -> Vec<Process> {
    let mut clients = clients(layout, cluster_file);
    clients.retain(|client| matches!(child_processes::find(layout, *client), Ok(Some(_))));
    clients
}
