//! `pflex mdm`: the members of the quorum. `pflex cluster` has most of these commands too, under older names.

use pflex_admin::members::MembershipChange;
use pflex_proto::pb::{AddNodeRequest, ClusterMember, RemoveNodeRequest, ReplaceNodeRequest};

use super::{
    members::{self, Addresses},
    recovery::survivor,
};
use crate::{
    base::error::Failure,
    cli::{
        Target,
        env::CommandEnv,
        health::component_columns::format_ago,
        shared::{existing::Differences, view::ViewArgs},
    },
    connection::{session::Freshness, status::fetch_status},
    daemon::MdmArgs,
    output::{Document, Record},
    terminal::confirm::ConfirmArgs,
};

#[derive(clap::Args, Debug)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  pflex mdm list\n  pflex mdm --config /etc/pflex/mdm.toml"
)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    pub(in crate::cli) target: Target,
    #[command(flatten)]
    pub(in crate::cli) daemon: MdmArgs,
    #[command(subcommand)]
    pub(in crate::cli) verb: Option<Verb>,
}

#[derive(clap::Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// List the MDMs with their role, state, lag and last contact.
    #[command(after_help = "Example:\n  pflex mdm list --watch")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Add a running MDM as a voter or a spare, or give a spare a vote.
    #[command(
        after_help = "The MDM needs a `join` section in its configuration (deploy/mdm-join.toml). At the address\n\
                            of another member, it takes that member's place. Run the command again to resume it.\n\n\
                            Example:\n  pflex mdm add mdm4 10.0.0.4:8001 --spare"
    )]
    Add(Add),
    /// Remove an MDM. A spare takes its vote, and a leader transfers its leadership first.
    #[command(after_help = "Example:\n  pflex mdm remove mdm4 --yes")]
    Remove(Remove),
    /// Replace an MDM, running or not, with a new one or a spare.
    #[command(after_help = "Examples:\n  pflex mdm replace mdm2 mdm6 10.0.0.6:8001\n  pflex mdm replace mdm2 mdm4")]
    Replace(Replace),
    /// Transfer the leadership to another voter.
    #[command(after_help = "Example:\n  pflex mdm transfer-leader mdm2")]
    TransferLeader(TransferLeader),
    /// After a majority of the MDMs is lost for good: continue from the state of one that still runs.
    #[command(after_help = "The MDM becomes the only member. The storage servers supply the changes that it missed,\n\
                            and IO resumes when all have reported. Refused while another MDM answers.\n\n\
                            Example:\n  pflex mdm recover mdm1")]
    Recover {
        /// The surviving MDM's name or number.
        #[arg(value_name = "MDM", value_parser = parse_id)]
        id: u64,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Add {
    /// The new MDM's name or number, as in its configuration. Never reuse that of another store.
    #[arg(value_name = "MDM", value_parser = parse_id)]
    id: u64,
    #[command(flatten)]
    addresses: Addresses,
    /// Add it as a spare, which votes only in place of an MDM that has failed.
    #[arg(long)]
    spare: bool,
    /// If it is a voter or a spare already, succeed and leave its role as it is.
    #[arg(long)]
    if_not_exists: bool,
    /// Show what would happen without changing anything.
    #[arg(long)]
    dry_run: bool,
}

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Remove {
    /// The MDM's name or number.
    #[arg(value_name = "MDM", value_parser = parse_id)]
    id: u64,
    /// Remove the MDM even if no majority of the remaining MDMs is up. The cluster then has no quorum.
    #[arg(long)]
    force: bool,
    /// Give its vote to no spare. If there are spares, a second voter becomes one where that keeps the number odd.
    #[arg(long)]
    shrink: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Replace {
    /// The name or number of the MDM to remove.
    #[arg(value_parser = parse_id)]
    old: u64,
    /// The name or number of the MDM that takes its role.
    #[arg(value_parser = parse_id)]
    new: u64,
    #[command(flatten)]
    addresses: Addresses,
    /// Show what would happen without changing anything.
    #[arg(long)]
    dry_run: bool,
}

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct TransferLeader {
    /// The new leader's name or number [default: a follower that is up to date].
    #[arg(value_name = "MDM", value_parser = parse_id)]
    to: Option<u64>,
}

pub(in crate::cli) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List { view } => {
            view.repeat_or_stale(async |fresh| {
                let members = fetch_status(&session, fresh).await?.members;
                let is_leaders_view = !fresh.is_stale() || members.iter().any(|it| it.last_contact_ms.is_some());
                env.print(&Document::List("members", members.iter().map(|it| record(it, is_leaders_view)).collect()))
            })
            .await
        }
        Verb::Add(Add { id, addresses, spare, if_not_exists, dry_run }) => {
            if if_not_exists && let Ok(status) = fetch_status(&session, Freshness::Linearizable).await {
                // A learner that is no spare is still being added.
                let has_role = |member: &&ClusterMember| member.id == id && (member.spare || member.role != "learner");
                let role = |is_spare| if is_spare { "spare" } else { "voter" };
                if let Some(member) = status.members.iter().find(has_role) {
                    Differences::default().of("role", role(member.spare), Some(role(spare))).warn(&format!("mdm{id}"));
                }
            }
            let request =
                AddNodeRequest { if_not_member: if_not_exists, ..addresses.request(&session, id, spare).await? };
            members::run(env, MembershipChange::Add(request), dry_run).await
        }
        Verb::Remove(Remove { id, force, shrink, confirm }) => {
            members::remove(env, RemoveNodeRequest { id, force, shrink }, confirm).await
        }
        Verb::Replace(Replace { old, new, addresses, dry_run }) => {
            let request = ReplaceNodeRequest { old, new: Some(addresses.request(&session, new, false).await?) };
            members::run(env, MembershipChange::Replace(request), dry_run).await
        }
        Verb::TransferLeader(TransferLeader { to }) => {
            let what = "transfer the MDM leadership";
            let reply = session.run(what, async |admin| admin.transfer_leader(to.unwrap_or(0)).await).await?;
            let record = Record::new(reply.leader).column("leader", "LEADER", reply.leader);
            env.print(&Document::One(record.column("term", "TERM", reply.term)))
        }
        Verb::Recover { id, confirm } => survivor::recover(env, id, confirm).await,
    }
}

pub(super) fn parse_id(text: &str) -> Result<u64, String> {
    let id = text.strip_prefix("mdm").unwrap_or(text).parse().ok().filter(|id| *id > 0);
    id.ok_or_else(|| "give an MDM's name or number, like mdm2 or 2".to_owned())
}

fn record(member: &ClusterMember, is_leaders_view: bool) -> Record {
    let name = format!("mdm{}", member.id);
    let addresses = member.addresses.clone().unwrap_or_default();
    // The leader knows nothing of the log of a member that it has never heard.
    let has_lag = is_leaders_view && (member.state == "up" || member.last_contact_ms.is_some());
    Record::new(&name)
        .column("name", "NAME", &name)
        .wide("id", "ID", member.id)
        .column("role", "ROLE", member.role_label())
        .column("state", "STATE", &member.state)
        .column("lag", "LAG", has_lag.then_some(member.lag))
        .column("last_contact", "LAST CONTACT", member.last_contact_ms.map(format_ago))
        .column("address", "ADDRESS", addresses.api)
        .wide("raft_address", "RAFT", addresses.raft)
        .hidden("last_contact_ms", member.last_contact_ms)
}
