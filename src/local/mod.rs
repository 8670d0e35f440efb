//! `pflex up` and `pflex down`: a whole cluster on this host, each daemon a process of its own.
//!
//! Reading order: [`startup_plan`] (desired state), [`names_dirs_ports`] and [`cluster_file`] (paths, ports and
//! persisted state), [`up`] with [`generate_configs`], [`child_processes`], [`provision_and_await_health`] and
//! [`context_names`], then [`down`].
//!
//! A cluster lives in one directory. Nothing outside it is written but its context in the user's context file, and the
//! containers of [`grafana`].

mod child_processes;
mod cluster_file;
mod context_names;
mod dir_lock;
mod down;
mod find_clients;
mod generate_configs;
mod grafana;
mod mdm_members;
mod names_dirs_ports;
mod port_check;
mod provision_and_await_health;
mod start_console;
mod startup_plan;
mod up;

use std::path::PathBuf;

pub(crate) use child_processes::{EXIT_WAIT, daemon_command, exit_of, last_error_line, open_log, remove_overrides};
pub(crate) use context_names::{console_of, directory_of, directory_warning, servers_of};
pub(crate) use down::{DownArgs, STOP_GRACE, down, terminate};
pub(crate) use find_clients::client_configs;
pub(crate) use grafana::{DashboardsArgs, dashboards};
pub(crate) use port_check::owner as port_owner;
pub(crate) use up::{UpArgs, up};

use crate::{contexts_and_cluster_selection::xdg_dir, error::Failure};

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
