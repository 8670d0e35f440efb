//! Collects the cluster's part of a support bundle: state, events, and each process's health and metrics.
//!
//! The state is the `-o json` output of this program's own commands, so its keys are the documented ones.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use pflex_common::net::{Endpoint, TlsContext, fetch_page};
use pflex_proto::pb::Component;
use tokio::process::Command;

use super::{Archive, Part, Tool, output_of};
use crate::{
    cli::{cluster::fetch, vitals},
    client::{Freshness, Session},
    console::Console,
    error::{Exit, Failure},
};

const STATE: [&str; 17] = [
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
    "rebuild list",
    "settings list",
    "limits",
    "why cluster",
];
/// Metrics that the console stores at a finer resolution than the MDMs.
const CONSOLE_SERIES: [&str; 6] = [
    "reads_per_second",
    "writes_per_second",
    "read_bytes_per_second",
    "written_bytes_per_second",
    "latency_p50_us",
    "latency_p99_us",
];
/// The MDMs keep one sample per minute for a day.
const MOST_SAMPLES: u64 = 1_440;
/// Pages are fetched concurrently and with a timeout, so a rack that is down delays the bundle by only seconds.
const PAGES_AT_ONCE: usize = 32;
const PAGE_LIMIT: Duration = Duration::from_secs(5);

pub(super) async fn collect(archive: &mut Archive, since: Duration, tool: &Tool) -> Result<(), Failure> {
    let (session, fresh, components) = match reach(tool).await {
        Ok(reached) => reached,
        Err(failure) => return archive.add("cluster", Err(failure.to_string())),
    };
    if fresh.is_stale() {
        archive
            .add("leader", Err("the cluster has no leader; the state was read from one MDM and may be stale".into()))?;
    }
    let state = STATE.map(|words| (format!("cluster/{}.json", words.replace(' ', "-")), words.to_owned()));
    let samples = (since.as_secs() / 60).clamp(1, MOST_SAMPLES);
    let history = [
        ("cluster/events.json".to_owned(), format!("event list --limit 4096 --since {}ms", since.as_millis())),
        ("metrics/history.json".to_owned(), format!("health history --limit {samples}")),
    ];
    for (name, words) in state.into_iter().chain(history) {
        archive.add(&name, own_command(&words, fresh, tool).await)?;
    }

    let wanted = components.iter().flat_map(|one| [(one, "health", "json"), (one, "metrics", "txt")]);
    let pages = stream::iter(wanted).map(|(one, path, extension)| async move {
        (format!("{path}/{}/{}.{extension}", vitals::kind(one), one.name), page(one, path, &tool.tls).await)
    });
    let mut pages = pages.buffer_unordered(PAGES_AT_ONCE);
    while let Some((name, part)) = pages.next().await {
        archive.add(&name, part)?;
    }
    let console = console(session, since, tool).await;
    archive.add("metrics/console.json", console.map_err(|failure| failure.to_string()))
}

/// Fetches the components from the leader, or from any MDM if there is no leader.
async fn reach(tool: &Tool) -> Result<(Session, Freshness, Vec<Component>), Failure> {
    let session = tool.session()?;
    let (fresh, status) = match fetch(&session, Freshness::Linearizable).await {
        Err(failure) if matches!(failure.exit(), Exit::Unreachable | Exit::TimedOut) => {
            (Freshness::Stale, fetch(&session, Freshness::Stale).await?)
        }
        answer => (Freshness::Linearizable, answer?),
    };
    Ok((session, fresh, status.components))
}

async fn own_command(words: &str, fresh: Freshness, tool: &Tool) -> Part {
    let mut command = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
    command.args(words.split(' ')).args(["-o", "json"]).args(fresh.is_stale().then_some("--stale"));
    command.args(tool.target.mdm.iter().map(|mdm| format!("--mdm={mdm}")));
    command.args(tool.target.context.iter().map(|context| format!("--context={context}")));
    command.args(tool.options.timeout.map(|timeout| format!("--timeout={}ms", timeout.as_millis())));
    output_of(&mut command).await
}

async fn page(component: &Component, path: &str, tls: &TlsContext) -> Part {
    let addresses = component.addresses.clone().unwrap_or_default();
    let address = if addresses.management.is_empty() { addresses.api } else { addresses.management };
    let endpoint: Endpoint = address.parse().map_err(|_| "it has never registered")?;
    match tokio::time::timeout(PAGE_LIMIT, fetch_page(&endpoint, &format!("/{path}"), tls)).await {
        Ok(answer) => answer.map(|(_, body)| body).map_err(|error| format!("{endpoint}: {error}")),
        Err(_) => Err(format!("{endpoint} did not answer")),
    }
}

async fn console(session: Session, since: Duration, tool: &Tool) -> Result<Vec<u8>, Failure> {
    let console = Console::of(session, None, &tool.target)?;
    let mut all = serde_json::json!({"alerts": console.get("list alerts", "alerts").await?});
    for series in CONSOLE_SERIES {
        all[series] =
            console.get("read samples", &format!("samples?metric={series}&range_s={}", since.as_secs())).await?;
    }
    Ok(all.to_string().into())
}
