//! `pflex cluster`: MDM membership, cluster creation, security, backup and restore.

mod init_store;
mod join_token;
pub(super) mod mdm;
mod mdm_config;
mod members;
mod readdress;
mod recovery;
mod secure;
mod secure_init;
mod tls;
mod upgrade;
mod upgrade_check;

use std::{path::PathBuf, time::Duration};

use pflex_admin::Admin;

use super::{CommandEnv, help::name_completion::NameKind, shared::view::ViewArgs};
use crate::{
    base::error::Failure,
    connection::{session::Freshness, status::fetch_status},
    output::{self, Document, Format, Record, Value},
    terminal::confirm::ConfirmArgs,
};
use clap::Subcommand;
use pflex_proto::{
    ids::ClusterId,
    pb::{ClusterMember, ClusterStatus, RotateSecretRequest, SecretKeyState, SetClusterNameRequest, SnapshotRequest},
};
use readdress::MemberAddressArg;
use secure_init::NewCluster;

/// Default timeout for operations that transfer the whole MDM state or wait for every process.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Show the members, leader, term and revision. Prints JSON unless -o is given.
    #[command(after_help = "Example:\n  pflex cluster status | jq .leader")]
    Status {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Set the name that `pflex status`, `pflex top` and the console show for the cluster.
    #[command(after_help = "Example:\n  pflex cluster rename production")]
    Rename {
        /// The new name; '' removes it.
        name: String,
    },
    /// Create a cluster: with one MDM that others join, or from a configuration that lists all MDMs.
    #[command(
        arg_required_else_help = true,
        after_help = "With --address, creates a secured cluster with one MDM and prints the password of its first\n\
                      administrator. Add other processes with `pflex cluster join-token create`.\n\n\
                      With --config, creates the empty store of one MDM. Run it once on each MDM before its first\n\
                      start. Their configurations differ only in `id` and `data_dir` (deploy/mdm.toml).\n\n\
                      Examples:\n  \
                      pflex cluster init --address 10.0.0.1 --data-dir /var/lib/pflex/mdm\n  \
                      pflex cluster init --config /etc/pflex/mdm.toml"
    )]
    Init {
        /// The MDM's configuration file.
        #[arg(long, value_name = "FILE", required_unless_present = "address")]
        config: Option<PathBuf>,
        #[command(flatten)]
        new: NewCluster,
    },
    /// Manage the certificate authority (CA) that signs the certificates of the cluster's processes.
    #[command(arg_required_else_help = true, after_help = "Example:\n  pflex cluster authority list")]
    Authority {
        #[command(subcommand)]
        verb: tls::ca::Verb,
    },
    /// Issue a certificate from the cluster's CA to an existing process. Run it on that process's host.
    #[command(
        after_help = "Use it in a cluster without certificates (first create the CA with `pflex cluster authority\n\
                      rotate`), or for a process whose certificate expired while it was stopped. The directory is\n\
                      `tls_certificates` in the process's configuration.\n\n\
                      Example:\n  pflex cluster certify sds sds1 /var/lib/pflex/sds1/tls"
    )]
    Certify {
        /// The role of the process.
        #[arg(value_enum)]
        role: join_token::RoleArg,
        /// The name of the process, as shown by `list`; for an MDM, like `mdm1`.
        name: String,
        /// The certificate directory. An existing private key is kept.
        dir: PathBuf,
    },
    /// Manage single-use tokens with which processes on other hosts join the cluster.
    #[command(arg_required_else_help = true, after_help = "Example:\n  pflex cluster join-token create --role sds")]
    JoinToken {
        #[command(subcommand)]
        verb: join_token::Verb,
    },
    /// Restart the daemons one at a time with the program that is installed on their nodes.
    #[command(
        after_help = "Install the new package on all nodes first. The leader does the restarts, so they continue if\n\
                      this command is interrupted. It stops at the first problem; run it again to resume.\n\n\
                      Examples:\n  pflex cluster upgrade\n  pflex cluster upgrade --clients --yes"
    )]
    Upgrade(upgrade::Args),
    /// Check whether the next host can be upgraded, and show what blocks it.
    #[command(after_help = "Shows the versions in use, and checks stored formats, the quorum, the servers and the\n\
                      placement groups. The exit status is 0 if one host can be restarted now, and 4 if not.\n\n\
                      Examples:\n  pflex cluster upgrade-check --wait\n  pflex cluster upgrade-check --to 0.1.0")]
    UpgradeCheck(upgrade_check::Args),
    /// The same as `pflex mdm transfer-leader`.
    #[command(after_help = "Example:\n  pflex cluster transfer-leader 2")]
    TransferLeader(mdm::TransferLeader),
    /// The same as `pflex mdm add`.
    #[command(after_help = "Example:\n  pflex cluster add-node 4 10.0.0.4:8001")]
    AddNode(mdm::Add),
    /// The same as `pflex mdm remove`.
    #[command(after_help = "Example:\n  pflex cluster remove-node 4 --yes")]
    RemoveNode(mdm::Remove),
    /// Make the leader take a Raft snapshot now.
    #[command(after_help = "Example:\n  pflex cluster snapshot")]
    Snapshot,
    /// Back up the cluster's metadata to a file, while the MDMs keep serving.
    #[command(
        after_help = "The file is verified before it gets its name, and never overwrites another file. It contains\n\
                      no volume data and no secrets; a restored cluster generates new secrets.\n\n\
                      If a majority of the MDMs is permanently lost, `--stale` backs up the state of one survivor,\n\
                      chosen with `--mdm`. That state may lack the last changes before the loss.\n\n\
                      Examples:\n  \
                      pflex cluster backup /backup/pflex-2026-01-31\n  \
                      pflex --mdm 10.0.0.1:8001 cluster backup --stale last-state"
    )]
    Backup {
        /// The file to create.
        file: PathBuf,
        /// Back up one MDM's local state without a leader; for when a majority of the MDMs is permanently lost.
        #[arg(long)]
        stale: bool,
    },
    /// Recover from the loss of all MDMs: rebuild one MDM's store from a backup or from the storage servers.
    #[command(after_help = "Pools, servers, clients, volumes, snapshots and mappings are restored from the storage\n\
                      servers, in their latest state. Users, schedules, labels and settings come from the backup,\n\
                      if there is one. The configured MDM becomes a single-member cluster; add others with\n\
                      `add-node`, with empty stores. Placement groups serve IO only after `pflex cluster\n\
                      end-recovery`. Refused while any MDM in the configuration knows a leader.\n\n\
                      Examples:\n  \
                      pflex cluster restore /backup/pflex-2026-01-31 --config /etc/pflex/mdm.toml\n  \
                      pflex cluster restore --from-servers --ca ca-cert.pem --config /etc/pflex/mdm.toml")]
    Restore {
        /// The backup file.
        #[arg(required_unless_present = "from_servers")]
        file: Option<PathBuf>,
        #[command(flatten)]
        servers: recovery::servers::FromServers,
        /// The configuration file of the MDM to restore; its `data_dir` must not contain a store.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Change the MDMs' addresses in the store of a stopped MDM.
    #[command(
        after_help = "When all MDM hosts move to another network, the MDMs cannot reach each other and there is no\n\
                      leader. Stop all MDMs, put the new addresses into their configurations, run this command on\n\
                      each MDM host, and start them again. Without ID=API the addresses come from the\n\
                      configuration; an MDM that was added later is not listed there and must be given.\n\n\
                      Examples:\n  \
                      pflex cluster readdress --config /etc/pflex/mdm.toml\n  \
                      pflex cluster readdress --config /etc/pflex/mdm.toml 1=10.1.0.1:8001 2=10.1.0.2:8001 \
                      4=10.1.0.4:8001"
    )]
    Readdress {
        /// A member's new client API address; `ID=API,RAFT` if its Raft port changes too.
        #[arg(value_name = "ID=API")]
        members: Vec<MemberAddressArg>,
        /// The MDM's configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Show what would change without changing anything.
        #[arg(long)]
        dry_run: bool,
    },
    /// Finish a restore: once every server has reported, let the placement groups serve IO again.
    #[command(after_help = "At startup each server reports the newest placement group (PG) configurations it knows,\n\
                      which determine the replicas that hold every acknowledged write. Refused until every server\n\
                      has reported (`pflex status` names the missing ones). A PG whose only in-sync replicas are\n\
                      on servers given with --without stays unavailable until they return, or until `pflex pg\n\
                      force-promote`. Such a pool waits for all its servers; run this command a second time to\n\
                      serve the data that is available.\n\n\
                      Examples:\n  pflex cluster end-recovery\n  pflex cluster end-recovery --without sds3 --yes")]
    EndRecovery {
        /// A permanently lost server; metadata and data that only it holds are abandoned. Or device:ID, for a
        /// lost device of an erasure-coded pool that the restored cluster does not know. Repeatable.
        #[arg(long, value_name = "SDS", add = NameKind::Servers.candidates())]
        without: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Acknowledge the data loss that `pflex status` reports, which ends its findings.
    #[command(after_help = "Check or restore the volumes first; `pflex why volume` shows whether one is affected.\n\n\
                      Example:\n  pflex cluster acknowledge-loss --yes")]
    AcknowledgeLoss {
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Rotate the secret that signs IO tokens.
    #[command(after_help = "The new secret is used once every active server has it. The old one is dropped a minute\n\
                      later, when its last token has expired. IO is not interrupted. `pflex cluster status` shows\n\
                      the progress.\n\n\
                      Example:\n  pflex cluster rotate-secret")]
    RotateSecret,
    /// Require authentication for all requests, and TLS between hosts.
    #[command(
        after_help = "Authenticated callers are users who logged in (`pflex login`), programs with an API key,\n\
                      and, on an MDM's host, the user who runs the MDM. Clusters created by `pflex up` are secured\n\
                      from the start.\n\n\
                      A cluster that spans several hosts in plain text first migrates to TLS, step by step,\n\
                      without interrupting IO. The command waits for all processes and names those that are\n\
                      pending. If it is interrupted, run it again to resume.\n\n\
                      Examples:\n  \
                      pflex cluster secure --dry-run\n  \
                      pflex cluster secure --timeout 30m\n  \
                      pflex cluster secure --undo"
    )]
    Secure {
        /// Accept unauthenticated requests again. Also rolls back an unfinished TLS migration.
        #[arg(long)]
        undo: bool,
        /// Show what would happen and which processes would block it, without changing anything.
        #[arg(long)]
        dry_run: bool,
    },
    /// The same as `pflex mdm replace`.
    #[command(after_help = "Example:\n  pflex cluster replace-node 2 4 10.0.0.4:8001")]
    ReplaceNode(mdm::Replace),
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    // These subcommands need no MDM connection or open their own, because there may be no cluster yet.
    let verb = match verb {
        Verb::Init { config, new } => {
            return match (config, new.create(env).await) {
                (_, Some(begun)) => begun,
                (Some(config), None) => init_store::init(env, &config).await,
                (None, None) => unreachable!("clap requires --config or --address"),
            };
        }
        Verb::Certify { role, name, dir } => return join_token::certify(role, &name, &dir, env).await,
        Verb::Authority { verb } => return tls::ca::run(verb, env).await,
        Verb::JoinToken { verb } => return join_token::run(verb, env).await,
        Verb::Restore { file, servers, config, confirm } => {
            return match file {
                Some(file) => recovery::restore::restore(env, &file, &config, &servers, confirm).await,
                None => servers.run(env, &config, confirm).await,
            };
        }
        Verb::Readdress { members, config, dry_run } => {
            return readdress::readdress(env, &config, members, dry_run);
        }
        other => other,
    };
    let session = env.session()?;
    match verb {
        Verb::Init { .. }
        | Verb::Authority { .. }
        | Verb::Certify { .. }
        | Verb::JoinToken { .. }
        | Verb::Restore { .. }
        | Verb::Readdress { .. } => {
            unreachable!("handled above")
        }
        Verb::Status { view } => {
            view.repeat(async || {
                let status = fetch_status(&session, view.freshness()).await?;
                // Scripts read the output of `cluster status`, so its default format is JSON.
                match env.format(Format::Json) {
                    Format::Table | Format::Wide => {
                        output::print(&Document::One(with_name(summary(&status), &status)), Format::Table)?;
                        output::write_out("\n")?;
                        let members = status.members.iter().map(member_record).collect();
                        output::print(&Document::List("members", members), Format::Table)?;
                        output::write_out("\n")?;
                        output::print(
                            &Document::List("keys", status.keys.iter().map(key_record).collect()),
                            Format::Table,
                        )
                    }
                    format @ (Format::Json | Format::Yaml | Format::Csv | Format::Name) => {
                        output::print(&Document::One(with_name(record(&status), &status)), format)
                    }
                }
            })
            .await
        }
        Verb::Rename { name } => {
            let request = SetClusterNameRequest { request: None, name };
            session.change("rename the cluster", Admin::rename_cluster, request).await?;
            let status = fetch_status(&session, Freshness::Linearizable).await?;
            let record = Record::new(&status.name).column("cluster_id", "CLUSTER", cluster_id(&status));
            env.print(&Document::One(with_name(record, &status)))
        }
        Verb::Snapshot => {
            let session = env.session()?;
            let reply = session
                .with_timeout(session.timeout().max(LONG_TIMEOUT))
                .run("take a Raft snapshot of the MDM's metadata", async |admin| {
                    admin.snapshot_metadata(SnapshotRequest {}).await
                })
                .await?;
            let record = Record::new(reply.last_index).column("last_index", "LAST INDEX", reply.last_index);
            env.print(&Document::One(record.column("bytes", "BYTES", reply.bytes)))
        }
        Verb::EndRecovery { without, confirm } => recovery::restore::end_recovery(env, without, confirm).await,
        Verb::AcknowledgeLoss { confirm } => recovery::losses::acknowledge(&session, confirm).await,
        Verb::Backup { file, stale } => {
            let fresh = if stale { Freshness::Stale } else { Freshness::Linearizable };
            recovery::backup::back_up(env, &file, fresh).await
        }
        Verb::AddNode(args) => mdm::run(mdm::Verb::Add(args), env).await,
        Verb::RemoveNode(args) => mdm::run(mdm::Verb::Remove(args), env).await,
        Verb::ReplaceNode(args) => mdm::run(mdm::Verb::Replace(args), env).await,
        Verb::Upgrade(args) => upgrade::run(args, env, &session).await,
        Verb::UpgradeCheck(args) => upgrade_check::run(args, env).await,
        Verb::Secure { undo, dry_run } => secure::secure(env, undo, dry_run).await,
        Verb::RotateSecret => {
            let what = "rotate the secret that signs IO tokens";
            let reply = session.change(what, Admin::rotate_secret, RotateSecretRequest { request: None }).await?;
            env.print(&Document::One(Record::new(reply.key_id).column("key_id", "KEY", reply.key_id)))
        }
        Verb::TransferLeader(args) => mdm::run(mdm::Verb::TransferLeader(args), env).await,
    }
}

