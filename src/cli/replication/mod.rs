//! `pflex replication`: asynchronous replication of groups of volumes to a peer cluster.

pub(super) mod output_record;
pub(super) mod peer;
mod role_changes;

use std::{ops::ControlFlow, time::Duration};

use clap::Subcommand;
use output_record::record;
use pflex_admin::{Admin, mdm_read};
use pflex_common::clock::wall_ms;
use pflex_proto::pb::{
    ChangeReplicationRequest, CloneStandbyRequest, CreateReplicationRequest, Replication, ReplicationReference,
    ReplicationRole, Volume, VolumeToReplicate,
};

use super::{
    CommandEnv,
    help::name_completion::NameKind,
    shared::{
        existing::Differences,
        transfer_fields as fields,
        transfer_wait::{Pending, Wait},
        view::ViewArgs,
    },
    snapshot,
};
use crate::{
    base::{
        error::Failure,
        units::{format_duration, format_size, parse_duration, parse_name_and_value, parse_rate},
    },
    connection::{
        lists::{expect_one, list_all, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

const FRESH: Freshness = Freshness::Linearizable;

#[derive(clap::Args, Debug)]
pub(super) struct ReplicationName {
    #[arg(add = NameKind::Replications.candidates())]
    name: String,
}

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Replicate volumes to a peer, as one consistency group.
    #[command(after_help = "Example:\n  pflex replication create shop db wal --peer munich --rpo 15s --wait")]
    Create(CreateArgs),
    /// List the replications, with their lag.
    #[command(after_help = "Example:\n  pflex replication list --watch")]
    List(ViewArgs),
    /// Show a replication.
    #[command(after_help = "Example:\n  pflex replication show shop")]
    Show {
        #[command(flatten)]
        replication: ReplicationName,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// On the primary: change the objective, the bandwidth limit or the volumes.
    #[command(after_help = "Example:\n  pflex replication set shop --rpo 1m --add logs")]
    #[command(group = clap::ArgGroup::new("change").multiple(true).required(true))]
    Set {
        #[command(flatten)]
        replication: ReplicationName,
        /// The recovery point objective, from 15s to 24h.
        #[arg(long, group = "change", value_name = "TIME", value_parser = parse_duration)]
        rpo: Option<Duration>,
        /// Maximum bytes per second on the link, like 10MiB; 0 for no limit.
        #[arg(long, group = "change", value_name = "RATE", value_parser = parse_rate)]
        bandwidth: Option<u64>,
        /// Add a volume to the group. Repeatable.
        #[arg(long, group = "change", value_name = "VOLUME[=STANDBY-NAME]", value_parser = parse_volume)]
        #[arg(add = NameKind::Volumes.candidates())]
        add: Vec<VolumeToReplicate>,
        /// Remove a volume from the group. The standby keeps its copy, as an ordinary volume. Repeatable.
        #[arg(long, group = "change", value_name = "VOLUME", add = NameKind::Volumes.candidates())]
        remove: Vec<String>,
    },
    /// On the primary: stop sending until `resume`. The lag grows meanwhile.
    #[command(after_help = "Example:\n  pflex replication pause shop")]
    Pause(ReplicationName),
    /// On the primary: resume a paused replication. Only the changes are sent.
    #[command(after_help = "Example:\n  pflex replication resume shop")]
    Resume(ReplicationName),
    /// Delete this cluster's side of a replication. The volumes are kept; on the standby they become writable.
    #[command(after_help = "Example:\n  pflex replication delete shop --yes")]
    Delete {
        #[command(flatten)]
        replication: ReplicationName,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// On the standby: create writable clones at the newest recovery point, while replication continues.
    #[command(after_help = "Example:\n  pflex replication test shop --suffix -drill")]
    Test {
        #[command(flatten)]
        replication: ReplicationName,
        /// Each clone is named after its volume, followed by this.
        #[arg(long, default_value = "-test", allow_hyphen_values = true)]
        suffix: String,
    },
    /// On the primary: send the last changes and swap the roles, without losing data. Unmap the volumes first.
    #[command(after_help = "Example:\n  pflex replication switchover shop --wait")]
    Switchover {
        #[command(flatten)]
        replication: ReplicationName,
        /// Wait until the peer is the primary.
        #[arg(long)]
        wait: bool,
    },
    /// On the standby: become the primary without asking the peer. Writes after the newest recovery point are missing.
    /// Also cancels a switchover.
    #[command(after_help = "Examples:\n  pflex replication failover shop --dry-run\n  \
                            pflex replication failover shop --yes")]
    Failover {
        #[command(flatten)]
        replication: ReplicationName,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// In a split brain: make this side the standby. Its present data is kept in snapshots. Unmap the volumes first.
    #[command(after_help = "Example:\n  pflex replication demote shop --discard-changes")]
    Demote {
        #[command(flatten)]
        replication: ReplicationName,
        /// Demote even if this side was written after the common recovery point.
        #[arg(long)]
        discard_changes: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(clap::Args, Debug)]
pub(super) struct CreateArgs {
    /// The replication's name on both clusters.
    name: String,
    #[arg(required = true, value_name = "VOLUME[=STANDBY-NAME]", value_parser = parse_volume)]
    #[arg(add = NameKind::Volumes.candidates())]
    volumes: Vec<VolumeToReplicate>,
    /// The standby cluster [default: the only peer].
    #[arg(long, add = NameKind::Peers.candidates())]
    peer: Option<String>,
    /// The recovery point objective: how old the standby's data may be, from 15s to 24h.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "5m")]
    rpo: Duration,
    /// Maximum bytes per second on the link, like 10MiB.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    bandwidth: Option<u64>,
    /// Wait until the standby has its first recovery point.
    #[arg(long)]
    wait: bool,
    /// Succeed, and change nothing, if the replication already exists with these volumes.
    #[arg(long)]
    if_not_exists: bool,
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let barrier_session = snapshot::with_barrier_timeout(env, &session);
    let change = async |verb: &str, request: ChangeReplicationRequest| {
        let what = format!("{verb} replication {}", request.name);
        env.print(&Document::One(record(&session.change(&what, Admin::change_replication, request).await?)))
    };
    let set_paused = |name, paused| ChangeReplicationRequest { name, paused: Some(paused), ..Default::default() };
    match verb {
        Verb::Create(args) => create(env, &session, args).await,
        Verb::List(view) => {
            let fresh = view.freshness();
            let list = async || {
                let reply = mdm_read!(session, "list replications", fresh, Replications.list(list_all(fresh)))?;
                Ok(Document::List("replications", reply.replications.iter().map(record).collect()))
            };
            view.show(env, list).await
        }
        Verb::Show { replication: ReplicationName { name }, view } => {
            view.show(env, async || Ok(Document::One(record(&find(&session, view.freshness(), &name).await?)))).await
        }
        Verb::Set { replication: ReplicationName { name }, rpo, bandwidth: bandwidth_limit, add, remove } => {
            let rpo_ms = rpo.map(millis);
            change(
                "change",
                ChangeReplicationRequest { name, rpo_ms, bandwidth_limit, add, remove, ..Default::default() },
            )
            .await
        }
        Verb::Pause(ReplicationName { name }) => change("pause", set_paused(name, true)).await,
        Verb::Resume(ReplicationName { name }) => change("resume", set_paused(name, false)).await,
        Verb::Delete { replication, confirm } => delete(&session, &replication.name, confirm).await,
        Verb::Test { replication, suffix } => clone_standby(env, &barrier_session, &replication.name, suffix).await,
        Verb::Switchover { replication, wait } => {
            role_changes::switchover(env, &session, &replication.name, wait).await
        }
        Verb::Failover { replication, confirm } => {
            role_changes::failover(env, &barrier_session, &replication.name, confirm).await
        }
        Verb::Demote { replication, discard_changes, confirm } => {
            role_changes::demote(env, &barrier_session, &replication.name, discard_changes, confirm).await
        }
    }
}

async fn create(env: &CommandEnv, session: &Session, args: CreateArgs) -> Result<(), Failure> {
    let CreateArgs { name, volumes, peer, rpo, bandwidth, wait, if_not_exists } = args;
    let what = format!("create replication {name}");
    let follow = format!("replication show {name}");
    let is_same = |now: &Replication| {
        now.volumes.len() == volumes.len()
            && volumes.iter().all(|wanted| now.volumes.iter().any(|volume| volume.name == wanted.volume))
            && peer.as_ref().is_none_or(|peer| *peer == now.peer)
    };
    let existing = if if_not_exists { find(session, FRESH, &name).await.ok().filter(is_same) } else { None };
    if let Some(now) = &existing {
        Differences::default()
            .shown_as("rpo", Duration::from_millis(now.rpo_ms), Some(rpo), format_duration)
            .shown_as("bandwidth", now.bandwidth_limit, bandwidth, format_size)
            .warn(&format!("replication {name}"));
    }
    let request = CreateReplicationRequest {
        request: None,
        name: name.clone(),
        peer: peer.unwrap_or_default(),
        volumes,
        rpo_ms: millis(rpo),
        bandwidth_limit: bandwidth.unwrap_or(0),
    };
    let mut replication = match existing {
        Some(replication) => replication,
        None => session.change(&what, Admin::create_replication, request).await?,
    };
    if wait {
        let poll = async || {
            let now = find(session, FRESH, &name).await?;
            Ok(if now.recovery_point_at_ms > 0 { ControlFlow::Break(now) } else { ControlFlow::Continue(pending(now)) })
        };
        replication =
            Wait { what: &what, verb: "sync", follow: &follow, limit: env.options.timeout }.until(poll).await?;
    } else if replication.recovery_point_at_ms == 0 {
        eprintln!("the initial sync runs in the background; follow it with `pflex {follow}`");
    }
    env.print(&Document::One(record(&replication)))
}

async fn delete(session: &Session, name: &str, confirm: ConfirmArgs) -> Result<(), Failure> {
    let replication = find(session, FRESH, name).await?;
    let what = format!("delete replication {name}");
    let action = match replication.role() {
        ReplicationRole::Standby => format!("{what} and make its standby volumes writable"),
        ReplicationRole::Primary | ReplicationRole::Unspecified => {
            format!("{what} and stop sending its volumes to peer {}", replication.peer)
        }
    };
    let request = ReplicationReference { request: None, name: name.to_owned() };
    let delete = async |session: &Session| session.change(&what, Admin::delete_replication, request).await;
    if run_confirmed(session, confirm, &action, name, delete).await?.is_some() {
        eprintln!(
            "replication {name} is deleted here, and its volumes are kept; also delete it on peer {}",
            replication.peer
        );
    }
    Ok(())
}

async fn clone_standby(env: &CommandEnv, session: &Session, name: &str, suffix: String) -> Result<(), Failure> {
    let request = CloneStandbyRequest { request: None, name: name.to_owned(), suffix };
    let reply = session.change(&format!("test replication {name}"), Admin::clone_standby, request).await?;
    let names: Vec<&str> = reply.clones.iter().map(|clone| clone.name.as_str()).collect();
    if env.options.output == Some(crate::output::Format::Name) {
        return env.print(&Document::List("clones", names.iter().map(Record::new).collect()));
    }
    let clone = |clone: &Volume| {
        let size = Value::Bytes(clone.size_bytes);
        Value::Object(vec![("name", (&clone.name).into()), ("id", clone.id.into()), ("size_bytes", size)])
            .labelled(&clone.name)
    };
    let record = Record::new(name)
        .column("name", "REPLICATION", name)
        .column("clones", "CLONES", Value::List(reply.clones.iter().map(clone).collect()))
        .column("recovery_point_at", "RECOVERY POINT", fields::time(reply.recovery_point_at_ms))
        .column("age_ms", "AGE", fields::duration(Some(wall_ms().saturating_sub(reply.recovery_point_at_ms))));
    env.print(&Document::One(record))?;
    eprintln!("after the test, delete the clones with `pflex volume delete {}`", names.join(" "));
    Ok(())
}

async fn find(session: &Session, fresh: Freshness, name: &str) -> Result<Replication, Failure> {
    let what = format!("find replication {name}");
    let reply = mdm_read!(session, &what, fresh, Replications.list(list_named(fresh, name)))?;
    expect_one(reply.replications, "replication", name)
}

fn pending(replication: Replication) -> Pending {
    let state = output_record::state_name(replication.state());
    Pending { state, progress: replication.progress, problem: replication.problem }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

fn parse_volume(text: &str) -> Result<VolumeToReplicate, String> {
    let (volume, standby_name) = parse_name_and_value(text)?;
    Ok(VolumeToReplicate { volume, standby_name: standby_name.unwrap_or_default() })
}
