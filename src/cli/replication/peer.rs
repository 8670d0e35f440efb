//! `pflex peer`: pairs this cluster with others for replication.

use std::{ops::ControlFlow, path::PathBuf, time::Duration};

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_common::net::Endpoint;
use pflex_proto::pb::{
    AddPeerRequest, ChangePeerRequest, InvitePeerRequest, Peer, PeerSettings, PeerState, PeerWorker, RemovePeerRequest,
};

use super::FRESH;
use crate::{
    base::{
        error::{Exit, Failure},
        text_file,
        units::{format_duration, parse_duration, parse_name_and_value},
    },
    cli::{
        Target,
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{
            existing::Differences,
            transfer_fields as fields,
            transfer_wait::{Pending, Wait},
            view::ViewArgs,
        },
    },
    connection::{
        lists::{expect_one, list_all, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

/// Default limit of `peer add --wait`. Pairing takes seconds, so a longer wait means a wrong address or a firewall.
const PAIRING_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    pub(in crate::cli) target: Target,
    #[command(subcommand)]
    pub(in crate::cli) verb: Verb,
}

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// Create a token with which another cluster pairs with this one. An existing peer is paired again.
    #[command(after_help = "Example:\n  pflex peer invite berlin --worker sdc1=203.0.113.7:8006 -o name > token.txt")]
    Invite {
        /// This cluster's name for the other one.
        name: String,
        #[command(flatten)]
        settings: Settings,
        /// How long the token can be used.
        #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1h")]
        valid: Duration,
    },
    /// Pair with the cluster that created a token. An existing peer is paired again.
    #[command(after_help = "Example:\n  pflex peer add munich --token-file token.txt --wait")]
    Add {
        /// This cluster's name for the other one.
        name: String,
        /// A file with the token from `pflex peer invite`; `-` is standard input.
        #[arg(long, value_name = "FILE")]
        token_file: PathBuf,
        #[command(flatten)]
        settings: Settings,
        /// Wait until the clusters are connected, by default for up to 2m.
        #[arg(long)]
        wait: bool,
        /// Keep the pairing if the peer already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Change a peer's workers, or the pool of new standby volumes.
    #[command(after_help = "Example:\n  pflex peer set munich --worker sdc1 --worker sdc2")]
    #[command(group = clap::ArgGroup::new("change").args(["workers", "pool"]).multiple(true).required(true))]
    Set {
        #[arg(add = NameKind::Peers.candidates())]
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// List the peers.
    #[command(after_help = "Example:\n  pflex peer list")]
    List(ViewArgs),
    /// Show a peer.
    #[command(after_help = "Example:\n  pflex peer show munich")]
    Show {
        #[arg(add = NameKind::Peers.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Remove a peer that has no replications. It loses all access to this cluster.
    #[command(after_help = "Example:\n  pflex peer remove munich --yes")]
    Remove {
        #[arg(add = NameKind::Peers.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Settings {
    /// A client that transfers the data, and the address at which the peer reaches it. Repeatable [default: the only
    /// client; its control address, 3 ports higher].
    #[arg(long = "worker", value_name = "CLIENT[=HOST:PORT]", value_delimiter = ',', value_parser = parse_worker)]
    #[arg(add = NameKind::Clients.candidates())]
    workers: Vec<PeerWorker>,
    /// The pool of the standby volumes that the peer replicates to this cluster [default: the only one].
    #[arg(long, add = NameKind::Pools.candidates())]
    pool: Option<String>,
}

impl Settings {
    fn warn_of_differences(&self, peer: &Peer) {
        // A worker that is given without an address may have any.
        let is_bare = |client: &str| self.workers.iter().any(|it| it.client == client && it.address.is_empty());
        let text = |PeerWorker { client, address }: &PeerWorker| {
            if is_bare(client) { client.clone() } else { format!("{client}={address}") }
        };
        let [has, requested] = [&peer.workers, &self.workers].map(|all| all.iter().map(text).collect::<Vec<_>>());
        Differences::default()
            .of_set("workers", &has, Some(&requested[..]).filter(|workers| !workers.is_empty()))
            .of("pool", &peer.pool, self.pool.as_ref())
            .warn(&format!("peer {}", peer.name));
    }
}

impl From<Settings> for PeerSettings {
    fn from(Settings { workers, pool }: Settings) -> Self {
        Self { workers, pool: pool.unwrap_or_default() }
    }
}

pub(in crate::cli) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Invite { name, settings, valid } => {
            let what = format!("invite peer {name}");
            let valid_ms = valid.as_millis().try_into().unwrap_or(u64::MAX);
            let request = InvitePeerRequest { request: None, peer: name, settings: Some(settings.into()), valid_ms };
            let reply = session.change(&what, Admin::invite_peer, request).await?;
            let mut record = record(&reply.peer.unwrap_or_default()).column("token", "TOKEN", &reply.token);
            record.name = reply.token;
            env.print(&Document::One(record))?;
            let valid = format_duration(valid);
            eprintln!(
                "the token is a secret; within {valid}, run `pflex peer add NAME --token-file FILE` on the other cluster"
            );
            Ok(())
        }
        Verb::Add { name, token_file, settings, wait, if_not_exists } => {
            let what = format!("add peer {name}");
            let existing = if if_not_exists { find(&session, FRESH, &name).await.ok() } else { None };
            let mut peer = match existing {
                Some(peer) => {
                    settings.warn_of_differences(&peer);
                    peer
                }
                None => {
                    let token = text_file::secret_file("token file", &token_file)?;
                    let request = AddPeerRequest { request: None, peer: name, settings: Some(settings.into()), token };
                    session.change(&what, Admin::add_peer, request).await?
                }
            };
            if wait {
                peer = wait_until_connected(env, &session, &what, &peer.name).await?;
            } else if peer.state() != PeerState::Connected {
                eprintln!("pairing runs in the background; follow it with `pflex peer show {}`", peer.name);
            }
            env.print(&Document::One(record(&peer)))
        }
        Verb::Set { name, settings } => {
            let what = format!("change peer {name}");
            let request = ChangePeerRequest { request: None, peer: name, settings: Some(settings.into()) };
            env.print(&Document::One(record(&session.change(&what, Admin::change_peer, request).await?)))
        }
        Verb::List(view) => {
            let fresh = view.freshness();
            let list = async || {
                let reply = mdm_read!(session, "list peers", fresh, Replications.list_peers(list_all(fresh)))?;
                Ok(Document::List("peers", reply.peers.iter().map(record).collect()))
            };
            view.show(env, list).await
        }
        Verb::Show { name, view } => {
            view.show(env, async || Ok(Document::One(record(&find(&session, view.freshness(), &name).await?)))).await
        }
        Verb::Remove { name, confirm } => {
            find(&session, FRESH, &name).await?;
            let what = format!("remove peer {name}");
            let request = RemovePeerRequest { request: None, peer: name.clone() };
            let remove = async |session: &Session| session.change(&what, Admin::remove_peer, request).await;
            if run_confirmed(&session, confirm, &what, &name, remove).await?.is_some() {
                eprintln!("peer {name} is removed; also run `pflex peer remove` on that cluster");
            }
            Ok(())
        }
    }
}

pub(super) async fn find(session: &Session, fresh: Freshness, name: &str) -> Result<Peer, Failure> {
    let what = format!("find peer {name}");
    expect_one(mdm_read!(session, &what, fresh, Replications.list_peers(list_named(fresh, name)))?.peers, "peer", name)
}

async fn wait_until_connected(env: &CommandEnv, session: &Session, what: &str, name: &str) -> Result<Peer, Failure> {
    let poll = async || {
        let peer = find(session, FRESH, name).await?;
        match peer.state() {
            PeerState::Connected => Ok(ControlFlow::Break(peer)),
            PeerState::Unpaired => Err(Failure::new(Exit::Failed, format!("{what}: pairing failed: {}", peer.problem))),
            state @ (PeerState::Invited | PeerState::Pairing | PeerState::Unreachable | PeerState::Unspecified) => {
                Ok(ControlFlow::Continue(Pending { state: state_name(state), progress: None, problem: peer.problem }))
            }
        }
    };
    let limit = env.options.timeout.or(Some(PAIRING_TIMEOUT));
    Wait { what, verb: "pair", follow: &format!("peer show {name}"), limit }.until(poll).await
}

const fn state_name(state: PeerState) -> &'static str {
    match state {
        PeerState::Unspecified => "unknown",
        PeerState::Invited => "invited",
        PeerState::Pairing => "pairing",
        PeerState::Connected => "connected",
        PeerState::Unreachable => "unreachable",
        PeerState::Unpaired => "unpaired",
    }
}

fn record(peer: &Peer) -> Record {
    let worker = |PeerWorker { client, address }: &PeerWorker| {
        let label = if address.is_empty() { client.clone() } else { format!("{client}={address}") };
        Value::Object(vec![("client", client.into()), ("address", fields::text(address))]).labelled(label)
    };
    Record::named(&peer.name)
        .column("name", "NAME", &peer.name)
        .wide("id", "ID", peer.id)
        .column("state", "STATE", state_name(peer.state()))
        .column("workers", "WORKERS", Value::List(peer.workers.iter().map(worker).collect()))
        .column("addresses", "PEER ADDRESSES", peer.addresses.clone())
        .detail("pool", "POOL", fields::text(&peer.pool))
        .detail("cluster_id", "CLUSTER", fields::cluster_id(&peer.cluster_id))
        .column("replications", "REPLICATIONS", peer.replications)
        .column("problem", "PROBLEM", fields::text(&peer.problem))
}

fn parse_worker(text: &str) -> Result<PeerWorker, String> {
    let (client, address) = parse_name_and_value(text)?;
    if let Some(address) = &address {
        address.parse::<Endpoint>().map_err(|error| error.to_string())?;
    }
    Ok(PeerWorker { client, address: address.unwrap_or_default() })
}
