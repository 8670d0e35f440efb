//! `pflex cluster init --config FILE`: creates the empty store of one of a new cluster's initial MDMs.
//!
//! Run once on each of them. A lost store must never be recreated under its old id: the MDM would forget its Raft vote
//! and could vote twice in one term (safety rule S18).

use std::path::Path;

use pflex_mdm::daemon::{self, DaemonError};
use pflex_mdm_raft::StoreError;

use super::{CommandEnv, mdm_config::MdmFile};
use crate::{
    base::error::{Exit, Failure},
    output::{Document, Record},
};

/// Creates the Raft store of a new cluster's MDM, whose configuration file is `config`.
pub(super) async fn init(env: &CommandEnv, config: &Path) -> Result<(), Failure> {
    let file = MdmFile::load(config)?;
    let refuse =
        |why: String| Failure::new(Exit::Conflict, format!("create an MDM store for {}: {why}", config.display()));
    if file.file.join.is_some() {
        let why = "a joining MDM creates its store at its first start".to_owned();
        return Err(refuse(why).remedy("start it with `pflex mdm --config FILE`, then `pflex cluster add-node`"));
    }
    // Reject the example file's all-zero cluster id: two clusters with one id would accept one another's disks.
    if file.file.cluster.0.is_nil() {
        let why = format!("configuration {}: `cluster` is the example's all-zero id", config.display());
        let remedy = format!("set the same new id on all MDMs, such as {}", uuid::Uuid::new_v4());
        return Err(Failure::new(Exit::Usage, why).remedy(remedy));
    }
    if let Some(mdm) = file.find_member_with_leader().await {
        let why = format!("the cluster already has a leader, according to the MDM at {mdm}; nothing was changed");
        return Err(refuse(why).remedy("replace an MDM that lost its store with `pflex cluster replace-node`"));
    }
    daemon::init(&file.resolved).map_err(|error| {
        let exit = match &error {
            DaemonError::Store(StoreError::Exists { .. }) => Exit::Conflict,
            _ => Exit::Failed,
        };
        Failure::new(exit, format!("create an MDM store for {}: {error}", config.display())).cause(error)
    })?;
    eprintln!("next, once each MDM of the configuration has its store: pflex mdm --config {}", config.display());
    let written = file.file;
    let row = Record::new(written.id.get())
        .column("id", "ID", written.id.get())
        .column("cluster_id", "CLUSTER", written.cluster.to_string())
        .column("dir", "DIRECTORY", written.data_dir.display().to_string());
    env.print(&Document::One(row))
}
