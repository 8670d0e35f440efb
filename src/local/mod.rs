//! `pflex up` and `pflex down`: a whole cluster on this host, each daemon a process of its own.
//!
//! Reading order: [`plan`] (desired state), [`layout`] and [`cluster_file`] (paths, ports and persisted state), [`up`]
//! with [`configs`], [`child_processes`], [`populate`] and [`contexts`], then [`down`].
//!
//! A cluster lives in one directory. Nothing outside it is written but its context in the user's context file.

mod child_processes;
mod cluster_file;
mod configs;
mod console;
mod contexts;
mod dir_lock;
mod down;
mod layout;
mod plan;
mod populate;
mod port_check;
mod up;

use std::path::PathBuf;

pub(crate) use contexts::{console_of, directory_of, directory_warning};
pub(crate) use down::{DownArgs, down};
pub(crate) use up::{UpArgs, up};

use crate::{context::xdg_dir, error::Failure};

/// Returns `--dir` or `~/.local/share/pflex/local`, made absolute because daemons have another working directory.
fn cluster_dir(flag: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let dir = match flag {
        Some(dir) => dir,
        None => xdg_dir("XDG_DATA_HOME", ".local/share")?.join("pflex/local"),
    };
    std::path::absolute(&dir).map_err(|error| Failure::io(format!("find {}", dir.display()), error))
}