/// The MDM leader's id; the API uses 0 for no leader.
fn leader(status: &ClusterStatus) -> Option<u64> {
    Some(status.leader).filter(|leader| *leader != 0)
}

pub(super) fn cluster_id(status: &ClusterStatus) -> String {
    ClusterId::from_slice(&status.cluster_id).map(|id| id.to_string()).unwrap_or_default()
}

fn summary(status: &ClusterStatus) -> Record {
    Record::new(cluster_id(status))
        .column("cluster_id", "CLUSTER", cluster_id(status))
        .column("leader", "LEADER", leader(status))
        .column("term", "TERM", status.term)
        .column("revision", "REVISION", status.revision)
        .column("health", "HEALTH", &status.health)
        .hidden("generation", status.cluster_generation)
        .hidden("recovering", status.recovering)
        .hidden("awaited_sds", Value::List(status.awaited_sds.iter().map(|name| Value::from(name.as_str())).collect()))
}

/// Appends the cluster's name, which comes last so that the CSV columns of earlier releases keep their places.
pub(super) fn with_name(record: Record, status: &ClusterStatus) -> Record {
    record.column("name", "NAME", Some(&status.name).filter(|name| !name.is_empty()))
}

/// The output of `cluster status`. Scripts depend on its keys.
pub(super) fn record(status: &ClusterStatus) -> Record {
    summary(status)
        .hidden("members", Value::List(status.members.iter().map(|row| member_record(row).value()).collect()))
        .hidden("keys", Value::List(status.keys.iter().map(|row| key_record(row).value()).collect()))
        .hidden("failures_survived", status.failures_survived)
}

