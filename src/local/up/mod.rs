//! `pflex up`: creates a local cluster in a new directory, or starts the stopped daemons of an existing one.
//!
//! All checks run before the first process starts: foreign directories, counts, ports, free space. A first start that
//! fails before there is a quorum leaves nothing behind; one that fails later stops what it started, and the next `up`
//! resumes it.

mod args;
mod quorum;
mod telemetry;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use pflex_common::net::TlsContext;
use pflex_proto::pb::ClusterStatus;
use uuid::Uuid;

pub(crate) use self::args::UpArgs;
use super::{
    child_processes::{self, Children},
    cluster_dir,
    cluster_file::ClusterFile,
    configs, console,
    context_names::{self, ContextSwitch},
    dir_lock::DirLock,
    down,
    grafana::Grafana,
    layout::{Counts, DirectoryNumbering, Kind, Layout, Process},
    mdm_members::Wanted,
    port_check,
    provision::{self, StartupWaiter},
    startup_plan::{Plan, UpFlags, plan},
};
use crate::{
    args::{options::Options, target::Target},
    base::{
        error::{Exit, Failure},
        trace::Trace,
        units::format_size,
    },
    connection::{
        address_cache,
        contexts::{self, ContextFile},
        logins,
        session::{DEFAULT_TIMEOUT, Session},
    },
    daemon,
    host::{attach_service, process::STOP_GRACE},
    output::{self, Document, Format, Record},
};

/// Default timeout of `pflex up`: a first start takes seconds, a resync after a crash longer.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Free space required for logs and metadata; device files are sparse and grow as they are written.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// How often `pflex up --foreground` checks whether its daemons are still running.
const FOREGROUND_PERIOD: Duration = Duration::from_secs(1);

pub(crate) fn up(args: UpArgs, options: &Options, trace: Trace) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::io("start the runtime", error))?;
    runtime.block_on(run(args, options, trace))
}

async fn run(args: UpArgs, options: &Options, trace: Trace) -> Result<(), Failure> {
    let dir = cluster_dir(args.dir.clone())?;
    let lock = DirLock::acquire(&dir)?;
    let flags = UpFlags {
        mdm: args.mdm,
        sds: args.sds,
        sdc: args.sdc,
        port_offset: args.port_offset,
        device_size_bytes: args.device_size,
        devices: args.devices,
        erasure: args.erasure,
        old_layout: args.old_layout,
    };
    let mut up = match Up::prepare(dir, flags, &args, options, trace) {
        Ok(up) => up,
        Err(failure) => {
            // The checks failed before anything was created, so remove the lock file and a newly created directory.
            lock.undo();
            return Err(failure);
        }
    };
    if args.otlp.is_some() || !up.to_start.is_empty() {
        up.check_otlp().await;
    }
    attach_service::restart_if_needed(DEFAULT_TIMEOUT).await;
    // Daemons outlive the terminal, but an interrupted first start must not leave a partial cluster.
    let interrupted =
        pflex_common::shutdown::on_signal().map_err(|error| Failure::io("install signal handlers", error))?;
    let wanted = Wanted { voters: args.mdm, spares: args.spares, replace_lost: args.replace_lost_mdms };
    let outcome = tokio::select! {
        outcome = up.start(wanted) => outcome,
        () = interrupted.cancelled() => Err(Failure::new(Exit::Failed, "interrupted").remedy("run `pflex up` again")),
    };
    let status = match outcome {
        Ok(status) => status,
        Err(failure) => {
            if up.clean_up_failed_start() {
                lock.undo();
            }
            return Err(failure);
        }
    };
    let context = up.write_context();
    let console = match up.cluster_file.no_mgmt {
        true => None,
        false => console::start(&up.layout, &up.cluster_file, &mut up.children, &up.session).await,
    };
    up.print(&status, context, console, options.output.unwrap_or(Format::Table))?;
    let lost = if up.mdms_without_store.is_empty() {
        Ok(())
    } else {
        Err(lost_stores(&up.layout, &up.mdms_without_store)
            .remedy("put the store back, or run `pflex up --replace-lost-mdms` for this directory"))
    };
    if args.foreground {
        drop(lock);
        eprintln!("running; Ctrl-C stops the cluster");
        up.run_foreground(&interrupted).await?;
    }
    lost
}

