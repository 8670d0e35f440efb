//! `pflex log-level`: shows and changes the log filters of running processes.
//!
//! Requests go through an MDM, which checks the caller's role. If no MDM can forward one, the process is asked
//! directly, and then accepts a change only from the cluster's owner.

use std::time::Duration;

use futures::future;
use pflex_admin::mdm_read;
use pflex_common::net::{Dial as _, Endpoint};
use pflex_proto::pb::{
    Addresses, ComponentKind, LogFilterRequest, ProcessLogFilterRequest, process_client::ProcessClient,
};

use super::{CommandEnv, Target};
use crate::{
    base::error::{Exit, Failure},
    connection::{
        lists::list_all,
        session::{Freshness, Session},
        status::fetch_status,
    },
    output::{Document, Record, Value},
};

/// Timeout for asking one process for its log filter; all are asked concurrently.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Processes are listed with stale reads, so that the command also works without a leader.
const STALE: Freshness = Freshness::Stale;

#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "A filter is a level (error, warn, info, debug, trace), or a list of levels per module. It lasts\n\
                  until the process exits; PFLEX_LOG sets the filter at startup. A change requires the operator\n\
                  role and is recorded as an event.\n\n\
                  Examples:\n  \
                  pflex log-level\n  \
                  pflex log-level debug --of sds1\n  \
                  pflex log-level info,pflex_mdm=debug\n  \
                  pflex log-level --reset"
)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) target: Target,
    /// The new log filter [default: show the current filters].
    filter: Option<String>,
    /// Only this process, such as mdm1, sds1 or sdc1 [default: all].
    #[arg(long, value_name = "PROCESS")]
    of: Option<String>,
    /// Restore the filter that the process started with.
    #[arg(long, conflicts_with = "filter")]
    reset: bool,
}

struct Process {
    kind: ComponentKind,
    name: String,
    address: String,
}

pub(super) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let mut processes = processes(&session).await?;
    if let Some(name) = &args.of {
        processes.retain(|process| process.name == *name);
        if processes.is_empty() {
            return Err(Failure::new(Exit::NotFound, format!("process {name} does not exist"))
                .remedy("list processes with `pflex log-level`"));
        }
    }
    let filter = if args.reset { Some(String::new()) } else { args.filter };
    let answers =
        future::join_all(processes.iter().map(|process| request_filter(process, &session, filter.as_deref()))).await;
    // A rejected filter fails the command, since every process would reject it. An unreachable process gets a row with
    // the error.
    let mut rows = Vec::new();
    for (process, answer) in processes.iter().zip(answers) {
        let (filter, why) = match answer {
            Ok(filter) => (Value::from(filter), String::new()),
            Err(failure) if failure.exit() == Exit::Usage => return Err(failure),
            Err(failure) if failure.exit() == Exit::NotAllowed && filter.is_some() => return Err(failure),
            Err(failure) => (Value::Null, failure.to_string()),
        };
        let row = Record::new(&process.name).sorted_by(format!("{} {}", i32::from(process.kind), process.name));
        let row = row.column("process", "PROCESS", &process.name);
        rows.push(row.column("filter", "FILTER", filter).column("why", "PROBLEM", why));
    }
    env.print(&Document::List("processes", rows))
}

async fn processes(session: &Session) -> Result<Vec<Process>, Failure> {
    let members = fetch_status(session, STALE).await?.members;
    let process = |kind, name: String, addresses: Option<Addresses>, port: fn(Addresses) -> String| Process {
        kind,
        name,
        address: addresses.map(port).unwrap_or_default(),
    };
    let mdms = members
        .into_iter()
        .map(|mdm| process(ComponentKind::Mdm, format!("mdm{}", mdm.id), mdm.addresses, |at| at.api));
    let servers = mdm_read!(session, "list servers", STALE, Admin.list_sds(list_all(STALE)))?.sds;
    let servers = servers
        .into_iter()
        .filter_map(|row| row.sds)
        .map(|sds| process(ComponentKind::Sds, sds.name, sds.addresses, |at| at.control));
    let clients = mdm_read!(session, "list clients", STALE, Admin.list_sdcs(list_all(STALE)))?.sdcs;
    let clients = clients
        .into_iter()
        .filter_map(|row| row.sdc)
        .map(|sdc| process(ComponentKind::Sdc, sdc.name, sdc.addresses, |at| at.control));
    Ok(mdms.chain(servers).chain(clients).collect())
}

/// Returns the log filter of a process, after changing it to `filter` if that is given.
async fn request_filter(process: &Process, session: &Session, filter: Option<&str>) -> Result<String, Failure> {
    let what = format!("query the log level of {}", process.name);
    let request = ProcessLogFilterRequest {
        kind: process.kind.into(),
        name: process.name.clone(),
        filter: filter.unwrap_or_default().to_owned(),
    };
    // Any MDM forwards log filter requests, not only the leader. `Linearizable` is used only for its retries, which
    // give a slow process more time.
    let forwarded = match filter {
        Some(_) => session.run(&what, async |admin| admin.set_log_filter(request).await).await,
        None => mdm_read!(session, &what, Freshness::Linearizable, LogFilters.show(request)),
    };
    let not_forwarded = match forwarded {
        Ok(reply) if reply.unreachable.is_empty() => return Ok(reply.filter),
        Ok(reply) => Failure::new(Exit::Unreachable, format!("{what}: {}", reply.unreachable)),
        Err(failure) if matches!(failure.exit(), Exit::Usage | Exit::NotAllowed) => return Err(failure),
        Err(failure) => failure,
    };
    let answer = request_filter_directly(process, session, filter).await;
    answer.map_err(|failure| if failure.exit() == Exit::Usage { failure } else { not_forwarded })
}

async fn request_filter_directly(
    Process { name, address, .. }: &Process,
    session: &Session,
    filter: Option<&str>,
) -> Result<String, Failure> {
    let what = format!("query the log level of {name}");
    let endpoint = address.parse::<Endpoint>();
    let endpoint = endpoint.map_err(|_| {
        Failure::new(
            Exit::Unreachable,
            format!("{what}: it has not registered with the MDMs, so its address is unknown"),
        )
    })?;
    let mut client = ProcessClient::new(endpoint.channel(session.tls()));
    let request = LogFilterRequest { filter: filter.map(ToOwned::to_owned), requested_by: String::new() };
    match tokio::time::timeout(PROCESS_TIMEOUT, client.log_filter(session.trace().attach(request))).await {
        Ok(answer) => answer.map(|reply| reply.into_inner().filter).map_err(|status| Failure::status(what, status)),
        Err(_) => Err(Failure::new(Exit::TimedOut, format!("{what}: no answer from {address}"))),
    }
}
