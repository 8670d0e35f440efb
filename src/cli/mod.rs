//! The `pflex` command line: dispatches what [`tree`] has parsed.
//!
//! Each command has a module with an `Args` and a `run`. Every failure ends here as one line on stderr and an exit
//! status.

mod attach;
mod auth;
mod backup;
mod bench;
mod cluster;
mod config_check;
mod context;
mod desired;
mod env;
mod health;
mod help;
mod label;
mod log_level;
mod mgmt;
mod node;
mod nvme;
mod pool;
mod project;
mod replication;
mod settings;
mod shared;
mod snapshot;
mod support_bundle;
mod top;
mod topology;
mod transfer;
mod tree;
mod volume;

use std::process::ExitCode;

use clap::FromArgMatches as _;
use clap_complete::CompleteEnv;
use pflex_common::net::TlsContext;
use uuid::Uuid;

pub use self::tree::command;
use self::{
    env::CommandEnv,
    tree::{Cli, Command, Noun},
};
use crate::{
    args::target::Target,
    base::{
        error::{Exit, Failure},
        trace::Trace,
    },
    daemon, local,
    output::Format,
    setup,
};

impl<V: clap::Subcommand> Noun<V> {
    fn run(
        self,
        env: impl Fn(Target) -> CommandEnv,
        run: impl AsyncFnOnce(V, &CommandEnv) -> Result<(), Failure>,
    ) -> Result<Exit, Failure> {
        env(self.target).block_on(async |env| run(self.verb, env).await).map(|()| Exit::Done)
    }
}

/// Parses the arguments, runs the command and reports its failure. Serves a shell's completion request instead if there
/// is one.
pub(crate) fn main() -> ExitCode {
    CompleteEnv::with_factory(command).var(help::completion_script::VARIABLE).bin("pflex").complete();
    let cli = match command().try_get_matches().and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)) {
        Ok(cli) => cli,
        Err(error) => return help::usage_errors::report(&error),
    };
    let verbose = cli.options.verbose;
    let trace = Trace::new(Uuid::new_v4().as_u128(), Uuid::new_v4().as_u64_pair().0);
    match run(cli, trace) {
        Ok(exit) => ExitCode::from(exit as u8),
        Err(failure) => {
            eprintln!("error: {failure}");
            if verbose {
                failure.chain().iter().for_each(|cause| eprintln!("  caused by: {cause}"));
                eprintln!("  trace id: {trace}");
            }
            ExitCode::from(failure.exit() as u8)
        }
    }
}

