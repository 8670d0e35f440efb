//! The tree of commands, as clap parses it.

use clap::{CommandFactory as _, Subcommand};

use super::{
    auth, backup, bench, cluster, config_check, context, desired, health, help, label, log_level, mgmt, node, nvme,
    pool, project, replication, settings, snapshot, support_bundle, top, topology, volume,
};
use crate::{
    args::{
        options::Options,
        target::{Target, TopTarget},
    },
    daemon, local, setup,
};

/// Software-defined block storage: replicated volumes on the disks of ordinary servers.
#[derive(clap::Parser, Debug)]
#[command(
    name = "pflex",
    version = help::version::TEXT,
    arg_required_else_help = true,
    after_help = "Examples:\n  pflex up                                 start a whole cluster on this host\n  \
                  pflex volume create db --size 10GiB      make a volume\n  \
                  pflex volume map db sdc1                 show it to a client\n  \
                  sudo pflex volume attach db              make it a block device of this host\n  \
                  pflex status --check                     exit status 8 if anything is degraded\n\n\
                  Exit status: 0 done, 1 failed, 2 usage, 3 not found, 4 conflict or precondition, 5 not allowed,\n\
                  6 no leader or unreachable, 7 timed out, 8 `status --check` found the cluster degraded,\n\
                  9 `diff` found differences."
)]
pub(super) struct Cli {
    #[command(flatten)]
    pub(super) options: Options,
    #[command(flatten)]
    pub(super) target: TopTarget,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Subcommand, Debug)]
