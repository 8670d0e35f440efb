//! Context names for clusters of `up`: `local` for the default directory, and the directory's path for any other. So
//! names never collide, and `down` never selects another cluster.
//!
//! While the default directory has no cluster, `local` is also an alias of the cluster started last, for scripts that
//! know no other name.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pflex_common::net::Endpoint;

use super::{
    cluster_dir,
    cluster_file::{self, ClusterFile},
    layout::Kind,
};
use crate::{
    base::error::Failure,
    connection::contexts::{self, ContextFile, LOCAL},
};

/// The context (named cluster) that `pflex up` made the default for commands, and the previous one if it differs.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct ContextSwitch {
    pub(super) name: String,
    pub(super) previous: Option<String>,
}

/// Makes the cluster in `dir` the current context, and prunes contexts of directories without a cluster.
pub(super) fn make_current(
    file: &mut ContextFile,
    default: Option<&Path>,
    dir: &Path,
    mdm: &[Endpoint],
) -> ContextSwitch {
    file.retain(|name, _| !Path::new(name).is_absolute() || Path::new(name).join(cluster_file::FILE).exists());
    match default_dir_mdms(default) {
        Ok(None) => file.insert(LOCAL, mdm.to_vec()),
        // Point the context `local` back at the default directory's cluster; older builds overwrote it with any
        // cluster.
        Ok(Some(own)) => file.insert(LOCAL, own),
        // `cluster.toml` is unreadable, probably from a newer build: leave the context `local` alone.
        Err(_) => {}
    }
    let name = name_of(default, dir);
    let previous = file.set(&name, mdm.to_vec());
    ContextSwitch { name, previous }
}

/// Removes the context file's entries for the local cluster in `dir`, which has been wiped.
pub(super) fn remove_contexts(file: &mut ContextFile, default: Option<&Path>, dir: &Path, mdm: &[Endpoint]) {
    let name = name_of(default, dir);
    let is_free = matches!(default_dir_mdms(default), Ok(None));
    file.retain(|context, of| if context == LOCAL { !is_free || of != mdm } else { context != name });
}

/// Returns a warning if this is a local cluster whose directory names differ from its process names.
pub(crate) fn directory_warning(cluster_id: &str) -> Option<String> {
    let (dir, cluster_file) =
        local_clusters().find(|(_, cluster_file)| cluster_file.cluster_id.to_string() == cluster_id)?;
    cluster_file.layout(dir).warning()
}

/// Returns the console address of the cluster with these MDMs, if `up` created it on this host.
pub(crate) fn console_of(mdm: &[Endpoint]) -> Option<Endpoint> {
    let mut layouts = local_clusters().map(|(dir, cluster_file)| (cluster_file.layout(dir), cluster_file.counts().mdm));
    let (layout, _) = layouts.find(|(layout, mdms)| layout.mdm_members(*mdms).iter().any(|one| mdm.contains(one)))?;
    Some(layout.port(layout.console(), "console"))
}

/// Returns the servers' names and management ports in the cluster with these MDMs, if `up` created it on this host.
pub(crate) fn servers_of(mdm: &[Endpoint]) -> Option<Vec<(String, Endpoint)>> {
    let dir = directory_of(mdm)?;
    let cluster_file = ClusterFile::load(&dir).ok()??;
    let layout = cluster_file.layout(dir);
    let servers = layout.of_kind(Kind::Sds, cluster_file.counts().sds);
    Some(servers.map(|server| (server.name(), layout.port(server, "management"))).collect())
}

/// Returns the directory of the cluster with these MDMs, if `pflex up` created it on this host.
pub(crate) fn directory_of(mdm: &[Endpoint]) -> Option<PathBuf> {
    local_clusters().find_map(|(dir, cluster_file)| {
        let members = cluster_file.layout(dir.clone()).mdm_members(cluster_file.counts().mdm);
        members.iter().any(|one| mdm.contains(one)).then_some(dir)
    })
}

