//! Measures what idling and operations on one object cost each process of a `pflex up` cluster with many volumes.
//!
//! An operation's cost is the lower quartile of several rounds, less the idle rate, so that a periodic job that falls
//! into some rounds does not count for it. Those jobs are in the idle figure, which is a mean.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::Context as _;
use futures::future::try_join_all;
use pflex_admin::{Admin, mdm_read};
use pflex_common::{
    mdm::{CallTimeouts, MdmClient},
    net::{Endpoint, TlsContext},
};
use pflex_proto::pb::{self, ListRequest};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::sleep,
};

use crate::processor_time::{Sample, Usage};

const TIMEOUTS: CallTimeouts = CallTimeouts::within(Duration::from_secs(60));
/// The volume that the operations are about.
const SUBJECT: &str = "subject";
const CLIENT: &str = "sdc1";
const FILLERS: usize = 64;
const ROUNDS: usize = 12;
const CALLS_PER_ROUND: u32 = 4;
/// Time for the last map update of a round to reach all watchers.
const SETTLE: Duration = Duration::from_millis(150);
const IDLE_WINDOW: Duration = Duration::from_millis(250);
const IDLE_WINDOWS: usize = 80;
/// The least cost that is reported. Smaller ones are within the noise of the idle rate.
const RESOLUTION_MS: f64 = 0.1;

const PROCESSES: [&str; 5] = ["leader", "console", "follower", "server", "client"];

#[derive(clap::Args, Debug)]
pub(crate) struct ScaleArgs {
    /// The directory of the cluster, which has three MDMs, a client and a console.
    #[arg(long)]
    dir: PathBuf,
    /// A login link of the console.
    #[arg(long)]
    console: String,
    /// Volumes are added until there are this many.
    #[arg(long)]
    volumes: usize,
    /// The number of schedules, which exist as `team-0` and so on.
    #[arg(long, default_value_t = 100)]
    schedules: usize,
    /// The most volumes on each schedule.
    #[arg(long, default_value_t = 1)]
    scheduled: usize,
}