pub(super) enum Command {
    /// Start a complete cluster on this host, or restart its stopped processes.
    Up(local::UpArgs),
    /// Stop the cluster on this host.
    Down(local::DownArgs),
    /// Show a summary of the cluster's health.
    Status(health::status::Args),
    /// Show live IOPS, bandwidth and latency by volume, client, server or device.
    Top(top::Args),
    /// Manage the cluster: MDM membership, security, metadata backup and restore.
    #[command(after_help = "Example:\n  pflex cluster status -o table")]
    Cluster(Noun<cluster::Verb>),
    /// Manage whole hosts, with all their daemons and disks.
    #[command(after_help = "Examples:\n  pflex node list\n  pflex node maintenance enter node2 --wait")]
    Node(Noun<node::Verb>),
    /// Manage protection domains.
    #[command(after_help = "Example:\n  pflex domain list")]
    Domain(Noun<topology::domain::Verb>),
    /// Manage storage pools.
    #[command(after_help = "Example:\n  pflex pool list")]
    Pool(Noun<pool::Verb>),
    /// Manage fault sets: servers that fail together.
    #[command(after_help = "Example:\n  pflex fault-set list")]
    FaultSet(Noun<topology::fault_set::Verb>),
    /// Inspect and recover placement groups (PGs), a pool's units of replication.
    #[command(after_help = "Example:\n  pflex pg list --unhealthy")]
    Pg(Noun<pool::pg::Verb>),
    /// Manage storage servers; with --config, run one.
    Sds(topology::sds::Args),
    /// Manage the servers' disks.
    #[command(after_help = "Example:\n  pflex device list")]
    Device(Noun<topology::device::Verb>),
    /// Manage storage clients; with --config, run one.
    Sdc(topology::sdc::Args),
    /// Manage the hosts that attach volumes over NVMe/TCP.
    #[command(after_help = "Example:\n  pflex host list")]
    Host(nvme::host::Args),
    /// Let clients serve volumes to NVMe/TCP hosts.
    #[command(after_help = "Example:\n  pflex gateway enable sdc1")]
    Gateway(nvme::gateway::Args),
    /// Manage volumes.
    #[command(
        after_help = "Examples:\n  pflex volume list\n  pflex volume create db --size 10GiB\n  pflex volume map db sdc1"
    )]
    Volume(Noun<volume::Verb>),
    /// Manage point-in-time snapshots of volumes.
    #[command(after_help = "Examples:\n  pflex snapshot create db@monday\n  pflex snapshot list db")]
    Snapshot(Noun<snapshot::Verb>),
    /// Manage schedules that take and expire snapshots automatically.
    #[command(after_help = "Example:\n  pflex schedule create hourly --every 1h --keep 24,7")]
    Schedule(Noun<snapshot::schedule::Verb>),
    /// Back up volumes to S3 or a directory, and restore them.
    #[command(
        after_help = "Examples:\n  pflex backup target add nas /mnt/backups\n  pflex backup create db --wait\n  \
                            pflex backup list"
    )]
    Backup(Box<backup::Args>),
    /// Pair this cluster with others for replication.
    #[command(after_help = "Example:\n  pflex peer list")]
    Peer(replication::peer::Args),
    /// Replicate volumes to a standby cluster, and fail over to it.
    #[command(after_help = "Examples:\n  pflex replication create shop db wal --rpo 15s\n  pflex replication list")]
    Replication(Noun<replication::Verb>),
    /// Monitor and throttle the rebuild of replicas.
    #[command(after_help = "Example:\n  pflex rebuild list --watch")]
    Rebuild(Noun<pool::rebuild::Verb>),
    /// Manage key-value labels on volumes and other objects.
    #[command(after_help = "Example:\n  pflex label set volume db owner=billing")]
    Label(Noun<label::Verb>),
    /// Inspect and audit IO tokens.
    #[command(after_help = "Example:\n  pflex token list")]
    Token(Noun<auth::io_token::Verb>),
    /// Show the health of each component.
    Health(health::component_status::Args),
    /// Show all objects of the cluster as a tree.
    Topology(topology::tree_view::Args),
    /// Show the event log: what happened, who did it, and when.
    #[command(after_help = "Example:\n  pflex event list --since 1h")]
    Event(Noun<health::audit_events::Verb>),
    /// List and acknowledge alerts, and configure notifications.
    #[command(after_help = "Example:\n  pflex alert list")]
    Alert(health::alert::Args),
    /// Write the Grafana dashboards and the Prometheus alert rules.
    Dashboards(local::DashboardsArgs),
    /// Explain why an object is in its current state.
    Why(health::why::Args),
    /// Show the cluster's limits and their current usage.
    Limits(health::limit_usage::Args),
    /// Show packet loss and round-trip time between servers, clients and MDMs.
    Links(health::links::Args),
    /// Measure IOPS, bandwidth and latency on a temporary volume.
    Bench(bench::Args),
    /// Show and change runtime settings.
    #[command(after_help = "Example:\n  pflex settings list")]
    Settings(Noun<settings::Verb>),
    /// Print the cluster's configuration as a file.
    Export(desired::ExportArgs),
    /// Show what `apply` would change; exit status 9 if there is anything.
    #[command(after_help = "Examples:\n  pflex diff -f cluster.toml\n  pflex diff -f cluster.toml --prune all -o json")]
    Diff(desired::FileArgs),
    /// Make the cluster match a file.
    Apply(desired::ApplyArgs),
    /// Show or change the log filters of running processes.
    LogLevel(log_level::Args),
    /// List the saved clusters, and select the one that commands use.
    #[command(subcommand, after_help = "Examples:\n  pflex context list\n  pflex context use prod")]
    Context(context::Verb),
    /// Log in to a cluster.
    Login(auth::login::LoginArgs),
    /// Log out.
    Logout(auth::login::LogoutArgs),
    /// Show your user name and role.
    Whoami(auth::login::WhoamiArgs),
    /// Manage projects: teams that see only their own volumes, within a quota.
    #[command(after_help = "Example:\n  pflex project create shop --quota 20TiB")]
    Project(Noun<project::Verb>),
    /// Manage users.
    #[command(after_help = "Example:\n  pflex user create alice --role operator")]
    User(Noun<auth::user::Verb>),
    /// Manage API keys for programs.
    #[command(after_help = "Example:\n  pflex key create nightly-backup --role operator")]
    Key(Noun<auth::api_key::Verb>),
    /// Manage the quorum of metadata managers (MDMs); with --config, run one.
    Mdm(cluster::mdm::Args),
    /// Run the management console, or remove one.
    Mgmt(mgmt::Args),
    /// Run the attach service, which provides this host's block devices.
    Attachd(daemon::AttachdArgs),
    /// Print a completion script for a shell.
    Completions(help::completion_script::Args),
    /// Write the manual pages.
    ManPages(help::man_pages::Args),
    /// Set up a cluster on several hosts, and manage this host's daemons and disks.
    #[command(
        subcommand,
        after_help = "Examples:\n  pflex setup init --address 10.0.0.1 --device /dev/sdb     on the first host\n  \
                      pflex setup invite                                        there too\n  \
                      pflex setup join --device /dev/sdb                        on each other host"
    )]
    Setup(setup::Verb),
    /// Validate the daemons' configuration files.
    #[command(subcommand, after_help = "Example:\n  pflex config check /etc/pflex/sds.toml")]
    Config(config_check::Verb),
    /// Collect state, configurations, logs, versions and metrics into one archive.
    SupportBundle(support_bundle::Args),
    /// Print the version of this program.
    #[command(after_help = "Example:\n  pflex version -o json")]
    Version,
}

// A doc comment here would become the help text of each noun.
#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(super) struct Noun<V: clap::Subcommand> {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    pub(super) verb: V,
}