/// The state of one run of `pflex up`.
struct Up {
    layout: Layout,
    plan: Plan,
    cluster_file: ClusterFile,
    /// The directory had no cluster when this run of `pflex up` began.
    is_new: bool,
    /// The MDMs have formed a quorum, so the cluster's directory is kept even if a later step fails.
    has_quorum: bool,
    /// The local cluster's stopped daemons that this `pflex up` can start.
    to_start: Vec<Process>,
    /// MDMs whose store was lost. They are not started, because with an empty store they could vote twice (safety rule
    /// S18).
    mdms_without_store: Vec<Process>,
    /// Running daemons that must restart, because they read their OTLP settings only at startup.
    to_stop: Vec<Process>,
    /// What `cluster.toml` had before this run.
    former_grafana: Option<Grafana>,
    /// `--grafana` was given, so this run fails without it.
    needs_grafana: bool,
    has_grafana: bool,
    children: Children,
    session: Session,
    timeout: Duration,
}

impl Up {
    /// Checks the cluster's directory, daemon counts, ports and free space, without writing anything.
    fn prepare(dir: PathBuf, flags: UpFlags, args: &UpArgs, options: &Options, trace: Trace) -> Result<Self, Failure> {
        let existing = ClusterFile::load(&dir)?;
        let plan = plan(existing.as_ref(), flags)?;
        let is_new = existing.is_none();
        let mut cluster_file = existing.unwrap_or_else(|| ClusterFile::new(&plan, Uuid::new_v4));
        cluster_file.set_counts(plan.counts);
        let layout = cluster_file.layout(dir);
        let mut to_start = Vec::new();
        let mut mdms_without_store = Vec::new();
        let processes = layout.processes(plan.counts);
        if is_new {
            check_unused(&layout, plan.counts)?;
        }
        let alive = child_processes::running_processes(&layout, &processes)?;
        cluster_file.no_mgmt = args.no_mgmt || cluster_file.no_mgmt && !args.mgmt;
        cluster_file.old_layout |= args.old_layout;
        let former_grafana = cluster_file.grafana;
        cluster_file.grafana = match &args.grafana {
            Some(port) => Some(Grafana::choose(&cluster_file, *port)?),
            None => former_grafana.filter(|_| !args.no_grafana),
        };
        let mut to_stop = Vec::new();
        if former_grafana.is_some() != cluster_file.grafana.is_some() {
            to_stop.extend(alive.iter().filter(|process| !cluster_file.is_removed(**process)));
            to_stop.extend((!cluster_file.no_mgmt).then(|| layout.console()));
        }
        if let Some(otlp) = args.otlp.clone().map(|url| Some(url).filter(|url| !url.is_empty()))
            && otlp != cluster_file.otlp
        {
            cluster_file.otlp = otlp;
            if alive.iter().any(|process| !to_stop.contains(process)) {
                eprintln!("running daemons use the new --otlp only after `pflex down` and `pflex up`");
            }
        }
        for process in processes {
            if to_stop.contains(&process) {
                to_start.push(process);
            }
            if alive.contains(&process) || cluster_file.is_removed(process) {
                continue;
            }
            if process.kind == Kind::Mdm && cluster_file.is_created(process) && !quorum::has_store(&layout, process) {
                mdms_without_store.push(process);
                continue;
            }
            if let Err(taken) = check_ports(&layout, process) {
                // Check again whether the daemon runs: it may have just started and taken the port itself, and it locks
                // its pid file before that.
                if child_processes::find(&layout, process)?.is_some() {
                    continue;
                }
                return Err(taken);
            }
            to_start.push(process);
        }
        if mdms_without_store.len() == cluster_file.mdm_addresses(&layout).len() {
            return Err(lost_stores(&layout, &mdms_without_store).remedy("put it back, or see `pflex cluster restore`"));
        }
        if !to_start.is_empty() {
            check_space(&layout)?;
        }
        let session =
            Session::new(cluster_file.mdm_addresses(&layout), DEFAULT_TIMEOUT, trace, &TlsContext::plaintext());
        let timeout = options.timeout.unwrap_or(STARTUP_TIMEOUT);
        let children = Children::default();
        Ok(Self {
            layout,
            plan,
            cluster_file,
            is_new,
            has_quorum: false,
            to_start,
            mdms_without_store,
            to_stop,
            former_grafana,
            needs_grafana: args.grafana.is_some(),
            has_grafana: false,
            children,
            session,
            timeout,
        })
    }

