//! `pflex setup`: sets up a whole host, or one packaged daemon, and starts it.
//!
//! It automates the manual steps: `cluster init` or `--join` as the daemons' user, moving a service's configuration to
//! `/etc/pflex`, and starting the daemon. Completed steps are skipped, so an interrupted run can be repeated.

mod addresses;
mod detached_processes;
mod disks;
mod installation;
mod invite;
mod place;
mod preflight;
mod quorum_size;
mod restore;
mod service_account;
mod subnets;
mod systemd;
mod trust;
mod whole_host;

use std::{path::PathBuf, time::Duration};

use clap::Subcommand;

use crate::{
    args::{options::Options, target::TopTarget},
    base::{
        error::{Exit, Failure},
        role::Role,
        text_file,
        trace::Trace,
        units::{parse_host, parse_size},
    },
    daemon::join_flags,
};
use installation::Installation;
pub(crate) use installation::client_config;
use service_account::Account;

/// Time for a daemon to become healthy: a new server formats its disks, and a new MDM fetches the cluster's metadata.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create a cluster on this host: an MDM and, with --device, a server, a client, a console and a pool.
    #[command(after_help = "Prints the password of the user admin, only once.\n\n\
        Example:\n  pflex setup init --address 10.0.0.1 --device /dev/sdb")]
    Init(whole_host::InitArgs),
    /// Create an invitation, with which other hosts join.
    #[command(after_help = "Examples:\n  pflex setup invite\n  pflex setup invite --hosts 1 --ttl 10m")]
    Invite(invite::InviteArgs),
    /// Add this host to a cluster with an invitation: an MDM, a client and, with --device, a server.
    #[command(after_help = "Addresses, ports, the clock and the disks are checked before the invitation is used.\n\n\
        Examples:\n  pflex setup join --device /dev/sdb\n  pflex setup join file:/root/invitation --no-mdm")]
    Join(whole_host::JoinArgs),
    /// Start the daemons that are set up on this host.
    #[command(after_help = "Example:\n  pflex setup start")]
    Start(DirArg),
    /// Stop the daemons of this host. IO on its attached volumes waits until they start again.
    #[command(after_help = "Example:\n  pflex setup stop")]
    Stop(DirArg),
    /// Change this host's addresses, or add or drop a network, and restart its daemons.
    #[command(after_help = "Name all addresses, in the same order of networks as on the other hosts.\n\n\
        Examples:\n  pflex setup set-address 10.0.0.12\n  pflex setup set-address 10.0.0.2 10.1.0.2\n  \
        pflex setup set-address 10.0.0.2=clients 10.1.0.2=replication")]
    SetAddress(addresses::SetArgs),
    /// List this host's disks, and whether each can be added.
    #[command(after_help = "Examples:\n  pflex setup disks\n  pflex setup disks --unused -o name")]
    Disks(disks::ListArgs),
    /// Add disks to this host's server, and wait until they are in service.
    #[command(after_help = "Only a blank disk is formatted.\n\n\
        Examples:\n  pflex setup add-disk /dev/sdc\n  pflex setup add-disk /dev/nvme1n1 /dev/nvme2n1 --pool fast")]
    AddDisk(disks::AddArgs),
    /// Use the added space of disks that have grown, or enlarge device files, while they serve.
    #[command(after_help = "It cannot be undone. `pflex setup disks` shows which disks have grown.\n\n\
        Examples:\n  pflex setup grow-disk /dev/sdb\n  pflex setup grow-disk /srv/pflex/disk1 --device-size 200GiB")]
    GrowDisk(disks::GrowArgs),
    /// Add a disk to this host's server, then drain and remove an old or dead one.
    #[command(after_help = "Waits for the drain, by default for 24h. After an interruption, run it again.\n\n\
        Examples:\n  pflex setup replace-disk 3 /dev/sdd\n  pflex setup replace-disk /dev/sdb /dev/sdd --yes")]
    ReplaceDisk(disks::ReplaceArgs),
    /// Drain a disk of this host's server, and remove it from the cluster and the configuration.
    #[command(after_help = "Waits for the drain, by default for 24h. After an interruption, run it again.\n\n\
        Example:\n  pflex setup remove-disk 3")]
    RemoveDisk(disks::RemoveArgs),
    /// Erase a pflex device from a raw disk, so that the disk counts as blank. Refused while its cluster needs it.
    #[command(after_help = "Example:\n  pflex setup wipe-disk /dev/sdb")]
    WipeDisk(disks::WipeArgs),
    /// Add only a metadata manager to a cluster, as a service.
    #[command(after_help = "Example:\n  pflex setup mdm --join TOKEN@10.0.0.1:8001")]
    Mdm {
        #[command(flatten)]
        join: Join,
        /// Join as a spare, which votes only in place of an MDM that has failed.
        #[arg(long)]
        spare: bool,
    },
    /// Add only a storage server to a cluster, as a service.
    #[command(after_help = "Example:\n  pflex setup sds --join TOKEN@10.0.0.1:8001 --device /dev/disk/by-id/nvme-1")]
    Sds {
        #[command(flatten)]
        join: Join,
        /// A blank disk, a device of the cluster, or a file to create where the user pflex may write. Repeatable.
        #[arg(long, value_name = "PATH", required = true)]
        device: Vec<PathBuf>,
        /// Size of newly created device files, like 100GiB.
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        device_size: Option<u64>,
    },
    /// Add only a storage client to a cluster, as a service.
    #[command(after_help = "Example:\n  pflex setup sdc --join file:/root/token")]
    Sdc(Join),
    /// Add only a console to a cluster, as a service.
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
    /// For pflex-smart.service: save what smartctl says about the configured disks, where the server reads it.
    #[command(hide = true, after_help = "Example:\n  pflex setup check-disks")]
    CheckDisks,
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

