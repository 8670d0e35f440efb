//! What a host checks before it creates a cluster or spends an invitation. Nothing here changes anything.

use std::{
    io,
    net::TcpListener,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::Duration,
};

use pflex_common::{clock::wall_ms, mdm::CallTimeouts, net::Endpoint, tls_pem_files::SERVER_KEY};
use pflex_proto::{
    ids::ClusterId,
    pb::{CheckJoinReply, CheckJoinRequest},
    rpc,
};
use pflex_sds::{
    daemon::{DeviceFile, check_new_device},
    device::{FileConfig, physical_disk},
    store,
};
use toml::Value;

use super::{disks::survey, installation::Installation};
use crate::{
    base::{
        error::{Exit, Failure},
        role::Role,
        units::{format_duration, format_size},
    },
    daemon::{
        Certificates, JoinTarget, device_entry,
        join_flags::{check_device_path, check_device_size, is_disk, is_same_device},
    },
    host::ports,
};

/// Directories unfit for device files: the systemd unit hides them, or they are emptied when it or the host stops.
const FORBIDDEN_DEVICE_DIRS: [&str; 6] = ["/home", "/root", "/tmp", "/var/tmp", "/run", "/dev/shm"];
/// The default skew at which the cluster's health becomes degraded.
const MAX_CLOCK_SKEW_MS: u64 = 2_000;
const ACCEPT_INTERVAL: Duration = Duration::from_millis(10);
/// The leader needs up to 2 s of an attempt to find that a port is blocked.
const CHECK_TIMEOUTS: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(15), attempt: Duration::from_secs(5) };

/// Fails unless the path exists where the daemon looks for it. Returns it as an absolute and stable path.
pub(super) fn device_path(installation: &Installation, path: &Path) -> Result<PathBuf, Failure> {
    if let (Installation::Services(_), Ok(absolute)) = (installation, std::path::absolute(path))
        && let Some(dir) = FORBIDDEN_DEVICE_DIRS.into_iter().find(|dir| absolute.starts_with(dir))
    {
        let why = format!("--device {}: the service does not see {dir}, or it is not persistent", path.display());
        return Err(Failure::new(Exit::Usage, why).remedy("use a disk, or a directory such as /var/lib/pflex/sds"));
    }
    let path = check_device_path(path)?;
    if let Some(disk) = survey::labelled_disk(&path) {
        let why = format!("{} is only the label of a device", path.display());
        return Err(Failure::new(Exit::Conflict, why).remedy(format!("name the whole disk, {}", disk.display())));
    }
    Ok(survey::stable_path(path))
}

pub(super) fn check_size_applies(named: &[PathBuf], size: Option<u64>) -> Result<(), Failure> {
    if size.is_some() && named.iter().all(|path| is_disk(path)) {
        return Err(Failure::new(Exit::Usage, "--device-size is for files: a disk is used whole"));
    }
    Ok(())
}

/// Fails if one of the disks holds a device of another cluster than `own`, which is `None` before it is created.
pub(super) fn check_cluster(disks: &[PathBuf], own: Option<ClusterId>) -> Result<(), Failure> {
    for path in disks {
        if let Some(device) = survey::device_on(path).filter(|device| Some(device.cluster) != own) {
            let why = format!("{} holds data of another cluster, {}", path.display(), device.cluster);
            return Err(Failure::new(Exit::Conflict, why).remedy(
                "if that cluster runs, join it; if all its hosts were reinstalled, restore it with `pflex setup init \
                 --restore`; if its data is no longer needed, run `pflex setup wipe-disk`",
            ));
        }
    }
    Ok(())
}

/// Fails unless a server could open this device with its data, without the data directory of the former one.
fn check_used_device(path: &Path) -> Result<(), Failure> {
    let refused = |why: &str| Failure::new(Exit::Conflict, format!("device {} is refused: {why}", path.display()));
    let device = store::inspect(&FileConfig::default_layout(path)).map_err(|error| refused(&error.to_string()))?;
    if !device.self_contained {
        return Err(refused("its metadata is in the data directory of its server")
            .remedy("run `pflex device convert` while it is in service there"));
    }
    Ok(())
}

/// Fails unless the server would format each of these devices, or open it with its data; [`check_cluster`] must follow.
/// Returns their paths for the configuration.
pub(super) fn new_devices(
    installation: &Installation,
    named: &[PathBuf],
    size: Option<u64>,
) -> Result<Vec<PathBuf>, Failure> {
    check_device_size(size)?;
    let mut devices: Vec<PathBuf> = Vec::new();
    for path in named {
        let refused = |exit, why: &str| Failure::new(exit, format!("device {}: {why}", path.display()));
        let path = device_path(installation, path)?;
        if devices.iter().any(|other| is_same_device(other, &path)) {
            return Err(refused(Exit::Usage, "this device is named twice"));
        }
        if let Some(other) = devices.iter().find(|other| physical_disk::are_paths_to_one_disk(other, &path)) {
            return Err(refused(Exit::Conflict, &format!("it is another path to {}", other.display()))
                .remedy("name only one path, or the disk's multipath device"));
        }
        if survey::device_on(&path).is_some() {
            check_used_device(&path)?;
            devices.push(path);
            continue;
        }
        let entry = Value::Table(device_entry(&path, size)).try_into::<DeviceFile>();
        let entry = entry.map_err(|error| refused(Exit::Usage, error.message()))?;
        check_new_device(&entry).map_err(|error| Failure::new(Exit::Conflict, error.to_string()))?;
        if let Some(dir) = path.parent().filter(|_| !is_disk(&path)) {
            let test = installation.command("test").arg("-d").arg(dir).args(["-a", "-w"]).arg(dir).status();
            if test.is_ok_and(|status| !status.success()) {
                return Err(refused(Exit::NotAllowed, "the server's user cannot create a file in its directory"));
            }
            let total = rustix::fs::statvfs(dir).map_or(0, |found| found.f_blocks.saturating_mul(found.f_frsize));
            if total > 0 && entry.size_bytes > total {
                let size = format_size(entry.size_bytes);
                let total = format_size(total);
                return Err(refused(Exit::Conflict, &format!("{size} does not fit into its file system of {total}"))
                    .remedy("give a smaller --device-size"));
            }
        }
        devices.push(path);
    }
    Ok(devices)
}

