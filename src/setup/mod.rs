//! `pflex setup`: joins a packaged daemon to a cluster and runs it under systemd.
//!
//! It automates the manual steps: `cluster init` or `--join` as the service account, moving the configuration to
//! `/etc/pflex`, and `systemctl enable --now`. Completed steps are skipped, so an interrupted run can be repeated.

mod install_restored_ca;
mod service_account;
mod systemd_start_and_helpers;

use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use clap::Subcommand;
use pflex_common::net::Endpoint;

use crate::{
    contexts_and_cluster_selection::{self, ContextFile},
    daemon::{Role, Settings, config_check::unreachable_name},
    error::{Exit, Failure},
    global_options::Options,
    read_text_file,
    units::{parse_host, parse_size},
};
use service_account::Account;

/// The name under which the cluster is saved in root's context file, so that root's commands find it.
const CONTEXT: &str = "system";
/// Time for a daemon to become healthy: a new server formats its disks, and a new MDM fetches the cluster's metadata.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Directories unfit for device files: the systemd unit hides them, or they are emptied when it or the host stops.
const FORBIDDEN_DEVICE_DIRS: [&str; 6] = ["/home", "/root", "/tmp", "/var/tmp", "/run", "/dev/shm"];

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create a new cluster with its first MDM on this host.
    #[command(after_help = "Prints the password of the user admin, only once.\n\n\
        Example:\n  pflex setup init --address 10.0.0.1")]
    Init {
        /// Address at which other hosts reach this one: a host name, or an IPv4 or IPv6 address.
        #[arg(long, value_name = "HOST", value_parser = parse_host)]
        address: String,
    },
    /// Add a metadata manager to a cluster.
    #[command(after_help = "Example:\n  pflex setup mdm --join TOKEN@10.0.0.1:8001")]
    Mdm {
        #[command(flatten)]
        join: Join,
        /// Join as a spare, which votes only in place of an MDM that has failed.
        #[arg(long)]
        spare: bool,
    },
    /// Add a storage server to a cluster.
    #[command(after_help = "Example:\n  pflex setup sds --join TOKEN@10.0.0.1:8001 --device /dev/disk/by-id/nvme-1")]
    Sds {
        #[command(flatten)]
        join: Join,
        /// A blank disk, or a file to create in a directory writable by the user pflex. Repeat for each device.
        #[arg(long, value_name = "PATH", required = true)]
        device: Vec<PathBuf>,
        /// Size of newly created device files, like 100GiB.
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        device_size: Option<u64>,
    },
    /// Add a storage client to a cluster.
    #[command(after_help = "Example:\n  pflex setup sdc --join file:/root/token")]
    Sdc(Join),
    /// Add a console to a cluster.
    #[command(after_help = "Example:\n  pflex setup mgmt --join TOKEN@10.0.0.1:8001")]
    Mgmt(Join),
    /// After a restore: install the new CA certificate for this host's server, client and console, and restart them.
    #[command(after_help = "Example:\n  pflex setup trust ca-cert.pem")]
    Trust {
        /// The restored MDM's tls/ca-cert.pem; - reads standard input.
        file: PathBuf,
    },
    /// For pflex-sds.service: make the service account the owner of the configured raw disks.
    #[command(hide = true, after_help = "Example:\n  pflex setup grant-disks")]
    GrantDisks,
    /// For the systemd generator: print a drop-in with the mounts that a daemon needs.
    #[command(hide = true, after_help = "Example:\n  pflex setup mounts sds")]
    Mounts { role: Role },
}

#[derive(clap::Args, Debug)]
pub(crate) struct Join {
    /// A token from `pflex cluster join-token create`; file:PATH reads it from a file, and - from standard input.
    #[arg(long, value_name = "TOKEN@HOST:PORT")]
    join: String,
    /// Address at which other hosts reach this one [default: the local address used to reach the MDM].
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    address: Option<String>,
}

pub(crate) fn run(verb: Verb, options: &Options) -> Result<(), Failure> {
    let (role, join, more) = match verb {
        Verb::Trust { file } => return install_restored_ca::install(&file),
        Verb::GrantDisks => return systemd_start_and_helpers::grant_disks(),
        Verb::Mounts { role } => return systemd_start_and_helpers::print_mounts(role),
        Verb::Init { address } => {
            let words = ["cluster", "init", "--for-service", &address_flag(&address)?].map(ToOwned::to_owned);
            return set_up(Role::Mdm, &words, None, options);
        }
        Verb::Mdm { join, spare } => (Role::Mdm, join, Vec::from_iter(spare.then(|| "--spare".to_owned()))),
        Verb::Sdc(join) => (Role::Sdc, join, Vec::new()),
        Verb::Mgmt(join) => (Role::Mgmt, join, Vec::new()),
        Verb::Sds { join, device, device_size } => {
            let size = device_size.map(|size| Ok(format!("--device-size={size}")));
            (Role::Sds, join, device.into_iter().map(device_flag).chain(size).collect::<Result<_, _>>()?)
        }
    };
    let mut words = vec![role.to_string(), "--no-start".to_owned()];
    words.extend(join.address.as_deref().map(address_flag).transpose()?.into_iter().chain(more));
    set_up(role, &words, Some(&read_text_file::secret(&join.join)?), options)
}