    async fn start(&mut self, wanted: Wanted) -> Result<ClusterStatus, Failure> {
        self.has_grafana = self.start_grafana().await?;
        // Before the change is saved, so that an interrupted run is not taken for a complete one.
        down::stop(&self.layout, &self.to_stop, STOP_GRACE)?;
        let deadline = Instant::now() + self.timeout;
        self.create_files()?;
        self.forget_earlier_cluster();
        self.announce_start();
        self.launch(Kind::Mdm, |_, _| true)?;
        let complete = self.cluster_file.complete;
        // Start existing servers and clients early: before electing a leader, restarting MDMs ask them which cluster
        // state they last saw.
        let known = |cluster_file: &ClusterFile, process: Process| complete && cluster_file.is_created(process);
        self.launch(Kind::Sds, known)?;
        self.launch(Kind::Sdc, known)?;
        self.form_quorum(wanted, deadline).await?;
        // `pflex up` does not start an MDM that lost its Raft store, so a majority of MDMs must then suffice.
        let whole = self.mdms_without_store.is_empty();
        let session = self.session.clone();
        let counts = self.plan.counts;
        let quorum = |status: &ClusterStatus| if whole { provision::check_quorum(status) } else { Ok(()) };
        self.waiter(deadline).until(&session, quorum).await?;
        if complete {
            self.skip_removed(&session).await?;
        } else {
            provision::create_domain(&session).await?;
            if !self.cluster_file.old_layout {
                provision::set_grace(&session).await?;
            }
        }
        // Register the new servers and clients: all of them in a new cluster, or those that `--sds` and `--sdc` add.
        let new = |process: &Process| !complete || !self.cluster_file.is_created(*process);
        for process in self.to_start.iter().filter(|process| new(process)) {
            match process.kind {
                Kind::Mdm | Kind::Mgmt => {}
                Kind::Sds => provision::create_sds(&session, process.name()).await?,
                Kind::Sdc => provision::create_sdc(&session, process.name()).await?,
            }
        }
        let new: Vec<_> =
            self.to_start.iter().copied().filter(new).filter(|process| process.kind != Kind::Mdm).collect();
        for process in &new {
            self.record_created(*process)?;
        }
        self.launch(Kind::Sds, |_, process| new.contains(&process))?;
        self.launch(Kind::Sdc, |_, process| new.contains(&process))?;
        let servers = self.names(Kind::Sds);
        let clients = self.names(Kind::Sdc);
        // The MDM may still describe just-started processes as they were before their restart, so ask them directly.
        let started = self.to_start.clone();
        let tls = self.session.tls().clone();
        let opened = self.waiter(deadline).until_answering(&started, &tls).await?;
        self.waiter(deadline).until_serving(&session, &servers, &opened).await?;
        if !complete {
            provision::create_pool(&session, &self.plan, self.cluster_file.old_layout).await?;
            provision::create_volume(&session, clients.first().cloned()).await?;
            provision::require_authentication(&session).await?;
        }
        let undersized_pools = if complete { provision::unrecoverable_pools(&session).await? } else { BTreeSet::new() };
        let own = [servers, clients.clone()].concat();
        let check_ready = |status: &ClusterStatus| {
            provision::check_all_active(status, &clients)?;
            match (whole, complete) {
                (false, _) => Ok(()),
                (true, false) => {
                    let mdms: Vec<_> = status.members.iter().map(|member| format!("mdm{}", member.id)).collect();
                    provision::check_all_active(status, &mdms)?;
                    provision::check_healthy(status)
                }
                // An existing cluster may have faults that `pflex up` cannot fix, so it need not be fully healthy.
                (true, true) => provision::check_own_health(status, &own, &undersized_pools),
            }
        };
        let status = self.waiter(deadline).until(&session, check_ready).await?;
        if whole && let Err(why) = provision::check_healthy(&status) {
            eprintln!("warning: all processes of this directory are running, but the cluster is {why}");
        }
        if !complete {
            if counts.sdc > 0 {
                let address = self.nbd_address();
                self.waiter(deadline).until_open(address, provision::VOLUME).await?;
            }
            self.cluster_file.complete = true;
            self.cluster_file.save(self.layout.dir())?;
        }
        Ok(status)
    }

