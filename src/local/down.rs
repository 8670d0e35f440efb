//! `pflex down`: stops the console and clients first, so that IO in flight completes, then servers, then MDMs, which
//! the others need until the end. Each gets SIGTERM and a grace period, and is then killed with a message.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use super::{
    child_processes, clients, cluster_dir,
    cluster_file::{self, ClusterFile},
    context_names,
    dir_lock::DirLock,
    layout::{Kind, Layout, Process},
};
use crate::{
    args::options::Options,
    base::error::{Exit, Failure},
    connection::contexts::{self, ContextFile},
    host::process::{STOP_GRACE, terminate},
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// The most attached volumes that one message names.
const MAX_NAMED_PATHS: usize = 20;

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  pflex down\n  pflex down --dir /srv/pflex --wipe --yes")]
pub(crate) struct DownArgs {
    /// The cluster's directory [default: ~/.local/share/pflex/local].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Also delete the cluster's data, after confirmation.
    #[arg(long)]
    wipe: bool,
    /// With --wipe: delete the data even if volumes are attached.
    #[arg(long, requires = "wipe")]
    force: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(crate) fn down(args: DownArgs, options: &Options) -> Result<(), Failure> {
    let dir = cluster_dir(args.dir)?;
    let nothing = || {
        Failure::new(Exit::NotFound, format!("{} contains no cluster created by `pflex up`", dir.display()))
            .remedy("name its directory with --dir, or stop a host of `pflex setup` with `pflex setup stop`")
    };
    // Check that the cluster exists first, because taking the lock would create its directory.
    if !dir.join(cluster_file::FILE).exists() {
        return Err(nothing());
    }
    let lock = DirLock::acquire(&dir)?;
    let cluster_file = ClusterFile::load(&dir)?.ok_or_else(nothing)?;
    let layout = cluster_file.layout(dir.clone());
    check_attachments(&layout, &cluster_file, args.wipe, args.force)?;
    if args.wipe {
        let name = dir.file_name().unwrap_or(dir.as_os_str()).to_string_lossy().into_owned();
        if !confirm_local(args.confirm, &format!("remove the cluster in {} and all its data", dir.display()), &name)? {
            return Ok(());
        }
    } else if args.confirm.dry_run {
        eprintln!("would stop the cluster in {}; nothing was done", dir.display());
        return Ok(());
    }
    let processes = layout.with_console(cluster_file.counts());
    stop(&layout, &processes, options.timeout.unwrap_or(STOP_GRACE))?;
    if let Some(containers) = cluster_file.grafana.map(|grafana| grafana.containers(&layout, &cluster_file)) {
        match if args.wipe { containers.wipe() } else { containers.stop() } {
            Ok(()) => eprintln!("Grafana stopped"),
            Err(failure) => eprintln!("warning: Grafana's containers were not removed: {failure}"),
        }
    }
    if args.wipe {
        wipe(&layout, &cluster_file, &processes)?;
        lock.wipe();
        eprintln!("the cluster in {} was removed", dir.display());
    } else {
        eprintln!("the cluster in {} is stopped; restart it with {}", dir.display(), restart_command(&dir));
    }
    Ok(())
}

/// Refuses to wipe a cluster beneath attached volumes, and warns that stopping it pauses them.
fn check_attachments(layout: &Layout, cluster_file: &ClusterFile, wipe: bool, force: bool) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::io("start the runtime", error))?;
    let attachments = runtime.block_on(clients::attachments(layout, cluster_file));
    let Some(first) = attachments.first() else { return Ok(()) };
    let named: Vec<_> = attachments.iter().take(MAX_NAMED_PATHS).map(|attachment| attachment.path.as_str()).collect();
    let paths = match attachments.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    };
    let volume = if attachments.len() == 1 { first.volume.as_str() } else { "VOLUME" };
    match (wipe, force) {
        (false, _) => eprintln!("warning: IO on {paths} waits until {}", restart_command(layout.dir())),
        (true, true) => eprintln!("warning: {paths} will stop working; run `pflex volume detach {volume} --force`"),
        (true, false) => {
            let why = format!("the cluster in {} has attached volumes: {paths}", layout.dir().display());
            return Err(Failure::new(Exit::Conflict, why)
                .remedy(format!("run `pflex volume detach {volume}` first, or give --force")));
        }
    }
    Ok(())
}

/// Stops the running daemons of a local cluster, one kind (client, server, MDM) at a time.
pub(super) fn stop(layout: &Layout, processes: &[Process], timeout: Duration) -> Result<(), Failure> {
    for kind in [Kind::Mgmt, Kind::Sdc, Kind::Sds, Kind::Mdm] {
        let mut running = Vec::new();
        for process in processes.iter().filter(|process| process.kind == kind) {
            if let Some(found) = child_processes::find(layout, *process)? {
                running.push((process, found));
            }
        }
        terminate(running, timeout)?;
    }
    Ok(())
}

/// Deletes a local cluster's files, but only those that `pflex up` created: the directory may contain others.
fn wipe(layout: &Layout, cluster_file: &ClusterFile, processes: &[Process]) -> Result<(), Failure> {
    for process in processes {
        remove(&layout.process_dir(*process))?;
    }
    let members = layout.mdm_members(cluster_file.counts().mdm);
    // `cluster.toml` is removed last, so that an interrupted `down --wipe` can be repeated.
    let path = layout.dir().join(cluster_file::FILE);
    fs::remove_file(&path).map_err(|error| Failure::io(format!("remove {}", path.display()), error))?;
    // Removing the cluster from the user's context file is best effort: its data is already gone.
    if let Ok(path) = contexts::path()
        && path.exists()
    {
        let default = cluster_dir(None).ok();
        drop(ContextFile::update(&path, |file| {
            context_names::remove_contexts(file, default.as_deref(), layout.dir(), &members)
        }));
    }
    Ok(())
}

/// The `pflex up` command line that restarts the local cluster in `dir`.
fn restart_command(dir: &Path) -> String {
    match cluster_dir(None) {
        Ok(default) if default == dir => "`pflex up`".to_owned(),
        _ => format!("`pflex up --dir {}`", dir.display()),
    }
}

pub(super) fn remove(dir: &Path) -> Result<(), Failure> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Failure::io(format!("remove {}", dir.display()), error))
        }
        _ => Ok(()),
    }
}