/// Validates the host address before the single-use join token is spent, and returns it as a daemon flag.
fn address_flag(host: &str) -> Result<String, Failure> {
    let endpoint = Endpoint::new(host, 0);
    let foreign = || {
        std::net::TcpListener::bind(endpoint.to_string())
            .err()
            .map(|_| format!("{host} is not an address of this host"))
    };
    match unreachable_name(&endpoint).or_else(foreign) {
        Some(why) => Err(Failure::new(Exit::Usage, format!("--address: {why}"))),
        None => Ok(format!("--address={host}")),
    }
}

/// Validates a device path before the single-use join token is spent, and returns it as a daemon flag.
fn device_flag(path: PathBuf) -> Result<String, Failure> {
    let failed = |error| Failure::io(format!("--device {}", path.display()), error);
    let absolute = std::path::absolute(&path).map_err(failed)?;
    if let Some(dir) = FORBIDDEN_DEVICE_DIRS.into_iter().find(|dir| absolute.starts_with(dir)) {
        let why = format!("--device {}: the service does not see {dir}, or it is not persistent", path.display());
        return Err(Failure::new(Exit::Usage, why).remedy("use a disk, or a directory such as /var/lib/pflex/sds"));
    }
    let needed = absolute.parent().filter(|_| !absolute.starts_with("/dev")).unwrap_or(&absolute);
    fs::metadata(needed).map_err(failed)?;
    Ok(format!("--device={}", absolute.display()))
}

/// Sets up one daemon. `words` are the arguments of the command that writes its configuration.
fn set_up(role: Role, words: &[String], token: Option<&str>, options: &Options) -> Result<(), Failure> {
    let (account, config) = (Account::find()?, role.system_config());
    if config.exists() {
        eprintln!(
            "{} already exists and is left unchanged; the arguments are ignored because this daemon is already \
             configured",
            config.display()
        );
    } else {
        if !role.joined_config().exists() {
            enrol(role, &account, words, token)?;
        }
        account.adopt(&role.joined_config(), &config)?;
    }
    let settings = Settings::read(role.as_str(), &config)?;
    if let Err(failure) = add_context(role, &settings) {
        eprintln!("cannot add the cluster to root's context file: {failure}");
    }
    systemd_start_and_helpers::start(role, &settings, options.timeout.unwrap_or(STARTUP_TIMEOUT))?;
    eprintln!("{} is running and starts at boot; its configuration is {}", role.unit(), config.display());
    Ok(())
}

fn enrol(role: Role, account: &Account, words: &[String], token: Option<&str>) -> Result<(), Failure> {
    let (dir, failed) = (role.system_data_dir(), |error| Failure::io(format!("set up the {role}"), error));
    account.make_dir(&dir).map_err(failed)?;
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.args(words).arg("--data-dir").arg(dir).stdout(Stdio::inherit());
    // Pass the join token in a file, because every user can read command lines.
    let token = token.map(|token| account.secret_file(token)).transpose().map_err(failed)?;
    command.args(token.as_ref().map(|file| format!("--join=file:{}", file.path().display())));
    let output = account.run_as(&mut command).output().map_err(failed)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        // Omit the configuration file's path from the joining daemon's output: `pflex setup` is about to move the file.
        stderr.lines().for_each(|line| eprintln!("{}", line.split("; its configuration").next().unwrap_or(line)));
        return Ok(());
    }
    let exits = [Exit::Usage, Exit::NotFound, Exit::Conflict, Exit::NotAllowed, Exit::Unreachable, Exit::TimedOut];
    let exit = exits.into_iter().find(|exit| output.status.code() == Some(*exit as i32));
    Err(Failure::new(exit.unwrap_or(Exit::Failed), stderr.trim_start_matches("error: ")))
}

/// Adds the cluster to root's contexts. An MDM's certificate lets root in without a password, so other daemons on an
/// MDM's host leave the context alone.
fn add_context(role: Role, settings: &Settings) -> Result<(), Failure> {
    let Some(tls) = settings.tls_dir().filter(|_| role == Role::Mdm || !Role::Mdm.system_config().exists()) else {
        return Ok(());
    };
    let mut mdm = settings.mdms();
    let own = settings.listener("api").map(|(_, api)| api).filter(|api| !api.is_wildcard() && !mdm.contains(api));
    mdm.extend(own);
    if let Some(before) = ContextFile::update(&contexts_and_cluster_selection::path()?, |file| {
        file.set_secured(CONTEXT, mdm, tls.into())
    })? {
        eprintln!("commands now go to this cluster; use `--context {before}` for the previous one");
    }
    Ok(())
}