    /// Marks servers and clients that were removed from the cluster as never to be started, even if the name is added
    /// again: the cluster does not know their devices, and wiping those is the operator's decision.
    async fn skip_removed(&mut self, session: &Session) -> Result<(), Failure> {
        let existing = provision::existing_components(session).await?;
        for process in self.layout.processes(self.plan.counts) {
            let known = process.kind == Kind::Mdm || existing.contains(&process.name());
            if known || !self.cluster_file.is_created(process) || self.cluster_file.is_removed(process) {
                continue;
            }
            if self.to_start.contains(&process) {
                down::stop(&self.layout, &[process], STOP_GRACE)?;
                self.children.forget(process);
                self.to_start.retain(|other| *other != process);
            }
            self.cluster_file.set_removed(process);
            let Counts { sds, sdc, .. } = self.plan.counts;
            let count = if process.kind == Kind::Sds { sds } else { sdc } + 1;
            let another = format!("`pflex up --{} {count}` creates a new one", process.kind);
            eprintln!("{process} was removed from the cluster and is no longer started; {another}");
        }
        self.cluster_file.save(self.layout.dir())
    }

    /// Creates the files of the daemons that `pflex up` adds, and the Raft stores of new MDMs.
    fn create_files(&mut self) -> Result<(), Failure> {
        self.cluster_file.save(self.layout.dir())?;
        for process in self.to_start.clone() {
            if !self.layout.config_file(process).exists() {
                configs::write(&self.layout, &self.cluster_file, process)?;
            }
            if process.kind == Kind::Mdm && !self.cluster_file.is_created(process) && !self.cluster_file.joins(process)
            {
                let file = configs::mdm(&self.layout, &self.cluster_file, process);
                daemon::init_mdm(&process.to_string(), file)?;
                self.record_created(process)?;
            }
        }
        Ok(())
    }

    /// Notes in `cluster.toml`, before a daemon's first run, that its store exists; if missing later, it counts as
    /// lost.
    fn record_created(&mut self, process: Process) -> Result<(), Failure> {
        self.cluster_file.set_created(process);
        self.cluster_file.save(self.layout.dir())
    }

    /// Starts those of the local cluster's daemons of one kind that are `wanted`.
    fn launch(&mut self, kind: Kind, wanted: impl Fn(&ClusterFile, Process) -> bool) -> Result<(), Failure> {
        let of_kind = self.to_start.iter().filter(|process| process.kind == kind);
        for process in of_kind.filter(|process| wanted(&self.cluster_file, **process)) {
            self.children.start(&self.layout, *process, &self.cluster_file)?;
        }
        Ok(())
    }