fn run(cli: Cli, trace: Trace) -> Result<Exit, Failure> {
    let Cli { options, target: top, command } = cli;
    let env = |target: Target| CommandEnv {
        options: options.clone(),
        target: top.clone().merge(target),
        trace,
        tls: TlsContext::plaintext(),
    };
    let done = |result: Result<(), Failure>| result.map(|()| Exit::Done);
    match command {
        Command::Up(args) => done(local::up(args, &options, trace)),
        Command::Down(args) => done(local::down(args, &options)),
        Command::Mdm(args) => match args.verb {
            Some(verb) => done(env(args.target).block_on(async |env| cluster::mdm::run(verb, env).await)),
            None => done(daemon::restartable(|| daemon::mdm(args.daemon))),
        },
        Command::Mgmt(args) => match args.verb {
            Some(verb) => done(env(args.target).block_on(async |env| mgmt::run(verb, env).await)),
            None => done(daemon::restartable(|| daemon::mgmt(args.daemon, args.target))),
        },
        Command::Attachd(args) => done(daemon::attachd(&args)),
        Command::Completions(args) => done(help::completion_script::run(args)),
        Command::ManPages(args) => done(help::man_pages::run(&args, self::command())),
        Command::Dashboards(args) => done(local::dashboards(&args)),
        Command::Version => done(help::version::run(options.output.unwrap_or(Format::Table))),
        Command::Context(verb) => done(env(Target::default()).block_on(async |env| context::run(verb, env).await)),
        Command::Setup(verb) => done(setup::run(verb, &options, top.clone(), trace)),
        Command::Config(verb) => config_check::run(verb, &options),
        Command::SupportBundle(args) => {
            done(env(args.target.clone()).block_on(async |env| support_bundle::run(args, env).await))
        }
        Command::Sds(args) => match args.verb {
            Some(verb) => done(env(args.target).block_on(async |env| topology::sds::run(verb, env).await)),
            None => done(daemon::restartable(|| daemon::sds(args.daemon, args.target))),
        },
        Command::Sdc(args) => match args.verb {
            Some(verb) => done(env(args.target).block_on(async |env| topology::sdc::run(verb, env).await)),
            None => done(daemon::restartable(|| daemon::sdc(args.daemon, args.target))),
        },
        Command::Status(args) => env(args.target.clone()).block_on(async |env| health::status::run(args, env).await),
        Command::Top(args) => done(env(args.target.clone()).block_on(async |env| top::run(args, env).await)),
        Command::Cluster(args) => args.run(env, cluster::run),
        Command::Node(args) => args.run(env, node::run),
        Command::Domain(args) => args.run(env, topology::domain::run),
        Command::Pool(args) => args.run(env, pool::run),
        Command::FaultSet(args) => args.run(env, topology::fault_set::run),
        Command::Pg(args) => args.run(env, pool::pg::run),
        Command::Device(args) => args.run(env, topology::device::run),
        Command::Volume(args) => args.run(env, volume::run),
        Command::Snapshot(args) => args.run(env, snapshot::run),
        Command::Schedule(args) => args.run(env, snapshot::schedule::run),
        Command::Backup(args) => {
            let backup::Args { cluster, verb } = *args;
            done(env(cluster).block_on(async |env| backup::run(verb, env).await))
        }
        Command::Host(args) => done(env(args.target).block_on(async |env| nvme::host::run(args.verb, env).await)),
        Command::Gateway(args) => done(env(args.target).block_on(async |env| nvme::gateway::run(args.verb, env).await)),
        Command::Peer(args) => {
            done(env(args.target).block_on(async |env| replication::peer::run(args.verb, env).await))
        }
        Command::Replication(args) => args.run(env, replication::run),
        Command::Rebuild(args) => args.run(env, pool::rebuild::run),
        Command::Label(args) => args.run(env, label::run),
        Command::Token(args) => args.run(env, auth::io_token::run),
        Command::Event(args) => args.run(env, health::audit_events::run),
        Command::Alert(args) => {
            done(env(args.target).block_on(async |env| health::alert::run(args.verb, args.console, env).await))
        }
        Command::Why(args) => done(env(args.target.clone()).block_on(async |env| health::why::run(args, env).await)),
        Command::Links(args) => {
            done(env(args.target.clone()).block_on(async |env| health::links::run(args, env).await))
        }
        Command::Limits(args) => {
            done(env(args.target.clone()).block_on(async |env| health::limit_usage::run(args, env).await))
        }
        Command::Bench(args) => done(env(args.target.clone()).block_on(async |env| bench::run(args, env).await)),
        Command::LogLevel(args) => done(env(args.target.clone()).block_on(async |env| log_level::run(args, env).await)),
        Command::Settings(args) => args.run(env, settings::run),
        Command::Export(args) => {
            done(env(args.cluster.target.clone()).block_on(async |env| desired::export(args, env).await))
        }
        Command::Diff(args) => env(args.cluster.target.clone()).block_on(async |env| desired::diff(args, env).await),
        Command::Apply(args) => {
            done(env(args.file.cluster.target.clone()).block_on(async |env| desired::apply(args, env).await))
        }
        Command::Topology(args) => {
            done(env(args.target.clone()).block_on(async |env| topology::tree_view::run(args, env).await))
        }
        Command::Login(args) => {
            done(env(args.target.clone()).block_on(async |env| auth::login::login(args, env).await))
        }
        Command::Logout(args) => {
            done(env(args.target.clone()).block_on(async |env| auth::login::logout(args, env).await))
        }
        Command::Whoami(args) => done(env(args.target).block_on(async |env| auth::login::whoami(env).await)),
        Command::Project(args) => args.run(env, project::run),
        Command::User(args) => args.run(env, auth::user::run),
        Command::Key(args) => args.run(env, auth::api_key::run),
        Command::Health(args) => {
            done(env(args.target.clone()).block_on(async |env| health::component_status::run(args, env).await))
        }
    }
}

impl CommandEnv {
    /// Runs a command on its own single-threaded runtime; commands mostly wait for IO.
    fn block_on<T>(self, verb: impl AsyncFnOnce(&Self) -> Result<T, Failure>) -> Result<T, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| Failure::io("start the runtime", error))?;
        let outcome = self.trace.run_traced(command, || runtime.block_on(verb(&self)));
        // Do not wait for the runtime's threads: an interrupted export or import may leave one blocked on a pipe.
        runtime.shutdown_background();
        // Name the selected cluster in the error: with several configured, the user may have meant another one.
        outcome.map_err(|failure| match failure.exit() {
            Exit::Unreachable => failure.add_remedy(self.target.context_hint()),
            _ => failure,
        })
    }
}
