//! `pflex volume differences` and `keep-replicas`: list the chunks whose replicas differ, and resolve them.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::{
    health::Code,
    ids::PgId,
    pb::{Difference, DifferingRange, KeepReplicasRequest, ListDifferencesRequest},
};

use super::CommandEnv;
use crate::{
    base::{
        error::{Exit, Failure},
        units::{format_size, parse_size},
    },
    cli::{help::name_completion::NameKind, shared::view::WatchArgs},
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_TIMEOUT: Duration = Duration::from_secs(3600);
/// The offsets that a table shows of one chunk.
const MAX_SHOWN: usize = 4;

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct ListArgs {
    /// A volume or snapshot [default: all].
    #[arg(add = NameKind::Volumes.candidates())]
    name: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
}

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct KeepArgs {
    #[arg(add = NameKind::Volumes.candidates())]
    name: String,
    /// The server whose replicas are right.
    #[arg(add = NameKind::Servers.candidates())]
    server: String,
    /// Only from this offset on, a multiple of 1 MiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    offset: Option<u64>,
    /// Only for this length, a multiple of 1 MiB [default: to the end].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    length: Option<u64>,
    /// Wait until the replicas are equal.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(super) async fn list(args: ListArgs, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let name = args.name.unwrap_or_default();
    let show = async || {
        // Read first, so that a comparison which ends meanwhile has its results in the list.
        let status = fetch_status(session, Freshness::Linearizable).await?;
        env.print(&Document::List("differences", fetch(session, &name).await?.iter().map(record).collect()))?;
        for reason in status.reasons.iter().filter(|reason| reason.known_code() == Some(Code::ReplicasUnverified)) {
            eprintln!("warning: the list may be incomplete: {}: {}", reason.object, reason.why);
        }
        Ok(())
    };
    args.watch.repeat(show).await
}

pub(super) async fn keep(args: KeepArgs, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let KeepArgs { name, server, offset, length, wait, confirm } = args;
    if length == Some(0) {
        return Err(Failure::new(Exit::Usage, "--length must not be 0").remedy("leave it out to reach the end"));
    }
    let what = format!("keep the replicas of volume {name} on {server}");
    let range = match (offset, length) {
        (None, None) => String::new(),
        (Some(offset), None) => format!(" from offset {offset} on"),
        (offset, Some(length)) => format!(" in {} from offset {}", format_size(length), offset.unwrap_or(0)),
    };
    let action = format!(
        "overwrite the differing replicas of volume {name}{range}, and of its snapshots and clones, with those of \
         server {server} (unmount the volume first)"
    );
    let request = KeepReplicasRequest {
        request: None,
        volume: name.clone(),
        sds: server.clone(),
        offset_bytes: offset.unwrap_or(0),
        length_bytes: length.unwrap_or(0),
    };
    let keep = async |session: &Session| session.change(&what, Admin::keep_replicas, request).await;
    let Some(reply) = run_confirmed(session, confirm, &action, &name, keep).await? else { return Ok(()) };
    eprintln!("keeping the replicas of {server} for {} chunks; the volume must stay unmounted meanwhile", reply.chunks);
    let deadline = Instant::now() + env.options.timeout.unwrap_or(WAIT_TIMEOUT);
    loop {
        let left = fetch(session, &name).await?;
        let open = left.iter().filter(|difference| difference.keeping.is_empty()).count();
        if !wait || open == left.len() {
            if open > 0 {
                eprintln!("{open} other chunks of {name} still differ; see `pflex volume differences {name}`");
            }
            return Ok(());
        }
        if Instant::now() >= deadline {
            let why = format!("{what}: {} chunks are not overwritten yet", left.len() - open);
            return Err(Failure::new(Exit::TimedOut, why).remedy("all replicas must be in sync; see `pflex status`"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn fetch(session: &Session, volume: &str) -> Result<Vec<Difference>, Failure> {
    let mut all: Vec<Difference> = Vec::new();
    loop {
        let request = ListDifferencesRequest {
            volume: volume.to_owned(),
            after_vtree_id: all.last().map_or(0, |last| last.vtree_id),
            after_offset_bytes: all.last().map_or(0, |last| last.offset_bytes),
        };
        let page = mdm_read!(session, "list differences", Freshness::Linearizable, Topology.list_differences(request))?;
        all.extend(page.differences);
        if !page.more {
            return Ok(all);
        }
    }
}

fn record(difference: &Difference) -> Record {
    let Difference { volume, offset_bytes, ranges, pg, servers, keeping, .. } = difference;
    let range = |range: &DifferingRange| {
        Value::Object(vec![("offset", Value::Bytes(range.offset_bytes)), ("length", Value::Bytes(range.length_bytes))])
    };
    let shown = ranges.iter().take(MAX_SHOWN).map(|range| range.offset_bytes.to_string());
    let shown: Vec<String> = shown.chain((ranges.len() > MAX_SHOWN).then(|| "...".to_owned())).collect();
    // In whole MiB, as `--offset` takes it.
    let chunk = Value::Labelled(Box::new(Value::Bytes(*offset_bytes)), format!("{}MiB", offset_bytes >> 20));
    Record::new(volume)
        .column("volume", "VOLUME", volume)
        .column("offset", "CHUNK AT", chunk)
        .column("bytes", "DIFFERING", Value::Bytes(ranges.iter().map(|range| range.length_bytes).sum()))
        .column(
            "ranges",
            "AT BYTE OFFSETS",
            Value::Labelled(Box::new(Value::List(ranges.iter().map(range).collect())), shown.join(",")),
        )
        .column("servers", "SERVERS", Value::List(servers.iter().cloned().map(Value::Text).collect()))
        .column("keeping", "KEEPING", if keeping.is_empty() { Value::Null } else { keeping.into() })
        .hidden("pg", pg.as_ref().map(|pg| PgId::from(pg).to_string()).unwrap_or_default())
}
