//! Checks that the cluster tells the truth about itself, by comparing each of its views with what the harness broke.
//!
//! A fault is held until every view has agreed with it once, so the speed of the machine decides nothing short of
//! [`DEADLINE`].

mod blocked_io;
mod console;
mod facts;
mod hosts;

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    process::Output,
    thread,
    time::{Duration, Instant},
};

pub(super) use blocked_io::BlockedIoWatch;
use console::Console;
use facts::Facts;
pub(super) use hosts::Interruption;
use serde_json::Value;

use crate::{
    cluster::{Access, Cluster, Process, Role},
    command_line::is_interrupted,
};

/// A view that is still wrong when asked after this time is a violation. The product promises 5 s on an idle machine.
const DEADLINE: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

type View = fn(&Truth, &Facts) -> Result<(), String>;

const VIEWS: [(&str, View); 5] = [
    ("status", |truth, facts| facts.judge_status(&run(&truth.access, "status")?)),
    ("why", |truth, facts| facts.judge_why(&run(&truth.access, "why cluster")?[0])),
    ("the guards", Truth::guards),
    ("the metrics", Truth::metrics),
    ("the console", |truth, facts| {
        truth.console.as_ref().map_or(Ok(()), |it| facts.judge_findings(&it.status(&truth.access)?))
    }),
];

/// The checker of one run. With TLS it reads neither the metrics nor a console, which would need HTTPS.
pub(super) struct Truth {
    access: Access,
    console: Option<Console>,
}

impl Truth {
    pub(super) fn start(cluster: &Cluster) -> io::Result<Self> {
        let access = cluster.access();
        let console = access.credentials().is_none().then(|| Console::start(&access, cluster.dir())).transpose()?;
        Ok(Self { access, console })
    }

    /// Waits until all views show that exactly the processes in `down` have failed.
    pub(super) fn check(&self, cluster: &Cluster, down: &[Process]) -> Result<(), String> {
        let mut facts = Facts::default();
        for process in cluster.processes() {
            let is_down = down.contains(&process);
            match process.role {
                Role::Mdm => facts.mdms.push((cluster.mdm_id(process).map_err(|error| error.to_string())?, is_down)),
                Role::Sds => facts.servers.push((process.to_string(), is_down)),
                Role::Sdc => facts.clients.push((process.to_string(), is_down)),
            }
            facts.live_apis.extend((process.role == Role::Mdm && !is_down).then(|| cluster.mdm_address(process)));
        }
        let facts = &facts;
        let wrong: Vec<_> = thread::scope(|scope| {
            let threads = VIEWS.map(|(name, view)| {
                scope.spawn(move || self.wait_for(view, facts).map_err(|why| format!("{name}: {why}")))
            });
            threads.into_iter().filter_map(|thread| thread.join().expect("a view does not panic").err()).collect()
        });
        if wrong.is_empty() { Ok(()) } else { Err(format!("violation of truth: {}", wrong.join("; "))) }
    }

    fn wait_for(&self, view: View, facts: &Facts) -> Result<(), String> {
        self.access.enter_network().map_err(|error| error.to_string())?;
        let started = Instant::now();
        let mut errors = Vec::new();
        loop {
            let is_last = started.elapsed() >= DEADLINE || is_interrupted();
            let Err(last) = view(self, facts) else { return Ok(()) };
            if is_last {
                return Err(summary(&errors, last));
            }
            errors.push(last);
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn guards(&self, facts: &Facts) -> Result<(), String> {
        let (healthy, _) = facts.mdms.iter().find(|(_, is_down)| !is_down).ok_or("no MDM runs")?;
        let removal = output(&self.access, &format!("mdm remove {healthy} --dry-run"))?;
        facts.judge_removal(removal.status.code().unwrap_or(-1), &String::from_utf8_lossy(&removal.stderr))?;
        if !facts.has_quorum() {
            return Ok(());
        }
        facts.judge_upgrade_check(&run(&self.access, "cluster upgrade-check")?)
    }

    fn metrics(&self, facts: &Facts) -> Result<(), String> {
        if self.access.credentials().is_some() {
            return Ok(());
        }
        let pages = facts.live_apis.iter().map(|api| get(*api, "/metrics", "").map(|(_, body)| body));
        facts.judge_metrics(&pages.collect::<Result<String, _>>()?)
    }
}

/// Names a view's most frequent error first, because its last answer may just have timed out.
fn summary(earlier: &[String], last: String) -> String {
    match earlier.iter().max_by_key(|error| earlier.iter().filter(|other| other == error).count()) {
        Some(usual) if *usual != last => format!("{usual} (finally: {last})"),
        Some(_) | None => last,
    }
}

/// Runs a command, and returns its JSON. A failing command may print JSON too.
fn run(access: &Access, words: &str) -> Result<Value, String> {
    Ok(serde_json::from_slice(&output(access, words)?.stdout).unwrap_or_default())
}

fn output(access: &Access, words: &str) -> Result<Output, String> {
    let output = access.command().args(words.split_whitespace()).args(["-o", "json", "--timeout", "5s"]).output();
    output.map_err(|error| format!("run pflex {words}: {error}"))
}

/// Returns the status and the body of a page. Each line of `headers` ends with CRLF.
fn get(address: SocketAddr, path: &str, headers: &str) -> Result<(u16, String), String> {
    let fetch = || {
        let mut stream = TcpStream::connect_timeout(&address, HTTP_TIMEOUT)?;
        let mut reply = String::new();
        stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{headers}\r\n").as_bytes())?;
        stream.read_to_string(&mut reply).map(|_| reply)
    };
    let reply = fetch().map_err(|error| format!("get {address}{path}: {error}"))?;
    let parsed = reply
        .split_once("\r\n\r\n")
        .and_then(|(head, body)| Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned())));
    parsed.ok_or_else(|| format!("{address}{path} did not answer with HTTP"))
}