/// Lists the clusters that `pflex up` created, found through the context file or in its default directory.
pub(super) fn local_clusters() -> impl Iterator<Item = (PathBuf, ClusterFile)> {
    let file = contexts::path().and_then(|path| ContextFile::load(&path)).unwrap_or_default();
    let named = file.names(|name, _| Path::new(name).is_absolute());
    let dirs: Vec<_> = named.into_iter().map(PathBuf::from).chain(cluster_dir(None).ok()).collect();
    dirs.into_iter().filter_map(|dir| Some((dir.clone(), ClusterFile::load(&dir).ok()??)))
}

fn name_of(default: Option<&Path>, dir: &Path) -> String {
    let dir = canonical_path(dir);
    if default.map(canonical_path).as_ref() == Some(&dir) { LOCAL.to_owned() } else { dir.display().to_string() }
}

/// Resolves symbolic links and `..`, where possible.
fn canonical_path(dir: &Path) -> PathBuf {
    fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned())
}

/// The MDM addresses of the cluster in the default directory of `pflex up`, if there is one.
fn default_dir_mdms(default: Option<&Path>) -> Result<Option<Vec<Endpoint>>, Failure> {
    let Some(dir) = default else { return Ok(None) };
    let cluster_file = ClusterFile::load(dir)?;
    Ok(cluster_file.map(|cluster_file| cluster_file.layout(dir.to_owned()).mdm_members(cluster_file.counts().mdm)))
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{
        connection::contexts::parse_members,
        local::{layout::Counts, startup_plan::Plan},
    };

    fn mdm(list: &str) -> Vec<Endpoint> {
        parse_members(list, "").unwrap()
    }

    fn found(dir: &Path, port_offset: u16) -> Vec<Endpoint> {
        fs::create_dir_all(dir).unwrap();
        let counts = Counts { mdm: 1, sds: 1, sdc: 0 };
        let cluster_file = ClusterFile::new(
            &Plan { counts, port_offset, device_size_bytes: 1 << 30, devices: 1, erasure: None },
            Uuid::new_v4,
        );
        cluster_file.save(dir).unwrap();
        cluster_file.layout(dir.to_owned()).mdm_members(1)
    }

    #[test]
    fn the_default_directory_is_local_however_it_is_written() {
        let home = tempfile::tempdir().unwrap();
        let default = home.path().join("default");
        let own = found(&default, 0);
        std::os::unix::fs::symlink(&default, home.path().join("link")).unwrap();
        let mut file = ContextFile::default();
        for dir in [default.clone(), home.path().join("link"), default.join("../default")] {
            assert_eq!(make_current(&mut file, Some(&default), &dir, &own).name, LOCAL);
        }
        assert_eq!(file.names(|_, _| true), [LOCAL]);
        remove_contexts(&mut file, Some(&default), &default, &mdm("elsewhere:1"));
        assert_eq!(file.names(|_, _| true), [LOCAL], "the cluster is there");
    }

    #[test]
    fn a_cluster_elsewhere_leaves_local_to_the_default_directory() {
        let home = tempfile::tempdir().unwrap();
        let default = home.path().join("default");
        let other = canonical_path(home.path()).join("other");
        let own = found(&default, 0);
        let others = found(&other, 100);
        let mut file = ContextFile::default();
        // Older builds overwrote the context `local` with another cluster's MDMs, like this.
        file.set(LOCAL, others.clone());
        let entered = make_current(&mut file, Some(&default), &other, &others);
        assert_eq!(entered, ContextSwitch { name: other.display().to_string(), previous: Some(LOCAL.to_owned()) });
        assert_eq!(file.names(|_, mdm| mdm == own), [LOCAL]);
    }

    #[test]
    fn a_directory_that_is_gone_has_no_context_and_a_hand_written_one_stays() {
        let home = tempfile::tempdir().unwrap();
        let one = home.path().join("one");
        let two = home.path().join("two");
        let mut file = ContextFile::default();
        file.insert("prod", mdm("p:1"));
        make_current(&mut file, None, &one, &found(&one, 0));
        fs::remove_dir_all(&one).unwrap();
        let members = found(&two, 100);
        let name = make_current(&mut file, None, &two, &members).name;
        assert_eq!(file.names(|_, _| true), [&name, LOCAL, "prod"]);
        fs::remove_file(two.join(cluster_file::FILE)).unwrap();
        remove_contexts(&mut file, None, &two, &members);
        assert_eq!(file.names(|_, _| true), ["prod"]);
    }
}
