//! `pflex up` and `pflex down`: a whole cluster on this host, each daemon a process of its own.
//!
//! Reading order: [`startup_plan`] (desired state), [`layout`] and [`cluster_file`] (paths, ports and
//! persisted state), [`up`] with [`configs`], [`child_processes`], [`provision`] and
//! [`context_names`], then [`down`].
//!
//! A cluster lives in one directory. Nothing outside it is written but its context in the user's context file, and the
//! containers of [`grafana`].

mod child_processes;
mod clients;
mod cluster_file;
mod configs;
mod console;
mod context_names;
mod dir_lock;
mod down;
mod grafana;
mod layout;
mod mdm_members;
mod port_check;
mod provision;
mod startup_plan;
mod up;

use std::path::PathBuf;

pub(crate) use clients::client_configs;
pub(crate) use context_names::{console_of, directory_of, directory_warning, servers_of};
pub(crate) use down::{DownArgs, down};
pub(crate) use grafana::{DashboardsArgs, dashboards};
pub(crate) use up::{UpArgs, up};

use crate::{base::error::Failure, connection::contexts::xdg_dir};

/// The default directory of a local cluster, below the user's data directory.
const DEFAULT_DIR: &str = "pflex/local";

/// Returns `--dir` or `~/.local/share/pflex/local`, made absolute because daemons have another working directory.
fn cluster_dir(flag: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let dir = match flag {
        Some(dir) => dir,
        None => xdg_dir("XDG_DATA_HOME", ".local/share")?.join(DEFAULT_DIR),
    };
    std::path::absolute(&dir).map_err(|error| Failure::io(format!("find {}", dir.display()), error))
}
