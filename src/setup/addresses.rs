//! A host's addresses in its daemons' configurations, and `pflex setup set-address`.

use std::{
    collections::BTreeSet,
    net::{TcpStream, ToSocketAddrs as _},
    time::{Duration, Instant},
};

use pflex_admin::members::MembershipChange;
use pflex_common::{
    host_addresses::{HostAddress, HostAddresses, NETWORKS},
    net::Endpoint,
};
use pflex_proto::pb::{AddNodeRequest, ClusterMember};
use toml::{Table, Value};

use super::{DirArg, STARTUP_TIMEOUT, configured, installation::Installation};
use crate::{
    args::options::Options,
    base::{
        error::{Exit, Failure},
        role::Role,
        text_file,
        trace::Trace,
    },
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    daemon::{config_check, join_flags::check_address},
    steps::members::advance,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
pub(crate) struct SetArgs {
    /// One address for each network. HOST=clients and HOST=replication are for only that traffic.
    #[arg(value_name = "HOST", required = true)]
    addresses: Vec<HostAddress>,
    #[command(flatten)]
    dir: DirArg,
}

/// Each step can be repeated, so an interrupted run is simply run again.
pub(super) fn set(args: SetArgs, options: &Options, trace: Trace) -> Result<(), Failure> {
    let networks = checked(&args.addresses)?;
    let timeout = options.timeout.unwrap_or(STARTUP_TIMEOUT);
    let address = args.addresses.first().map(|first| first.host.as_str()).unwrap_or_default();
    check_address(address)?;
    let (installation, roles) = configured(args.dir)?;
    let _lock = installation.lock()?;
    let former = former_host(&installation, &roles, address)?;
    if roles.contains(&Role::Mdm) {
        check_is_no_copy(&installation)?;
    }
    let moved = former.as_deref().map(|former| (former, address));
    let texts =
        roles.iter().map(|role| edited(&installation, *role, moved, &networks)).collect::<Result<Vec<_>, _>>()?;
    // The console's file is first, because only the others tell a repeated run the former address.
    for (role, text) in roles.iter().zip(texts).rev().filter_map(|(role, text)| Some((*role, text?))) {
        installation.stop(role, options.timeout)?;
        installation.write_config(role, &text)?;
    }
    installation.add_context(roles[0]);
    roles.iter().try_for_each(|role| installation.start(*role, timeout))?;
    if roles.contains(&Role::Mdm) {
        let settings = installation.settings(Role::Mdm)?;
        let id = settings.parse::<Table>()?.get("id").and_then(Value::as_integer).unwrap_or_default().unsigned_abs();
        let api_address = settings.advertised("api").map(|(_, api)| api.to_string()).unwrap_or_default();
        let request = AddNodeRequest { id, api_address, moves: true, if_not_member: true, ..AddNodeRequest::default() };
        installation.with_cluster(address, trace, async |session| {
            move_mdm(session, request, former.is_some(), timeout).await
        })?;
    }
    roles.iter().try_for_each(|role| installation.wait_until_healthy(*role, timeout))?;
    eprintln!("this host is at {}", Vec::from_iter(args.addresses.iter().map(ToString::to_string)).join(", "));
    Ok(())
}

/// Returns the networks for `init` and `join`: those given, or else those of the daemons that are set up.
pub(super) fn for_new_daemons(installation: &Installation, given: &[HostAddress]) -> Result<HostAddresses, Failure> {
    let mut networks = checked(given)?;
    for role in installation.roles()? {
        let own = installation.settings(role)?.networks;
        if given.len() < 2 && own.are_several() {
            networks = own;
        } else if given.len() > 1 && own != networks && (own.are_several() || installation.is_running(role)) {
            let why = format!("--address cannot be applied: the {role} is set up with other networks");
            return Err(Failure::new(Exit::Conflict, why).remedy(format!("run {}", installation.verb("set-address"))));
        }
    }
    Ok(networks)
}

/// Gives the host's networks to a daemon that has none and does not run yet.
pub(super) fn inherit(installation: &Installation, role: Role, networks: &HostAddresses) -> Result<(), Failure> {
    if !networks.are_several() || installation.settings(role)?.networks.are_several() || installation.is_running(role) {
        return Ok(());
    }
    edited(installation, role, None, networks)?.map_or(Ok(()), |text| installation.write_config(role, &text))
}

/// Returns the one host other than `address` that this host's ports advertise, if any.
fn former_host(installation: &Installation, roles: &[Role], address: &str) -> Result<Option<String>, Failure> {
    let mut hosts = BTreeSet::new();
    for role in roles {
        let settings = installation.settings(*role)?;
        let ports = role.ports().iter().filter_map(|(port, _)| settings.advertised(port));
        hosts.extend(ports.filter(|(_, at)| !at.is_local()).map(|(_, at)| at.host().to_owned()));
    }
    let has_peers = roles.iter().any(|role| matches!(role, Role::Mdm | Role::Sds));
    let is_local = Endpoint::new(address, 0).is_local() || (hosts.is_empty() && has_peers);
    hosts.remove(address);
    let why = match hosts.len() {
        _ if is_local => "a host cannot move to or from the loopback".to_owned(),
        0 | 1 => return Ok(hosts.pop_first()),
        _ => format!("this host's ports are on several addresses: {}", Vec::from_iter(hosts).join(", ")),
    };
    Err(Failure::new(Exit::Conflict, why).remedy("edit its configurations"))
}

/// Returns a daemon's new configuration, if it differs. `moved` is the former and the new host of its ports.
fn edited(
    installation: &Installation,
    role: Role,
    moved: Option<(&str, &str)>,
    networks: &HostAddresses,
) -> Result<Option<String>, Failure> {
    let path = installation.config(role);
    let invalid = |why: String| Failure::new(Exit::Conflict, format!("{} would be invalid: {why}", path.display()));
    let before = text_file::read("configuration", &path)?;
    let text = edit(&before, moved, networks).map_err(|error| invalid(error.to_string()))?;
    if text.parse::<Table>().ok() == before.parse().ok() {
        return Ok(None);
    }
    match config_check::check(&path, &text, Some(role)).1.into_iter().find(|problem| !problem.is_warning) {
        Some(problem) => Err(invalid(problem.message)),
        None => Ok(Some(text)),
    }
}

/// The first address is left to the caller, which has more to say about it.
fn checked(given: &[HostAddress]) -> Result<HostAddresses, Failure> {
    given.iter().skip(1).try_for_each(|address| check_address(&address.host))?;
    given
        .first()
        .filter(|first| Endpoint::new(&first.host, 0).is_wildcard())
        .map_or(Ok(()), |it| check_address(&it.host))?;
    let networks = HostAddresses::new(given.to_vec());
    let networks = networks.map_err(|why| Failure::new(Exit::Usage, format!("--address: {why}")))?;
    super::subnets::check(given).map(|()| networks)
}

/// A copy of an MDM must not even start, because it could vote in place of the original (safety rule S18).
fn check_is_no_copy(installation: &Installation) -> Result<(), Failure> {
    let Some((_, api)) = installation.settings(Role::Mdm)?.advertised("api") else { return Ok(()) };
    let mut former = api.to_string().to_socket_addrs().into_iter().flatten();
    if check_address(api.host()).is_err() && former.any(|at| TcpStream::connect_timeout(&at, CONNECT_TIMEOUT).is_ok()) {
        return Err(Failure::new(
            Exit::Conflict,
            format!("another host answers at {api}, the address of this host's MDM"),
        )
        .remedy("if this host is a copy of that one, reinstall it; otherwise renumber that one first"));
    }
    Ok(())
}

/// Keeps the operator's comments, unless the key is written over several lines.
fn edit(text: &str, moved: Option<(&str, &str)>, networks: &HostAddresses) -> Result<String, toml::de::Error> {
    let mut text = text.to_owned();
    for (quote, (former, new)) in ['"', '\''].into_iter().filter_map(|quote| Some((quote, moved?))) {
        text = text.replace(&format!("{quote}{former}:"), &format!("{quote}{new}:"));
    }
    let mut key = Table::new();
    key.extend(networks.are_several().then(|| (NETWORKS.to_owned(), Value::from(networks.to_texts()))));
    let mut wanted: Table = text.parse()?;
    wanted.remove(NETWORKS);
    wanted.extend(key.clone());
    let lines = text.split_inclusive('\n').filter(|line| line.split('=').next().map(str::trim) != Some(NETWORKS));
    let edited = key.to_string() + &String::from_iter(lines);
    Ok(if edited.parse::<Table>().is_ok_and(|found| found == wanted) { edited } else { wanted.to_string() })
}

/// Has the leader record the MDM's address. The leader cannot reach an MDM that is still starting.
async fn move_mdm(
    session: &Session,
    request: AddNodeRequest,
    has_moved: bool,
    timeout: Duration,
) -> Result<(), Failure> {
    let change = MembershipChange::Add(request.clone());
    let started = Instant::now();
    loop {
        // The first host's configuration names only its own MDM. That one hears from no leader until it has moved, so
        // it cannot redirect, but it knows the members. If it does not answer, the next call says why.
        if let Ok(status) = fetch_status(session, Freshness::Stale).await {
            session.mdm().learn_members(0, apis_after_move(&status.members, &request)).await;
        }
        match advance(session, &change).await {
            Ok(_) => return Ok(()),
            // The certificate of an external CA gives no rights.
            Err(failure) if failure.exit() == Exit::NotAllowed => {
                return if has_moved {
                    Err(failure.remedy("replace this MDM with `pflex mdm replace`"))
                } else {
                    Ok(())
                };
            }
            Err(failure) if started.elapsed() > timeout => {
                return Err(
                    failure.remedy("the other MDMs need a quorum, and release 0.6.0; then run this command again")
                );
            }
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Returns the members' API addresses, with the new one of the MDM that moves.
fn apis_after_move(members: &[ClusterMember], moved: &AddNodeRequest) -> Vec<Endpoint> {
    let others = members.iter().filter(|member| member.id != moved.id);
    let others = others.filter_map(|member| Some(&member.addresses.as_ref()?.api));
    others.chain([&moved.api_address]).filter_map(|api| api.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Addresses;

    use super::*;

    #[test]
    fn the_leader_is_sought_among_all_members_but_not_at_the_former_address() {
        let member = |id| {
            let addresses = Some(Addresses { api: format!("10.0.0.{id}:8001"), ..Addresses::default() });
            ClusterMember { id, addresses, ..ClusterMember::default() }
        };
        let moved = AddNodeRequest { id: 1, api_address: "10.0.0.11:8001".into(), ..AddNodeRequest::default() };
        let expected = ["10.0.0.2", "10.0.0.3", "10.0.0.11"].map(|host| Endpoint::new(host, 8_001));
        assert_eq!(apis_after_move(&[1, 2, 3].map(member), &moved), expected);
    }

    #[test]
    fn an_edit_moves_only_this_host_and_keeps_the_comments() {
        let text = "# mine\nmdm = [\"10.0.0.2:8001\", \"10.0.0.21:8001\"]\n[join]\napi = '10.0.0.2:8001' # here\n";
        let two = HostAddresses::parse(&["a", "b=replication"]).unwrap();
        let one = HostAddresses::default();
        let moved = edit(text, Some(("10.0.0.2", "a")), &two).unwrap();
        let expected = "# mine\nmdm = [\"a:8001\", \"10.0.0.21:8001\"]\n[join]\napi = 'a:8001' # here\n";
        assert_eq!(moved, format!("networks = [\"a\", \"b=replication\"]\n{expected}"));
        assert_eq!(edit(&moved, None, &one).unwrap(), expected);
        assert_eq!(edit("networks = [\n\"a\",\n\"b\"]\nid = 1\n", None, &one).unwrap(), "id = 1\n");
    }
}
