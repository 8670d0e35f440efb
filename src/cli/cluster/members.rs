//! `pflex mdm add`, `remove` and `replace`: Raft membership changes. Each call advances one step,
//! until the MDM reports completion. Rerunning a command resumes it.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use pflex_admin::members::{MembershipChange, require_member};
use pflex_common::net::Endpoint;
use pflex_mdm_core::planner::voters::wanted_voters;
use pflex_proto::pb::{AddNodeRequest, ChangeMembersReply, RemoveNodeRequest};

use super::{CommandEnv, LONG_TIMEOUT};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    output::{Document, Record, Value},
    steps::{change, members::advance},
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// The change is done by then, and a forced removal may have left no leader.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses of a new MDM.
#[derive(clap::Args, Clone, Debug)]
pub(in crate::cli) struct Addresses {
    /// Address of the new MDM's client API; not needed for a spare.
    #[arg(value_name = "API")]
    api: Option<Endpoint>,
    /// Address of its Raft port [default: as reported by the new MDM].
    #[arg(value_name = "RAFT")]
    raft: Option<Endpoint>,
}

impl Addresses {
    pub(super) async fn request(&self, session: &Session, id: u64, spare: bool) -> Result<AddNodeRequest, Failure> {
        let status = fetch_status(session, Freshness::Linearizable).await?;
        // A spare is a voter by the time that the command is repeated.
        let known = status.members.into_iter().find(|member| member.id == id).and_then(|member| member.addresses);
        let api_address = self.api.as_ref().map(ToString::to_string).or(known.map(|known| known.api));
        let api_address = api_address.ok_or_else(|| {
            Failure::new(Exit::Usage, format!("MDM {id} is not a member yet")).remedy("give its API address")
        })?;
        let raft_address = self.raft.as_ref().map(ToString::to_string).unwrap_or_default();
        Ok(AddNodeRequest { id, api_address, raft_address, spare, if_not_member: false, moves: false })
    }
}

/// Removes an MDM from the Raft group. Asks for confirmation, because its id can never be reused.
pub(super) async fn remove(env: &CommandEnv, remove: RemoveNodeRequest, args: ConfirmArgs) -> Result<(), Failure> {
    let change = MembershipChange::Remove(remove);
    let session = env.session()?;
    let status = fetch_status(&session, Freshness::Linearizable).await?;
    require_member(&status, remove.id).map_err(session.failed(&change.to_string()))?;
    let name = format!("mdm{}", remove.id);
    let left = status.members.len() - 1;
    let is_voter = status.members.iter().any(|member| member.id == remove.id && member.role != "learner");
    let loses_vote = is_voter && (remove.shrink || status.next_voter == 0);
    let vote = if loses_vote { ", with no spare taking its vote," } else { "" };
    let mut action = format!("permanently remove {name}{vote} and leave {left} MDMs");
    let spares = status.members.iter().filter(|member| member.spare).count();
    if loses_vote && spares > 0 {
        let rest = status.members.iter().filter(|member| member.role != "learner").count() - 1;
        let is_demoting = remove.shrink && wanted_voters(rest, spares) != rest;
        action += &format!(", only {} of them with a vote", rest.saturating_sub(usize::from(is_demoting)));
    }
    if args.dry_run {
        check(&session, &change).await?;
    }
    if !confirm_local(args, &action, &name)? {
        return Ok(());
    }
    run(env, change, false).await
}

/// Runs the MDM membership change to completion; with `dry_run`, only checks and describes it.
pub(super) async fn run(env: &CommandEnv, change: MembershipChange, dry_run: bool) -> Result<(), Failure> {
    let session = env.session()?;
    if dry_run {
        check(&session, &change).await?;
        eprintln!("would {change}; nothing was done");
        return Ok(());
    }
    let wait = env.options.timeout.unwrap_or(LONG_TIMEOUT);
    let started = Instant::now();
    let mut last_step = None;
    loop {
        let reply = advance(&session.with_timeout(session.timeout().min(wait)), &change).await?;
        if reply.done {
            // This caches the new addresses: later commands may find no other MDM left.
            drop(fetch_status(&session.with_timeout(REFRESH_TIMEOUT), Freshness::Linearizable).await);
            eprintln!("{}", reply.step);
            return env.print(&Document::One(voters(&reply)));
        }
        if io::stderr().is_terminal() && last_step.as_ref() != Some(&reply.step) {
            eprintln!("{}", reply.step);
            last_step = Some(reply.step.clone());
        }
        if started.elapsed() >= wait {
            let what = format!("{change}: not done within {}: {}", format_duration(wait), reply.step);
            return Err(
                Failure::new(Exit::TimedOut, what).remedy("run the command again to resume, with a longer --timeout")
            );
        }
    }
}

fn voters(reply: &ChangeMembersReply) -> Record {
    let list = reply.voters.iter().map(u64::to_string).collect::<Vec<_>>();
    Record::new(list.join(","))
        .hidden("voters", Value::List(reply.voters.iter().map(|id| Value::from(*id)).collect()))
        .column("members", "VOTERS", list.join(", "))
}

async fn check(session: &Session, change: &MembershipChange) -> Result<(), Failure> {
    change::dry_run(session, async |session| advance(session, change).await).await
}
