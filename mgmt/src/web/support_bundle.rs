//! Support bundle download for administrators: the cluster's state, events and metrics. Logs and configurations are on
//! the hosts, where `pflex support-bundle` collects them.
//!
//! The bundle is built in memory, so its size, its time and the number built at once are bounded.

use std::{io, pin::pin, sync::Arc, time::Duration};

use axum::{
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use futures::StreamExt as _;
use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_proto::pb::{ClusterStatusRequest, SamplesRequest, UserRole, WhyRequest};
use pflex_support_bundle::{Archive, Part, process_pages};
use serde_json::{Map, json};
use tokio::sync::Semaphore;

use super::{App, lists::List, rest_api_handlers::error_response};
use crate::{
    cluster::explain,
    formatting,
    login::Viewer,
    metric_downsampling::{Metric, tier_for},
};

pub(super) const PATH: &str = "/api/v1/cluster/support-bundle";
/// The limit on a bundle's content before compression.
const MAX_BYTES: usize = 128 << 20;
/// The limit on collecting. Proxies commonly give up after a minute.
const TIMEOUT: Duration = Duration::from_secs(45);
/// How far the metrics go back; the command line's default.
const HISTORY_S: u64 = 6 * 3_600;
/// The lists in a bundle. Users, keys and tokens are left out, as on the command line.
const LISTS: [List; 22] = [
    List::Members,
    List::Events,
    List::DOMAINS,
    List::FAULT_SETS,
    List::Pools,
    List::Servers,
    List::Devices,
    List::Clients,
    List::Hosts,
    List::Gateways,
    List::Rebuilds,
    List::SETTINGS,
    List::Limits,
    List::Links,
    List::Schedules,
    List::BACKUP_TARGETS,
    List::BACKUP_JOBS,
    List::BACKUP_SCHEDULES,
    List::PEERS,
    List::REPLICATIONS,
    List::PlacementGroups,
    List::Volumes,
];

static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);

/// Renders the link that downloads a support bundle, for the console's cluster page.
pub(super) fn download_link() -> Markup {
    html! {
        p {
            a #support-bundle href=(PATH) download { "Download a support bundle" }
            " " span.hint {
                "State, events and metrics, without secrets or volume data. For a host's logs, run "
                code { "pflex support-bundle" } " there."
            }
        }
    }
}

pub(super) async fn download(State(app): State<Arc<App>>, viewer: Viewer) -> Response {
    if !viewer.has_role(UserRole::Admin) {
        return error_response(StatusCode::FORBIDDEN, "only an administrator may download a support bundle");
    }
    let Ok(permit) = ONE_AT_A_TIME.try_acquire() else {
        return error_response(StatusCode::TOO_MANY_REQUESTS, "another support bundle is being collected; try again");
    };
    let mut parts = Parts { all: Vec::new(), bytes_left: MAX_BYTES };
    if tokio::time::timeout(TIMEOUT, collect(&mut parts, &app, &viewer)).await.is_err() {
        parts.add("everything else", Err(format!("not collected within {} s", TIMEOUT.as_secs())));
    }
    // The permit goes with the compression, which continues if the browser disconnects.
    let packed = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        parts.pack()
    });
    match packed.await.map_err(io::Error::other).flatten() {
        Ok(bytes) => {
            let time: String = formatting::time(formatting::now_ms()).chars().take(16).filter(|c| *c != ':').collect();
            let name = format!("attachment; filename=\"pflex-support-{time}.tar.gz\"");
            let kind = "application/gzip".to_owned();
            ([(header::CONTENT_TYPE, kind), (header::CONTENT_DISPOSITION, name)], bytes).into_response()
        }
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &format!("cannot write the archive: {error}")),
    }
}

/// The files collected so far.
struct Parts {
    all: Vec<(String, Part)>,
    bytes_left: usize,
}

impl Parts {
    fn add(&mut self, name: &str, part: Part) {
        let part = part.and_then(|bytes| {
            self.bytes_left = self.bytes_left.checked_sub(bytes.len()).ok_or("the bundle reached its size limit")?;
            Ok(bytes)
        });
        self.all.push((name.to_owned(), part));
    }

    fn pack(self) -> io::Result<Vec<u8>> {
        let mut archive = Archive::new(Vec::new());
        self.all.into_iter().try_for_each(|(name, part)| archive.add(&name, part))?;
        Ok(archive.finish()?.0)
    }
}

/// Collects the most useful parts first, because time or space may run out.
async fn collect(parts: &mut Parts, app: &App, viewer: &Viewer) {
    let caller = &viewer.caller;
    let about = format!("pflex {}\ncollected {}\n", env!("CARGO_PKG_VERSION"), formatting::time(formatting::now_ms()));
    parts.add("console/version.txt", Ok(about.into()));
    parts.add("console/alerts.json", list(List::Alerts, app, viewer).await);
    parts.add("metrics/console.json", history(app).await);
    let status = match mdm_read!(caller, Cluster.status(ClusterStatusRequest::default())) {
        Ok(status) => {
            parts.add("cluster/status.txt", Ok(format!("{status:#?}\n").into()));
            for one in LISTS {
                parts.add(&format!("cluster{}.json", one.path()), list(one, app, viewer).await);
            }
            let why = mdm_read!(caller, Insight.why(WhyRequest { stale: false, object: "cluster".to_owned() }));
            parts.add("cluster/why.txt", why.map(|why| format!("{why:#?}\n").into()).map_err(|error| explain(&error)));
            let request = SamplesRequest { limit: (HISTORY_S / 60) as u32, ..Default::default() };
            let samples = mdm_read!(caller, Vitals.samples(request)).map_err(|error| explain(&error));
            parts.add("metrics/history.txt", samples.map(|samples| format!("{samples:#?}\n").into()));
            status
        }
        Err(error) => {
            parts.add("cluster", Err(explain(&error)));
            let Some(poll) = app.monitor.view().poll.clone() else { return };
            let known = (&poll.status, &poll.pools, &poll.servers, &poll.clients, &poll.rebuilds, &poll.events);
            let text = format!("as of {}\n{known:#?}\n", formatting::time(poll.taken_at_ms));
            parts.add("console/last-known-state.txt", Ok(text.into()));
            poll.status.clone()
        }
    };
    let mut pages = pin!(process_pages(&status.components, caller.tls()));
    while let Some((name, part)) = pages.next().await {
        parts.add(&name, part);
    }
}

async fn list(list: List, app: &App, viewer: &Viewer) -> Part {
    let table = list.table(app, viewer, "").await.map_err(|error| explain(&error))?;
    Ok(format!("{:#}\n", table.json()).into())
}

async fn history(app: &App) -> Part {
    let mut all = Map::new();
    let since_s = (formatting::now_ms() / 1_000).saturating_sub(HISTORY_S);
    for metric in Metric::ALL {
        let points = app.store.points(tier_for(HISTORY_S), metric, since_s).await.map_err(|error| error.to_string())?;
        let points = points
            .iter()
            .map(|point| json!({"at": formatting::time(point.at_s * 1_000), "mean": point.mean, "most": point.peak}));
        all.insert(metric.as_str().to_owned(), json!({"points": points.collect::<Vec<_>>()}));
    }
    Ok(json!(all).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_beyond_the_size_limit_is_listed_as_missing() {
        let mut parts = Parts { all: Vec::new(), bytes_left: 10 };
        for bytes in [6, 5, 4] {
            parts.add("part", Ok(vec![b'x'; bytes]));
        }
        assert_eq!(parts.all.iter().map(|(_, part)| part.is_ok()).collect::<Vec<_>>(), [true, false, true]);
    }
}