#[derive(clap::Args, Debug)]
pub(crate) struct DirArg {
    /// Run without systemd, in this directory [default: the package's services, else ~/.local/share/pflex/host].
    #[arg(long)]
    dir: Option<PathBuf>,
}

pub(crate) fn run(verb: Verb, options: &Options, top: TopTarget, trace: Trace) -> Result<(), Failure> {
    let (role, join, spare, devices, size) = match verb {
        Verb::Init(args) => return whole_host::init(args, options, trace),
        Verb::Invite(args) => return invite::run(args, options, top, trace),
        Verb::Join(args) => return whole_host::join(args, options, trace),
        Verb::Start(args) => return start(args, options),
        Verb::Stop(args) => return stop(args, options),
        Verb::SetAddress(args) => return addresses::set(args, options, trace),
        Verb::Disks(args) => return disks::list(args, options, top, trace),
        Verb::AddDisk(args) => return disks::add(args, options, top, trace),
        Verb::GrowDisk(args) => return disks::grow(args, options),
        Verb::ReplaceDisk(args) => return disks::replace(args, options, top, trace),
        Verb::RemoveDisk(args) => return disks::remove(args, options, top, trace),
        Verb::WipeDisk(args) => return disks::wipe(args, options, top, trace),
        Verb::CheckDisks => return block_on(systemd::check_disks()),
        Verb::Trust { file } => return trust::install(&file),
        Verb::GrantDisks => return systemd::grant_disks(),
        Verb::Mounts { role } => return systemd::print_mounts(role),
        Verb::Mdm { join, spare } => (Role::Mdm, join, spare, Vec::new(), None),
        Verb::Sdc(join) => (Role::Sdc, join, false, Vec::new(), None),
        Verb::Mgmt(join) => (Role::Mgmt, join, false, Vec::new(), None),
        Verb::Sds { join, device, device_size } => (Role::Sds, join, false, device, device_size),
    };
    let services = Installation::Services(Account::find()?);
    let mut words = vec![role.to_string(), "--no-start".to_owned()];
    if let Some(address) = &join.address {
        join_flags::check_address(address)?;
        words.push(format!("--address={address}"));
    }
    for device in devices {
        words.push(format!("--device={}", preflight::device_path(&services, &device)?.display()));
    }
    words.extend(size.map(|size| format!("--device-size={size}")).into_iter().chain(spare.then(|| "--spare".into())));
    set_up_service(&services, role, &words, &text_file::secret(&join.join)?, options)
}

/// Sets up one daemon. `words` are the arguments of the command that writes its configuration.
fn set_up_service(
    services: &Installation,
    role: Role,
    words: &[String],
    token: &str,
    options: &Options,
) -> Result<(), Failure> {
    let config = services.config(role);
    let timeout = options.timeout.unwrap_or(STARTUP_TIMEOUT);
    if services.has(role)? {
        eprintln!(
            "{} already exists and is left unchanged; the arguments are ignored because this daemon is already \
             configured",
            config.display()
        );
    } else {
        services.enrol(role, words, Some(token))?;
    }
    // A daemon that was given another address than the host's other daemons is on no network of theirs.
    let networks = addresses::for_new_daemons(services, &[])?;
    let host = services.settings(role)?.advertised_host();
    if host.is_none_or(|host| networks.as_slice().first().is_some_and(|first| first.host == host)) {
        addresses::inherit(services, role, &networks)?;
    }
    services.add_context(role);
    services.start(role, timeout)?;
    services.wait_until_healthy(role, timeout)?;
    eprintln!("{} is running and starts at boot; its configuration is {}", role.unit(), config.display());
    Ok(())
}

/// Does not wait for the cluster, which has no quorum yet when its first host starts.
fn start(args: DirArg, options: &Options) -> Result<(), Failure> {
    let (installation, roles) = configured(args)?;
    let _lock = installation.lock()?;
    if roles.contains(&Role::Sds) {
        disks::warn_of_absent(&installation);
    }
    // One daemon that cannot start must not keep the others down.
    let started = roles.into_iter().map(|role| {
        installation
            .start(role, options.timeout.unwrap_or(STARTUP_TIMEOUT))
            .inspect(|()| eprintln!("{role} is running"))
    });
    let mut failures: Vec<_> = started.filter_map(Result::err).collect();
    let last = failures.pop();
    failures.iter().for_each(|failure| eprintln!("error: {failure}"));
    last.map_or(Ok(()), Err)
}

/// Stops the client before the server, so that IO in flight completes, and the MDM last.
fn stop(args: DirArg, options: &Options) -> Result<(), Failure> {
    let (installation, roles) = configured(args)?;
    let _lock = installation.lock()?;
    roles.into_iter().rev().try_for_each(|role| installation.stop(role, options.timeout))?;
    eprintln!("this host's daemons are stopped; start them with {}", installation.verb("start"));
    Ok(())
}

fn configured(args: DirArg) -> Result<(Installation, Vec<Role>), Failure> {
    let installation = Installation::find(args.dir)?;
    let roles = installation.roles()?;
    if roles.is_empty() {
        let why =
            format!("no daemon is set up: there is no {}, nor any other", installation.config(Role::Mdm).display());
        return Err(Failure::new(Exit::NotFound, why).remedy("give the --dir of `pflex setup init` or `join`"));
    }
    Ok((installation, roles))
}

fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::io("start the runtime", error))?.block_on(work)
}