/// The output row for one version of the secret that signs IO tokens.
fn key_record(row: &SecretKeyState) -> Record {
    Record::new(row.key_id)
        .column("key_id", "KEY", row.key_id)
        .column("state", "STATE", &row.state)
        .column("waiting_for", "WAITING FOR", row.waiting_for.join(","))
        .hidden("until_log_ms", row.until_log_ms)
}

fn member_record(row: &ClusterMember) -> Record {
    let addresses = row.addresses.clone().unwrap_or_default();
    Record::new(row.id)
        .column("id", "ID", row.id)
        .column("address", "ADDRESS", addresses.api)
        .column("role", "ROLE", Value::labelled_state(&row.role, row.role_label()))
        .column("state", "STATE", &row.state)
        .column("lag", "LAG", row.lag)
        .hidden("raft_address", addresses.raft)
        .hidden("spare", row.spare)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_are_those_of_the_contract() {
        let status = ClusterStatus {
            cluster_id: vec![7; 16],
            term: 3,
            members: vec![ClusterMember { id: 1, role: "follower".into(), ..ClusterMember::default() }],
            health: "ok".into(),
            ..ClusterStatus::default()
        };
        let json = output::render(&Document::One(record(&status)), Format::Json);
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        for key in ["cluster_id", "leader", "term", "revision", "health", "members"] {
            assert!(json.get(key).is_some(), "{key}");
        }
        for key in ["id", "address", "role", "state", "lag"] {
            assert!(json["members"][0].get(key).is_some(), "{key}");
        }
        assert!(json["leader"].is_null(), "no leader is null, never 0");
    }
}
