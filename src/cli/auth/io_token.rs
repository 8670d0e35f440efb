//! `pflex token`: lists and audits the IO tokens that the MDM leader issued.

use std::cell::Cell;

use clap::Subcommand;
use pflex_admin::mdm_read;
use pflex_proto::pb::{
    AuditTokensReply, AuditTokensRequest, BadTokens, BadTokensRow, ListBadTokensRequest, ListTokensRequest, TokenRow,
};

use crate::{
    base::error::{Exit, Failure},
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{lookup::Names, view::ViewArgs},
    },
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
};

const DEFAULT_LIMIT: u32 = 100;

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List the newest IO tokens.
    #[command(after_help = "Example:\n  pflex token list --volume demo --limit 10")]
    List {
        /// Only IO tokens for this volume.
        #[arg(long, value_name = "NAME", add = NameKind::Volumes.candidates())]
        volume: Option<String>,
        /// Maximum number of IO tokens to list.
        #[arg(long, default_value_t = DEFAULT_LIMIT, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show an IO token.
    #[command(after_help = "Example:\n  pflex token show 1042")]
    Show {
        id: u64,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// List the senders of tokens that storage servers rejected, with counts by reason.
    ///
    /// The client name is the one the sender claimed. Legitimate clients can send expired and revoked tokens after an
    /// outage, but never forged, replayed or foreign ones. Each sender causes at most one event per minute.
    #[command(after_help = "Example:\n  pflex token refused")]
    Refused {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Verify the hash chain of the retained token records; fail if a record was changed, added or removed.
    ///
    /// Records are retained for 10 minutes after their token expires. `head` is the newest hash: store it elsewhere to
    /// prove later which tokens were issued before it.
    #[command(after_help = "Example:\n  pflex token audit")]
    Audit {
        #[command(flatten)]
        view: ViewArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List { volume, limit, view } => {
            view.show(env, async || {
                let fresh = view.freshness();
                let volume_id = match &volume {
                    Some(name) => volume_id(&session, fresh, name).await?,
                    None => 0,
                };
                let request = ListTokensRequest { volume_id, limit, ..ListTokensRequest::default() };
                Ok(Document::List("tokens", rows(&session, "list IO tokens", fresh, request).await?))
            })
            .await
        }
        Verb::Show { id, view } => {
            view.show(env, async || {
                let request = ListTokensRequest { token_id: id, limit: 1, ..ListTokensRequest::default() };
                let found = rows(&session, &format!("show IO token {id}"), view.freshness(), request).await?;
                let missing = || {
                    Failure::new(
                        Exit::NotFound,
                        format!("IO token {id} does not exist, or its audit record has expired"),
                    )
                };
                found.into_iter().next().map(Document::One).ok_or_else(missing)
            })
            .await
        }
        Verb::Refused { view } => {
            view.show(env, async || {
                let fresh = view.freshness();
                let request = ListBadTokensRequest { stale: fresh.is_stale() };
                let reply = mdm_read!(session, "list refused IO tokens", fresh, RefusedTokens.list(request))?;
                let sdcs = Names::sdcs(&session, fresh).await?;
                let sds = Names::sds(&session, fresh).await?;
                let rows = reply.rows.iter().map(|row| refused_record(row, &sdcs, &sds, reply.log_time_ms));
                Ok(Document::List("sources of refused IO tokens", rows.collect()))
            })
            .await
        }
        Verb::Audit { view } => {
            let broken_at = Cell::new(0);
            view.show(env, async || {
                let fresh = view.freshness();
                let request = AuditTokensRequest { stale: fresh.is_stale() };
                let reply = mdm_read!(session, "audit the IO tokens", fresh, Tokens.audit(request))?;
                broken_at.set(reply.broken_at);
                Ok(Document::One(audit_record(&reply)))
            })
            .await?;
            match broken_at.get() {
                0 => Ok(()),
                id => Err(Failure::new(
                    Exit::Failed,
                    format!(
                        "the hash chain of the IO token audit records breaks at token {id}: a record was altered \
                         or is missing"
                    ),
                )),
            }
        }
    }
}

async fn rows(
    session: &Session,
    what: &str,
    fresh: Freshness,
    request: ListTokensRequest,
) -> Result<Vec<Record>, Failure> {
    let sdcs = Names::sdcs(session, fresh).await?;
    let request = ListTokensRequest { stale: fresh.is_stale(), ..request };
    let reply = mdm_read!(session, what, fresh, Tokens.list(request))?;
    Ok(reply.tokens.iter().map(|row| record(row, &sdcs, reply.log_time_ms)).collect())
}

/// The output row for the IO tokens rejected from one client and address. The row that sums up all remaining senders
/// has neither.
fn refused_record(row: &BadTokensRow, sdcs: &Names, sds: &Names, now_log_ms: u64) -> Record {
    let BadTokens { sdc_id, address, forged, expired, revoked, replayed, foreign, unknown_key } =
        row.refused.clone().unwrap_or_default();
    let sdc = if address.is_empty() { String::new() } else { sdcs.name_of(sdc_id) };
    Record::new(format!("{sdc}@{address}"))
        .column("sdc", "SDC", sdc)
        .column("address", "ADDRESS", address)
        .column("forged", "FORGED", forged)
        .column("replayed", "REPLAYED", replayed)
        .column("foreign", "FOREIGN", foreign)
        .column("unknown_key", "UNKNOWN KEY", unknown_key)
        .column("expired", "EXPIRED", expired)
        .column("revoked", "REVOKED", revoked)
        .column("by", "LAST BY", sds.name_of(row.sds_id))
        .column("since_last_ms", "LAST MS AGO", now_log_ms.saturating_sub(row.last_log_ms))
        .hidden("first_log_ms", row.first_log_ms)
        .hidden("last_log_ms", row.last_log_ms)
}

fn audit_record(reply: &AuditTokensReply) -> Record {
    let chain = match reply.broken_at {
        0 => Value::labelled_state("holds", "intact"),
        id => format!("breaks at token {id}").into(),
    };
    Record::new("tokens")
        .column("chain", "CHAIN", chain)
        .column("records", "RECORDS", reply.records)
        .column("oldest_id", "OLDEST", reply.oldest_id)
        .column("newest_id", "NEWEST", reply.newest_id)
        .column("revision", "REVISION", reply.revision)
        .hidden("broken_at", reply.broken_at)
        .wide("anchor", "ANCHOR", &reply.anchor)
        .wide("head", "HEAD", &reply.head)
}

async fn volume_id(session: &Session, fresh: Freshness, name: &str) -> Result<u64, Failure> {
    let what = format!("find volume {name}");
    let reply = mdm_read!(session, &what, fresh, Admin.list_volumes(list_named(fresh, name)))?;
    Ok(expect_one(reply.volumes, "volume", name)?.id)
}

/// The output row of an IO token. Its times are on the Raft log's clock, not the wall clock, so tables show the
/// remaining lifetime; JSON, YAML and CSV add the raw times.
fn record(row: &TokenRow, sdcs: &Names, now_log_ms: u64) -> Record {
    let usage = row.r#use.unwrap_or_default();
    Record::new(row.token_id)
        .column("id", "ID", row.token_id)
        .column("sdc", "SDC", sdcs.name_of(row.sdc_id))
        .column("volume_id", "VOLUME ID", row.volume_id)
        .column("state", "STATE", &row.state)
        .wide("key_id", "KEY", row.key_id)
        .column("remaining_ms", "REMAINING MS", row.expires_log_ms.saturating_sub(now_log_ms))
        .hidden("issued_log_ms", row.issued_log_ms)
        .hidden("expires_log_ms", row.expires_log_ms)
        .column("reads", "READS", usage.reads)
        .column("writes", "WRITES", usage.writes)
        .wide("read_bytes", "READ", Value::Bytes(usage.read_bytes))
        .wide("written_bytes", "WRITTEN", Value::Bytes(usage.written_bytes))
        .wide("from_byte", "FROM BYTE", row.from_byte)
        .wide("to_byte", "TO BYTE", row.to_byte)
        // In per-io mode, these fields name the single operation that the IO token authorizes.
        .wide("device_id", "DEVICE ID", row.device_id)
        .wide("operation_id", "OPERATION ID", row.operation_id)
}