    fn waiter(&mut self, deadline: Instant) -> StartupWaiter<'_> {
        let next_report = Instant::now() + provision::FIRST_REPORT_DELAY;
        StartupWaiter {
            layout: &self.layout,
            children: &mut self.children,
            deadline,
            timeout: self.timeout,
            next_report,
        }
    }

    fn announce_start(&self) {
        if self.to_start.is_empty() {
            eprintln!("all processes are already running");
        } else {
            let names: Vec<_> = self.to_start.iter().map(ToString::to_string).collect();
            eprintln!("starting {}", names.join(", "));
        }
        if let Some(warning) = self.layout.warning() {
            eprintln!("{warning}");
        }
    }

    /// Cleans up after a new cluster failed to start: kills its daemons and, if the MDMs formed no quorum, removes its
    /// files. Returns whether the files were removed.
    fn clean_up_failed_start(&mut self) -> bool {
        if !self.is_new {
            return false;
        }
        self.children.kill();
        if let Some(grafana) = self.cluster_file.grafana {
            drop(grafana.containers(&self.layout, &self.cluster_file).wipe());
        }
        if self.has_quorum {
            return false;
        }
        for process in &self.to_start {
            drop(down::remove(&self.layout.process_dir(*process)));
        }
        drop(std::fs::remove_file(self.layout.dir().join(super::cluster_file::FILE)));
        true
    }

    /// Drops the cached id and login of an earlier cluster on these ports, which this cluster would reject.
    fn forget_earlier_cluster(&self) {
        let mdm = self.layout.mdm_members(self.plan.counts.mdm);
        address_cache::forget_others(self.cluster_file.cluster_id, &mdm);
        if !self.cluster_file.complete {
            logins::forget_stale(&mdm);
        }
    }

    /// Makes this cluster the current context and returns its name. A failure is only a warning, and returns `None`.
    fn write_context(&self) -> Option<String> {
        let members = self.layout.mdm_members(self.plan.counts.mdm);
        let default = cluster_dir(None).ok();
        let entered = contexts::path().and_then(|path| {
            ContextFile::update(&path, |file| {
                context_names::make_current(file, default.as_deref(), self.layout.dir(), &members)
            })
        });
        let ContextSwitch { name, previous } = match entered {
            Ok(entered) => entered,
            Err(failure) => {
                eprintln!("warning: no context was written for this cluster: {failure}");
                return None;
            }
        };
        if let Some(previous) = previous {
            eprintln!("the current context is now {name} (was {previous})");
        }
        // Environment variables override the current context, so later commands may contact another cluster.
        match Target::default().members(self.session.tls()) {
            Ok(chosen) if chosen.mdm.iter().any(|mdm| members.contains(mdm)) => {}
            Ok(_) | Err(_) => {
                eprintln!("warning: PFLEX_MDM or PFLEX_CONTEXT is set, so commands go to another cluster")
            }
        }
        Some(name)
    }

    fn print(
        &self,
        status: &ClusterStatus,
        context: Option<String>,
        console: Option<String>,
        format: Format,
    ) -> Result<(), Failure> {
        let address = |id: u64| {
            let member = status.members.iter().find(|member| member.id == id);
            member.and_then(|member| member.addresses.clone()).map(|addresses| addresses.api).unwrap_or_default()
        };
        let members: Vec<_> =
            status.members.iter().map(|member| format!("mdm {} at {}", member.id, address(member.id))).collect();
        let counts = self.plan.counts;
        let uri = (counts.sdc > 0).then(|| self.layout.nbd_uri(provision::VOLUME));
        let record = Record::new(self.cluster_file.cluster_id)
            .column("cluster_id", "CLUSTER", self.cluster_file.cluster_id.to_string())
            .column("dir", "DIRECTORY", self.layout.dir().display().to_string())
            .column("health", "HEALTH", &status.health)
            .column(
                "leader",
                "LEADER",
                format!("mdm {} at {}, term {}", status.leader, address(status.leader), status.term),
            )
            .column("members", "MEMBERS", members)
            .column("servers", "SERVERS", self.names(Kind::Sds))
            .column("clients", "CLIENTS", self.names(Kind::Sdc))
            .column("volume", "VOLUME", format!("{} ({})", provision::VOLUME, format_size(provision::VOLUME_BYTES)))
            .column("nbd_uri", "NBD", uri)
            .column("console", "CONSOLE", console)
            .column("context", "CONTEXT", context);
        let record = match self.cluster_file.grafana.filter(|_| self.has_grafana) {
            Some(grafana) => record.column("grafana", "GRAFANA", grafana.url()),
            None => record,
        };
        output::print(&Document::One(record), format)
    }

    /// `pflex up --foreground`: reports exiting daemons until a signal arrives, then stops the rest in order.
    async fn run_foreground(&mut self, interrupted: &pflex_common::shutdown::Shutdown) -> Result<(), Failure> {
        let mut period = tokio::time::interval(FOREGROUND_PERIOD);
        loop {
            tokio::select! {
                () = interrupted.cancelled() => break,
                _ = period.tick() => self.children.take_exited().iter().for_each(|what| eprintln!("{what}")),
            }
        }
        down::stop(&self.layout, &self.layout.with_console(self.plan.counts), STOP_GRACE)?;
        let grafana = self.cluster_file.grafana.filter(|_| self.has_grafana);
        grafana.map_or(Ok(()), |grafana| grafana.containers(&self.layout, &self.cluster_file).stop())
    }

    /// The names under which the cluster knows this directory's daemons of one kind.
    fn names(&self, kind: Kind) -> Vec<String> {
        let processes = self.layout.processes(self.plan.counts).into_iter();
        let here = processes.filter(|process| process.kind == kind && !self.cluster_file.is_removed(*process));
        here.map(Process::name).collect()
    }

    fn nbd_address(&self) -> SocketAddr {
        let endpoint = self.layout.port(self.layout.process(Kind::Sdc, 1), "NBD");
        SocketAddr::new(std::net::Ipv4Addr::LOCALHOST.into(), endpoint.port())
    }
}