/// Binds the ports that a daemon offers to other hosts. Fails if one of them, or a client's NBD port, is taken.
pub(super) fn bind_ports(role: Role, host: &str) -> Result<Vec<TcpListener>, Failure> {
    if role == Role::Sdc {
        bind(role, &Endpoint::new("127.0.0.1", 8_005))?;
    }
    endpoints(role, host).map(|endpoint| bind(role, &endpoint)).collect()
}

pub(super) fn bind(role: Role, endpoint: &Endpoint) -> Result<TcpListener, Failure> {
    TcpListener::bind(endpoint.to_string()).map_err(|error| {
        if error.kind() != io::ErrorKind::AddrInUse {
            let why = format!("the {role} cannot listen at {endpoint}: {error}");
            return Failure::new(Exit::Usage, why);
        }
        let owner = ports::owner(endpoint.port()).map_or(String::new(), |owner| format!(" by {owner}"));
        let other = if role == Role::Mgmt { ", or give --console" } else { "" };
        Failure::new(Exit::Conflict, format!("the {role} needs port {endpoint}, which is taken{owner}"))
            .remedy(format!("stop that process (`pflex down` stops a local cluster){other}"))
    })
}

fn endpoints(role: Role, host: &str) -> impl Iterator<Item = Endpoint> {
    role.ports().iter().map(move |(_, port)| Endpoint::new(host, *port))
}

/// Asks the leader whether it would admit this daemon, reaches its ports, and has the same time.
pub(super) fn ask_leader(
    installation: &Installation,
    target: &JoinTarget,
    (role, host, name): (Role, &str, &str),
) -> Result<CheckJoinReply, Failure> {
    let listeners = bind_ports(role, host)?;
    let request = CheckJoinRequest {
        token: target.secret(),
        kind: role.kind().into(),
        name: name.to_owned(),
        public_key: interrupted_key(installation, role)?,
        addresses: endpoints(role, host).map(|endpoint| endpoint.to_string()).collect(),
        catalog: None,
    };
    let asked_ms = wall_ms();
    let call = || target.call("join the cluster", CHECK_TIMEOUTS, rpc::Joining::check_join, &request);
    let reply = while_accepting(listeners, call)?;
    check_clock(asked_ms, reply.wall_ms, wall_ms())?;
    if !reply.unreachable.is_empty() {
        let why = format!("the MDM leader cannot connect to {}", reply.unreachable.join(", "));
        return Err(Failure::new(Exit::Unreachable, why)
            .remedy("open these ports in the firewall, or give an --address that other hosts can reach"));
    }
    Ok(reply)
}

/// Returns the public key of an interrupted join, which may already have a token of the invitation; else nothing.
pub(super) fn interrupted_key(installation: &Installation, role: Role) -> Result<Vec<u8>, Failure> {
    let certificates = Certificates::in_data_dir(&installation.data_dir(role));
    let key = certificates.dir().join(SERVER_KEY).exists().then(|| certificates.load_or_create_key()).transpose()?;
    Ok(key.map(|key| key.public_key_raw().to_vec()).unwrap_or_default())
}

/// Closes each connection at once. After a reinstallation, the cluster's calls to the former daemons would otherwise fill
/// the queues, and this command would wait for an answer from its own port.
fn while_accepting<T>(listeners: Vec<TcpListener>, work: impl FnOnce() -> T) -> T {
    let (done, is_done) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            let usable = Vec::from_iter(listeners.iter().filter(|it| it.set_nonblocking(true).is_ok()));
            while is_done.recv_timeout(ACCEPT_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                usable.iter().for_each(|listener| listener.incoming().map_while(Result::ok).for_each(drop));
            }
        });
        let _done = done;
        work()
    })
}

/// The leader read its clock between the question and the answer, so a slow call is never taken for a skew.
fn check_clock(asked_ms: u64, leader_ms: u64, answered_ms: u64) -> Result<(), Failure> {
    let ahead = asked_ms.saturating_sub(leader_ms);
    let behind = leader_ms.saturating_sub(answered_ms);
    let (skew, side) = if ahead > behind { (ahead, "ahead of") } else { (behind, "behind") };
    if skew <= MAX_CLOCK_SKEW_MS {
        return Ok(());
    }
    let skew = format_duration(Duration::from_millis(skew));
    Err(Failure::new(Exit::Conflict, format!("this host's clock is {skew} {side} the MDM leader's"))
        .remedy("set up NTP on both hosts"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_of_a_port_under_test_is_not_left_waiting() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut caller = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(while_accepting(vec![listener], || io::Read::read(&mut caller, &mut [0]).unwrap()), 0);
    }

    #[test]
    fn a_wrong_clock_is_refused_but_a_slow_answer_is_not() {
        assert!(check_clock(100_000, 130_000, 160_000).is_ok());
        assert!(check_clock(100_000, 100_000 - MAX_CLOCK_SKEW_MS, 100_010).is_ok());
        let refusal = |leader_ms| check_clock(100_000, leader_ms, 100_010).unwrap_err().to_string();
        assert!(refusal(40_000).contains("ahead of the MDM leader's"));
        assert!(refusal(160_000).contains("behind the MDM leader's"));
    }
}
