//! What `pflex status` shows when no MDM answers: it finds the servers and the clients by itself, and asks them.

use std::{fmt::Write as _, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use pflex_admin::{
    grace::{self, Contacts},
    probe::{self, ProbeResult},
};
use pflex_common::{
    display::{escape, names::without_repeated_kind},
    net::Endpoint,
};
use pflex_proto::pb::{Contact, Directory, Reason};

use super::status::reason;
use crate::{
    base::error::{Exit, Failure},
    cli::env::CommandEnv,
    connection::session::Session,
    local,
    output::{self, Document, Format, Record, Value},
};

const DEFAULT_API_PORT: u16 = 8001;
const DEFAULT_SERVER_PORT: u16 = 9200;
const DEFAULT_CLIENT_PORT: u16 = 8004;
/// A leader that works has answered by then.
const LOOK_AFTER: Duration = Duration::from_millis(500);
/// For finding the daemons. Asking them takes another second at most, so that the command ends within 3 s.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until no MDM accepts a connection and a server hears no leader, which makes a longer wait pointless.
pub(super) async fn confirm(session: &Session) -> (Directory, Failure) {
    let mdms = session.mdm().members();
    let accepts = async |mdm| {
        let connected = tokio::time::timeout(TIMEOUT, session.tls().networks().connect(mdm, None)).await;
        matches!(connected, Ok(Ok(_)))
    };
    loop {
        tokio::time::sleep(LOOK_AFTER).await;
        let (accepted, directory) = tokio::join!(join_all(mdms.iter().map(accepts)), find_directory(session));
        if let Some(directory) = directory.filter(|_| !accepted.contains(&true)) {
            let members = Vec::from_iter(mdms.iter().map(ToString::to_string)).join(", ");
            let what = format!("no MDM leader among {members}: none accepts a connection, and the servers hear none");
            return (directory, Failure::new(Exit::Unreachable, what).remedy("start a majority of the MDMs"));
        }
    }
}

/// Prints nothing unless servers are found that have a grace, and hear no leader either.
pub(super) async fn print(session: &Session, env: &CommandEnv, known: Option<Directory>) -> Result<(), Failure> {
    let directory = match known {
        Some(directory) => Some(directory),
        None => find_directory(session).await,
    };
    // Expires after 0.7: servers of release 0.6.0 have no directory.
    let contacts = directory.map_or_else(|| guess_servers(&session.mdm().members()), Contacts::from);
    let findings = grace::findings(contacts, session.tls()).await;
    if findings.is_empty() {
        return Ok(());
    }
    match env.format(Format::Table) {
        Format::Table | Format::Wide => {
            let mut text = "health:    critical\n".to_owned();
            for Reason { severity, object, cause, remedy, .. } in &findings {
                let line = without_repeated_kind(&format!("{severity}: {object}: {cause}; {remedy}"));
                writeln!(text, "           {}", escape::line(&line)).expect("writing to a string does not fail");
            }
            output::write_styled(&text)
        }
        format @ (Format::Json | Format::Yaml | Format::Csv | Format::Name) => {
            let record = Record::new("cluster")
                .column("health", "HEALTH", "critical")
                .hidden("reasons", Value::List(findings.iter().map(reason).collect()));
            output::print(&Document::One(record), format)
        }
    }
}

/// Returns the servers of a local cluster, or those that `pflex setup` has put beside the MDMs.
fn guess_servers(mdms: &[Endpoint]) -> Contacts {
    let beside = mdms.iter().filter(|mdm| mdm.port() == DEFAULT_API_PORT);
    let beside = beside.map(|mdm| (mdm.host().to_string(), Endpoint::new(mdm.host(), DEFAULT_SERVER_PORT)));
    let local = local::servers_of(mdms);
    let were_active = local.is_some();
    let contact = |(name, port): (String, Endpoint)| Contact { id: 0, name, management: port.to_string() };
    let servers = local.unwrap_or_else(|| beside.collect()).into_iter().map(contact).collect();
    Contacts { servers, were_active, clients: None }
}

/// Returns the directory of the first server that hears no leader. Besides the guessed servers, it tries this host's
/// server, and those that this host's client knows.
async fn find_directory(session: &Session) -> Option<Directory> {
    let mdms = session.mdm().members();
    let tls = session.tls();
    // This host's daemons may belong to another cluster.
    let is_ours = |directory: &Directory| mdms.iter().any(|mdm| directory.mdms.contains(&mdm.to_string()));
    let of_server = async |port: Endpoint| match probe::server(port, TIMEOUT, tls).await {
        ProbeResult::Serving(stats) => stats.directory,
        ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
    };
    let of_any = async |servers: Vec<Contact>| {
        first(servers.iter().filter_map(|it| it.management.parse().ok()).map(of_server)).await
    };
    let of_own_daemons = async |host: String| {
        if let Some(directory) = of_server(Endpoint::new(&host, DEFAULT_SERVER_PORT)).await.filter(is_ours) {
            return Some(directory);
        }
        match probe::client(Endpoint::new(host, DEFAULT_CLIENT_PORT), TIMEOUT, tls).await {
            ProbeResult::Serving(stats) => of_any(stats.directory.filter(is_ours)?.servers).await,
            ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
        }
    };
    let guessed = guess_servers(&mdms);
    let is_set_up = !guessed.were_active && !guessed.servers.is_empty();
    let own_addresses = if is_set_up { if_addrs::get_if_addrs().unwrap_or_default() } else { Vec::new() };
    let own_hosts = own_addresses.iter().filter(|it| !it.is_link_local()).map(|it| it.ip().to_string());
    let search = async {
        tokio::select! {
            Some(directory) = of_any(guessed.servers) => Some(directory),
            Some(directory) = first(own_hosts.map(of_own_daemons)) => Some(directory),
            else => None,
        }
    };
    tokio::time::timeout(TIMEOUT, search).await.ok()?
}

async fn first(searches: impl Iterator<Item = impl Future<Output = Option<Directory>>>) -> Option<Directory> {
    FuturesUnordered::from_iter(searches).filter_map(std::future::ready).next().await
}
