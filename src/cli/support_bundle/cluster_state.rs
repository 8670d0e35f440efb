//! Collects the cluster's part of a support bundle: state, events, and each process's health and metrics.
//!
//! The state is the `-o json` output of this program's own commands, so its keys are the documented ones.

use std::time::Duration;

use futures::StreamExt as _;
use pflex_proto::pb::Component;
use pflex_support_bundle::process_pages;
use tokio::process::Command;

use super::{Archive, CommandEnv, Part, output_of};
use crate::{
    base::error::{Exit, Failure},
    cli::shared::console::Console,
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
};

const STATE_COMMANDS: [&str; 22] = [
    "status",
    "cluster status",
    "cluster authority list",
    "health",
    "topology",
    "domain list",
    "fault-set list",
    "pool list",
    "pg list",
    "sds list",
    "device list",
    "sdc list",
    "volume list",
    "backup target list",
    "backup job list",
    "backup schedule list",
    "peer list",
    "replication list",
    "rebuild list",
    "settings list",
    "limits",
    "why cluster",
];
/// Metrics that a support bundle takes from the web console, which stores them at a finer resolution than the MDMs.
const CONSOLE_SERIES: [&str; 6] = [
    "reads_per_second",
    "writes_per_second",
    "read_bytes_per_second",
    "written_bytes_per_second",
    "latency_p50_us",
    "latency_p99_us",
];
/// The MDMs keep one health sample per minute for a day.
const MAX_SAMPLES: u64 = 1_440;

pub(super) async fn collect(archive: &mut Archive, since: Duration, env: &CommandEnv) -> Result<(), Failure> {
    let (session, fresh, components) = match connect(env).await {
        Ok(reached) => reached,
        Err(failure) => return archive.add("cluster", Err(failure.to_string())),
    };
    if fresh.is_stale() {
        archive
            .add("leader", Err("the cluster has no leader; the state was read from one MDM and may be stale".into()))?;
    }
    let state = STATE_COMMANDS.map(|words| (format!("cluster/{}.json", words.replace(' ', "-")), words.to_owned()));
    let samples = (since.as_secs() / 60).clamp(1, MAX_SAMPLES);
    let history = [
        ("cluster/events.json".to_owned(), format!("event list --limit 4096 --since {}ms", since.as_millis())),
        ("metrics/history.json".to_owned(), format!("health history --limit {samples}")),
    ];
    // Only the leader knows the links.
    let links = (!fresh.is_stale()).then(|| ("cluster/links.json".to_owned(), "links --limit 4096".to_owned()));
    for (name, words) in state.into_iter().chain(history).chain(links) {
        archive.add(&name, run_subcommand(&words, fresh, env).await)?;
    }

    let mut pages = process_pages(&components, &env.tls);
    while let Some((name, part)) = pages.next().await {
        archive.add(&name, part)?;
    }
    let console = fetch_console_data(session, since, env).await;
    archive.add("metrics/console.json", console.map_err(|failure| failure.to_string()))
}

/// Fetches the list of the cluster's processes from the MDM leader, or from any MDM if there is no leader.
async fn connect(env: &CommandEnv) -> Result<(Session, Freshness, Vec<Component>), Failure> {
    let session = env.session()?;
    let (fresh, status) = match fetch_status(&session, Freshness::Linearizable).await {
        Err(failure) if matches!(failure.exit(), Exit::Unreachable | Exit::TimedOut) => {
            (Freshness::Stale, fetch_status(&session, Freshness::Stale).await?)
        }
        answer => (Freshness::Linearizable, answer?),
    };
    Ok((session, fresh, status.components))
}

async fn run_subcommand(words: &str, fresh: Freshness, env: &CommandEnv) -> Part {
    let mut command = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
    command.args(words.split(' ')).args(["-o", "json"]).args(fresh.is_stale().then_some("--stale"));
    command.args(env.target.mdm.iter().map(|mdm| format!("--mdm={mdm}")));
    command.args(env.target.context.iter().map(|context| format!("--context={context}")));
    command.args(env.options.timeout.map(|timeout| format!("--timeout={}ms", timeout.as_millis())));
    output_of(&mut command).await
}

async fn fetch_console_data(session: Session, since: Duration, env: &CommandEnv) -> Result<Vec<u8>, Failure> {
    let console = Console::resolve(session, None, &env.target)?;
    let mut all = serde_json::json!({"alerts": console.get("list alerts", "alerts").await?});
    for series in CONSOLE_SERIES {
        all[series] = console
            .get(
                "read metric samples from the console",
                &format!("samples?metric={series}&range_s={}", since.as_secs()),
            )
            .await?;
    }
    Ok(all.to_string().into())
}