/// The command tree, with its aliases and its overview.
pub fn command() -> clap::Command {
    help::overview::add(help::aliases::add(Cli::command()))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
    }

    /// Extracts the example commands from a help text, without shell pipes and redirections.
    fn examples(help: &str) -> Vec<&str> {
        let lines = help.lines().filter(|line| line.starts_with("  "));
        let commands = lines.filter_map(|line| line.find("pflex ").map(|at| &line[at..]));
        commands
            .map(|line| line.split([')', '|', '>']).next().unwrap_or_default())
            .map(|line| line.split("  ").next().unwrap_or_default().trim())
            .collect()
    }

    /// Every help text has examples that parse, including one of its own command.
    #[test]
    fn every_command_has_an_example_that_parses() {
        fn check(command: &clap::Command, path: &str) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let examples = examples(&help);
            assert!(!examples.is_empty(), "no example in the help of {path}");
            assert!(examples.iter().any(|line| line.starts_with(path)), "no example of {path} itself in {examples:?}");
            for line in examples {
                let parsed = Cli::try_parse_from(line.split_whitespace());
                assert!(
                    parsed.is_ok(),
                    "{path}: `{line}` is no command: {}",
                    parsed.err().map_or(String::new(), |e| e.to_string())
                );
            }
            for verb in command.get_subcommands() {
                check(verb, &format!("{path} {}", verb.get_name()));
            }
        }
        check(&Cli::command(), "pflex");
    }

    /// Verbs with the same name take the same standard flags in every command.
    #[test]
    fn verbs_with_the_same_name_have_the_same_standard_flags() {
        fn check(command: &clap::Command, path: &str) {
            let verbs: Vec<_> = command.get_subcommands().collect();
            if !verbs.is_empty() {
                let noun = command.get_name();
                return verbs.iter().for_each(|verb| check(verb, &format!("{path} {noun}")));
            }
            let name = command.get_name();
            let flags: &[&str] = match name {
                // Contexts come from a local file, so there is no stale read.
                "list" if path.ends_with(" context") => &["watch"],
                // Backups are listed by their target, not by an MDM, and each gets a new id.
                "list" | "show" if path.ends_with(" backup") => &["watch"],
                "create" if path.ends_with(" backup") => &["wait"],
                "list" | "show" | "status" | "health" | "history" | "topology" | "chunks" => &["watch", "stale"],
                "create" | "add" => &["if_not_exists"],
                "delete" | "remove" | "resize" | "down" => &["yes", "dry_run"],
                "map" | "unmap" | "enter" | "exit" => &["wait"],
                _ => &[],
            };
            for flag in flags {
                assert!(command.get_arguments().any(|arg| arg.get_id() == flag), "{path} {name}: no {flag}");
            }
        }
        assert!(Cli::command().has_subcommands());
        check(&Cli::command(), "");
        for option in ["output", "timeout", "verbose"] {
            let options = Cli::command();
            let found = options.get_arguments().find(|arg| arg.get_id() == option).map(clap::Arg::is_global_set);
            assert_eq!(found, Some(true), "{option}");
        }
    }

    fn parses(line: &str) -> bool {
        Cli::try_parse_from(line.split_whitespace()).is_ok()
    }

    #[test]
    fn options_are_accepted_before_or_after_the_verb() {
        for line in [
            "pflex volume list -o json",
            "pflex -o json volume list",
            "pflex volume --mdm a:1 list",
            "pflex --mdm a:1 volume list",
            "pflex volume list --mdm a:1 --timeout 5s",
            "pflex sds list --mdm a:1",
            "pflex sds --config f.toml --mdm a:1",
            "pflex up --mdm 3 --sds 3",
            "pflex volume list --watch",
            "pflex volume list --watch=500ms",
            "pflex status --check",
            "pflex top --by sds --sort write-latency --interval 500ms",
            "pflex cluster status",
        ] {
            assert!(parses(line), "{line}");
        }
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for line in [
            "pflex volume create x",
            "pflex volume create x --size 0",
            "pflex volume create x --size 1000",
            "pflex volume list --timeout never",
            "pflex snapshot create db",
            "pflex snapshot create db@a --writable --protect 1d",
            "pflex schedule create s --every 90s --keep 2",
            "pflex volume list --watch 2s",
            "pflex top --interval 100ms",
            "pflex top --count 0",
            "pflex backup create",
            "pflex backup create db --metadata",
            "pflex backup restore latest --as db=",
            "pflex backup job show 0",
            "pflex backup list --endpoint http://s3:9000",
            "pflex backup list --url /backups --target nas",
            "pflex peer invite b --worker sdc1=no-port",
            "pflex peer set b",
            "pflex replication set shop",
        ] {
            assert!(!parses(line), "{line}");
        }
    }
}