#[derive(Clone, Copy)]
enum Operation {
    ShowVolume,
    Why,
    Events,
    Snapshots,
    ShowClient,
    Status,
    Page(&'static str),
    CreateAndDelete,
    MapAndUnmap,
    SnapshotAndDelete,
}

const OPERATIONS: [(&str, Operation); 14] = [
    ("show a volume", Operation::ShowVolume),
    ("why a volume", Operation::Why),
    ("events of a volume", Operation::Events),
    ("snapshots of a volume", Operation::Snapshots),
    ("show a client", Operation::ShowClient),
    ("status", Operation::Status),
    ("page of a volume", Operation::Page("/volumes/subject")),
    ("page of a client", Operation::Page("/clients/sdc1")),
    ("page of a pool", Operation::Page("/pools/default")),
    ("page of a schedule", Operation::Page("/schedules/team-0")),
    ("overview page", Operation::Page("/")),
    ("create and delete a volume", Operation::CreateAndDelete),
    ("map and unmap a volume", Operation::MapAndUnmap),
    ("take and delete a snapshot", Operation::SnapshotAndDelete),
];

pub(crate) async fn run(args: &ScaleArgs, at: Vec<Endpoint>) -> anyhow::Result<String> {
    let connect =
        || Admin { timeouts: TIMEOUTS, ..Admin::new(MdmClient::new("scale", at.clone(), &TlsContext::plaintext())) };
    let admin = connect();
    let console = Console::log_in(&args.console).await?;
    fill(args, &admin, (0..FILLERS).map(|_| connect()).collect()).await?;
    let leader = mdm_read!(admin, Cluster.status(pb::ClusterStatusRequest::default()))?.leader;
    let pid = |name: &str| anyhow::Ok(fs::read_to_string(args.dir.join(name).join("pid"))?.trim().parse()?);
    let follower = pid(&format!("mdm{}", leader % 3 + 1))?;
    let leader = pid(&format!("mdm{leader}"))?;
    let pids = [leader, pid("mgmt1")?, follower, pid("sds1")?, pid(CLIENT)?];

    // The first pass lets the processes finish with the new volumes.
    measure(&pids, IDLE_WINDOWS / 2, IDLE_WINDOW, async || Ok(())).await?;
    let idle = measure(&pids, IDLE_WINDOWS, IDLE_WINDOW, async || Ok(())).await?;
    let mut rows = Vec::new();
    for (process, windows) in PROCESSES.iter().zip(&idle) {
        let sum = |part: fn(&Usage) -> f64| windows.iter().map(part).sum::<f64>();
        let percent = 100.0 * sum(|it| it.processor_ms) / sum(|it| it.wall_ms);
        rows.push(json!({ "what": "idle, % of a core", "process": process, "cost": percent }));
    }
    for (what, operation) in OPERATIONS {
        let round = async || {
            for _ in 0..CALLS_PER_ROUND {
                operation.perform(&admin, &console).await.context(what)?;
            }
            Ok(())
        };
        let used = measure(&pids[..operation.processes()], ROUNDS, SETTLE, round).await?;
        for ((process, rounds), idle) in PROCESSES.iter().zip(used).zip(&idle) {
            let rate = lower_quartile(idle.iter().map(|it| it.processor_ms / it.wall_ms));
            let ms = lower_quartile(rounds.iter().map(|it| it.processor_ms - rate * it.wall_ms));
            let cost = (ms / f64::from(CALLS_PER_ROUND)).max(RESOLUTION_MS);
            rows.push(json!({ "what": format!("{what}, ms"), "process": process, "cost": cost }));
        }
    }
    Ok(json!({ "volumes": args.volumes, "rows": rows }).to_string())
}

async fn fill(args: &ScaleArgs, admin: &Admin, fillers: Vec<Admin>) -> anyhow::Result<()> {
    let present = mdm_read!(admin, Admin.list_volumes(ListRequest::default()))?.volumes.len();
    if present == 0 {
        create(admin, SUBJECT).await?;
    }
    let fills = fillers.iter().enumerate().map(|(first, admin)| async move {
        for n in (present.max(1) + first..args.volumes).step_by(FILLERS) {
            let volume = format!("volume-{n}");
            create(admin, &volume).await?;
            if n <= args.schedules * args.scheduled {
                let schedule = format!("team-{}", n % args.schedules);
                let request = pb::AssignScheduleRequest { request: None, volume, schedule };
                admin.assign_schedule(request).await?;
            }
        }
        anyhow::Ok(())
    });
    try_join_all(fills).await.map(drop)
}

async fn create(admin: &Admin, name: &str) -> anyhow::Result<()> {
    let name = name.to_owned();
    let pool = "default".to_owned();
    let request = pb::CreateVolumeRequest { name, pool, size_bytes: 1 << 16, ..Default::default() };
    admin.create_volume(request).await?;
    Ok(())
}

/// Returns what each process used in each round of `work` and the `pause` after it.
async fn measure(
    pids: &[u32],
    rounds: usize,
    pause: Duration,
    work: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<Vec<Vec<Usage>>> {
    let mut last = pids.iter().map(|pid| Sample::take(*pid)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut used = vec![Vec::new(); pids.len()];
    for _ in 0..rounds {
        work().await?;
        sleep(pause).await;
        for ((pid, last), used) in pids.iter().zip(&mut last).zip(&mut used) {
            let before = std::mem::replace(last, Sample::take(*pid)?);
            used.push(last.since(&before));
        }
    }
    Ok(used)
}

fn lower_quartile(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 4]
}

impl Operation {
    /// Returns how many of [`PROCESSES`] take part.
    const fn processes(self) -> usize {
        match self {
            Self::ShowVolume | Self::Why | Self::Events | Self::Snapshots | Self::ShowClient | Self::Status => 1,
            Self::Page(_) => 2,
            Self::CreateAndDelete | Self::MapAndUnmap | Self::SnapshotAndDelete => PROCESSES.len(),
        }
    }

    async fn perform(self, admin: &Admin, console: &Console) -> anyhow::Result<()> {
        let named = |name: &str| ListRequest { stale: false, name: name.to_owned(), brief: false };
        let volume = SUBJECT.to_owned();
        let object = format!("volume {SUBJECT}");
        let sdc = CLIENT.to_owned();
        match self {
            Self::ShowVolume => _ = mdm_read!(admin, Admin.list_volumes(named(SUBJECT)))?,
            Self::Why => _ = mdm_read!(admin, Insight.why(pb::WhyRequest { stale: false, object }))?,
            Self::Events => {
                let request = pb::ListEventsRequest { object: "volume volume-999".to_owned(), ..Default::default() };
                mdm_read!(admin, Insight.events(request))?;
            }
            Self::Snapshots => {
                mdm_read!(admin, Snapshots.list(pb::SnapshotsRequest { volume, ..Default::default() }))?;
            }
            Self::ShowClient => _ = mdm_read!(admin, Admin.list_sdcs(named(CLIENT)))?,
            Self::Status => _ = mdm_read!(admin, Cluster.status(pb::ClusterStatusRequest::default()))?,
            Self::Page(path) => {
                let page = console.get(path).await?;
                anyhow::ensure!(page.starts_with("HTTP/1.1 200"), "{}", page.lines().next().unwrap_or_default());
            }
            Self::CreateAndDelete => {
                create(admin, "brief").await?;
                admin.delete_volume(pb::DeleteRequest { request: None, name: "brief".to_owned() }).await?;
            }
            Self::MapAndUnmap => {
                let volume = "volume-1".to_owned();
                let map = pb::MapVolumeRequest { volume: volume.clone(), sdc: sdc.clone(), ..Default::default() };
                admin.map_volume(map).await?;
                admin.unmap(&volume, &sdc).await?;
            }
            Self::SnapshotAndDelete => {
                let targets = vec![pb::SnapshotTarget { volume: "volume-2".to_owned(), name: "brief".to_owned() }];
                let take = pb::CreateSnapshotsRequest { targets, ..Default::default() };
                let group_id = admin.create_snapshots(take).await?.group_id;
                admin.delete_snapshots(pb::DeleteSnapshotsRequest { group_id, ..Default::default() }).await?;
            }
        }
        Ok(())
    }
}

/// A browser's session with the console.
struct Console {
    address: String,
    cookie: String,
}

impl Console {
    async fn log_in(link: &str) -> anyhow::Result<Self> {
        let parts = link.strip_prefix("http://").and_then(|rest| rest.split_once('/'));
        let (address, path) = parts.context("the console's link must begin with http://")?;
        let console = Self { address: address.to_owned(), cookie: String::new() };
        let answer = console.get(&format!("/{path}")).await?;
        let cookie = answer.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
        Ok(Self { cookie: cookie.context("the console refused the login link")?.to_owned(), ..console })
    }

    /// Returns the answer with its headers.
    async fn get(&self, path: &str) -> anyhow::Result<String> {
        let Self { address, cookie } = self;
        let mut stream = TcpStream::connect(address).await?;
        let mut answer = Vec::new();
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: {address}\r\ncookie: {cookie}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_end(&mut answer).await?;
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }
}