/// Fails if a process directory of a new cluster already exists. Zero-based names are checked too: they may belong to a
/// cluster whose `cluster.toml` was lost.
fn check_unused(layout: &Layout, counts: Counts) -> Result<(), Failure> {
    let earlier = Layout::new(layout.dir().to_owned(), 0, DirectoryNumbering::FromZero);
    let mut dirs = [layout, &earlier].into_iter().flat_map(|layout| {
        layout.processes(counts).into_iter().map(|process| layout.process_dir(process)).collect::<Vec<_>>()
    });
    match dirs.find(|dir| dir.exists()) {
        None => Ok(()),
        Some(dir) => Err(Failure::new(
            Exit::Conflict,
            format!("{} exists, but is not part of a cluster created by `pflex up`", dir.display()),
        )
        .remedy("give another --dir")),
    }
}

fn check_ports(layout: &Layout, process: Process) -> Result<(), Failure> {
    layout.ports(process).iter().try_for_each(|(plane, endpoint)| port_check::check_free(process, plane, endpoint))
}

/// Builds the error for MDMs whose store is missing: with a new store under its old id, an MDM could vote twice (safety
/// rule S18).
fn lost_stores(layout: &Layout, lost: &[Process]) -> Failure {
    let names: Vec<_> = lost.iter().map(ToString::to_string).collect();
    let stores: Vec<_> = lost.iter().map(|process| layout.data_dir(*process).display().to_string()).collect();
    Failure::new(
        Exit::Conflict,
        format!(
            "{} not started: the store {} is missing, and an MDM cannot safely rejoin with an empty store \
                 under its old id",
            names.join(", "),
            stores.join(", ")
        ),
    )
}

/// Fails if the file system of a local cluster's directory is nearly full, before `pflex up` writes anything.
fn check_space(layout: &Layout) -> Result<(), Failure> {
    let failed = |error: rustix::io::Errno| {
        Failure::io(format!("check the free space of {}", layout.dir().display()), error.into())
    };
    let system = rustix::fs::statvfs(layout.dir()).map_err(failed)?;
    let free = system.f_bavail.saturating_mul(system.f_frsize);
    if free < MIN_FREE_BYTES {
        return Err(Failure::new(
            Exit::Conflict,
            format!("the disk of {} is full: {} free", layout.dir().display(), format_size(free)),
        )
        .remedy(format!("free at least {} there, or give another --dir", format_size(MIN_FREE_BYTES))));
    }
    Ok(())
}
