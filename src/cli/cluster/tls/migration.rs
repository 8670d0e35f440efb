//! Online migration of a multi-host cluster from plain text to TLS, or back: the first phase of `pflex cluster secure`.
//!
//! The leader moves all processes through the TLS modes for as long as this command keeps requesting it. If the command
//! is interrupted, the cluster keeps working in its current modes, and another run resumes from there.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use pflex_admin::{Admin, mdm_read};
use pflex_common::{durable_file, net::tls_context::TlsMode, tls_pem_files::CA_CERTIFICATE};
use pflex_proto::pb::{
    AuthoritiesRequest, ComponentKind, EncryptReply, EncryptRequest, EncryptionRow, EncryptionWish,
    RotateAuthorityRequest,
};

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::cluster::{CommandEnv, LONG_TIMEOUT, cluster_id},
    connection::{
        contexts::{self, ContextFile},
        session::{Freshness, Session},
        status::fetch_status,
    },
    daemon::make_private,
};

/// How often the TLS migration request is repeated; the MDM leader drops one that is not.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Every running process reports its TLS mode within this time, even to a newly elected MDM leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// A message about the TLS migration names at most this many processes and counts the rest.
const MAX_NAMES: usize = 5;

/// The progress of a cluster's TLS migration.
pub(crate) struct TlsMigration {
    session: Session,
    progress: EncryptReply,
}

impl TlsMigration {
    /// Fetches the progress of the TLS migration.
    pub(crate) async fn fetch(session: &Session) -> Result<Self, Failure> {
        let progress = request_migration(session, EncryptionWish::Unspecified).await?;
        Ok(Self { session: session.clone(), progress })
    }

    /// Whether the cluster must migrate to TLS before it can require authentication.
    pub(crate) const fn is_needed(&self) -> bool {
        self.progress.needed
    }

    /// Whether this caller would still be accepted once authentication is required.
    pub(crate) const fn is_caller_authenticated(&self) -> bool {
        self.progress.known
    }

    /// Cancels the TLS migration request of an interrupted run, which the MDM leader would follow for a few more
    /// seconds, and refreshes the progress.
    pub(crate) async fn cancel(&mut self) -> Result<(), Failure> {
        self.progress = request_migration(&self.session, EncryptionWish::Off).await?;
        Ok(())
    }

    pub(crate) fn is_half_done(&self) -> bool {
        let has_begun = |row: &EncryptionRow| !row.configured && tls_mode(row).is_some();
        self.progress.needed && self.progress.processes.iter().any(has_begun)
    }

    pub(crate) fn is_done(&self) -> bool {
        self.progress.processes.iter().all(|row| tls_mode(row) == Some(TlsMode::Require))
    }

    /// Prints what the TLS migration would do and which processes would block it.
    pub(crate) async fn print_plan(&mut self) -> Result<(), Failure> {
        self.wait_for_reports().await?;
        for row in &self.progress.processes {
            if let Some(why) = blocking_reason(row, EncryptionWish::On) {
                eprintln!("{} would block the TLS migration: {why}", row.name);
            }
        }
        let pending = self.progress.processes.iter().filter(|row| tls_mode(row) != Some(TlsMode::Require)).count();
        eprintln!("{pending} processes would migrate to TLS without a restart");
        Ok(())
    }

    /// Drives a plain-text cluster's migration to TLS until every process requires TLS.
    pub(crate) async fn enable_tls(&mut self, env: &CommandEnv) -> Result<(), Failure> {
        let ca = self.ensure_ca().await?;
        let is_plain_mdm = |row: &EncryptionRow| row.kind() == ComponentKind::Mdm && tls_mode(row).is_none();
        let limit = env.options.timeout.unwrap_or(LONG_TIMEOUT);
        let started = Instant::now();
        let mut last_message = String::new();
        let mut is_ca_trusted = false;
        while self.progress.needed {
            // Switch this command to TLS once every MDM accepts it, because the MDMs will later require it.
            if !is_ca_trusted && !self.progress.processes.iter().any(is_plain_mdm) {
                ca.trust(&self.session)?;
                is_ca_trusted = true;
            }
            self.poll_step(EncryptionWish::On, (limit, started), &mut last_message).await?;
            if !self.progress.needed {
                // A newly elected MDM leader may not know yet which processes have not switched to TLS.
                self.wait_for_reports().await?;
            }
        }
        for row in self.progress.processes.iter().filter(|row| row.silent) {
            eprintln!("{} is not responding; it will finish the TLS migration when it returns", row.name);
        }
        eprintln!("all traffic between hosts now uses TLS");
        Ok(())
    }

    /// Rolls back the cluster's TLS migration until every process uses plain text.
    pub(crate) async fn roll_back(&mut self, env: &CommandEnv, dry_run: bool) -> Result<(), Failure> {
        if dry_run {
            eprintln!("traffic between hosts would return to plain text");
            return Ok(());
        }
        let limit = env.options.timeout.unwrap_or(LONG_TIMEOUT);
        let started = Instant::now();
        let mut last_message = String::new();
        let takes_plain_text = |row: &EncryptionRow| !row.silent && tls_mode(row) < Some(TlsMode::Require);
        while !self.progress.processes.iter().all(|row| !row.silent && tls_mode(row).is_none()) {
            // Switch this command to plain text once every MDM accepts it, before the first one stops accepting TLS.
            let mut mdms = self.progress.processes.iter().filter(|row| row.kind() == ComponentKind::Mdm);
            if mdms.all(takes_plain_text) {
                remove_trusted_ca(&self.session)?;
            }
            self.poll_step(EncryptionWish::Off, (limit, started), &mut last_message).await?;
        }
        eprintln!("traffic between hosts is in plain text again");
        Ok(())
    }

    /// Prints which processes are pending and repeats the TLS migration request. Fails after the timeout.
    async fn poll_step(
        &mut self,
        goal: EncryptionWish,
        (limit, started): (Duration, Instant),
        last_message: &mut String,
    ) -> Result<(), Failure> {
        let missing = describe_pending(&self.progress.processes, goal);
        if started.elapsed() >= limit {
            let (action, alternative) = if goal == EncryptionWish::Off {
                ("roll back the TLS migration", "")
            } else {
                ("secure the cluster", ", or with --undo to roll back")
            };
            let what = format!("{action}: timed out after {}: {missing}", format_duration(limit));
            let remedy = format!("the cluster keeps working; run the command again to resume{alternative}");
            return Err(Failure::new(Exit::TimedOut, what).remedy(remedy));
        }
        if *last_message != missing {
            eprintln!("{missing}");
            *last_message = missing;
        }
        match request_migration(&self.session, goal).await {
            Ok(now) => self.progress = now,
            // The MDMs are probably electing a leader. Completed migration steps are persistent, so keep trying.
            Err(failure) if matches!(failure.exit(), Exit::Unreachable | Exit::TimedOut) => eprintln!("{failure}"),
            Err(failure) => return Err(failure),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Waits until every process has reported its TLS mode again, and marks those that do not as `silent`.
    async fn wait_for_reports(&mut self) -> Result<(), Failure> {
        let started = Instant::now();
        loop {
            let since = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.progress = request_migration(&self.session, EncryptionWish::Unspecified).await?;
            self.progress.processes.iter_mut().for_each(|row| row.silent |= row.said_ms > since);
            if !self.progress.processes.iter().any(|row| row.silent) || started.elapsed() >= REPORT_TIMEOUT {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the cluster's CA certificates, creating a CA if none can sign.
    async fn ensure_ca(&self) -> Result<CaBundle, Failure> {
        let session = &self.session;
        let what = "secure the cluster";
        let list_cas = async || {
            let request = AuthoritiesRequest { stale: false };
            mdm_read!(session, what, Freshness::Linearizable, Joining.authorities(request))
        };
        let mut cas = list_cas().await?.authorities;
        if !cas.iter().any(|ca| ca.signs) {
            let request = RotateAuthorityRequest { request: None };
            session.change("create the cluster's CA", Admin::rotate_authority, request).await?;
            cas = list_cas().await?.authorities;
        }
        let cluster = cluster_id(&fetch_status(session, Freshness::Linearizable).await?);
        let dir = contexts::path()?.with_file_name("authorities").join(cluster);
        Ok(CaBundle { dir, pem: cas.into_iter().map(|ca| ca.certificate).collect() })
    }
}

/// The cluster's CA certificates, and the directory in which this user stores them.
struct CaBundle {
    dir: PathBuf,
    pem: String,
}

impl CaBundle {
    /// Saves the CA certificates and makes this command, and this user's later ones, connect with TLS.
    fn trust(&self, session: &Session) -> Result<(), Failure> {
        make_private(&self.dir)?;
        durable_file::replace(&self.dir.join(CA_CERTIFICATE), self.pem.as_bytes())
            .map_err(|error| Failure::io(&error, error.io().kind().into()))?;
        session
            .tls()
            .trust_ca(&self.dir)
            .map_err(|error| Failure::new(Exit::Failed, error.to_string()).cause(error))?;
        let mdm = session.mdm().members();
        ContextFile::update(&contexts::path()?, |file| file.set_ca_dir(&mdm, Some(&self.dir)))
    }
}

fn remove_trusted_ca(session: &Session) -> Result<(), Failure> {
    if session.tls().mode().is_none() {
        return Ok(());
    }
    session.tls().clear();
    let mdm = session.mdm().members();
    ContextFile::update(&contexts::path()?, |file| file.set_ca_dir(&mdm, None))
}

async fn request_migration(session: &Session, goal: EncryptionWish) -> Result<EncryptReply, Failure> {
    let request = EncryptRequest { wish: goal.into() };
    session.run("secure the cluster", async |admin| admin.migrate_encryption(request).await).await
}

fn tls_mode(row: &EncryptionRow) -> Option<TlsMode> {
    TlsMode::from_message(row.encryption())
}

/// Why a process blocks the TLS migration, if it does.
fn blocking_reason(row: &EncryptionRow, goal: EncryptionWish) -> Option<&'static str> {
    if row.silent {
        return Some("no TLS mode reported; the process is down or runs an older release");
    }
    let end = if goal == EncryptionWish::Off { None } else { Some(TlsMode::Require) };
    (row.configured && tls_mode(row) != end)
        .then_some("`tls_mode` in its configuration fixes its TLS mode; remove that key and restart the process")
}

/// Describes which processes the TLS migration is waiting for.
fn describe_pending(rows: &[EncryptionRow], goal: EncryptionWish) -> String {
    let blockers: Vec<&EncryptionRow> = rows.iter().filter(|row| blocking_reason(row, goal).is_some()).collect();
    if let Some(why) = blockers.first().and_then(|row| blocking_reason(row, goal)) {
        return format!("the TLS migration is blocked by {}: {why}", format_names(&blockers));
    }
    let is_off = goal == EncryptionWish::Off;
    let furthest = if is_off { rows.iter().map(tls_mode).max() } else { rows.iter().map(tls_mode).min() };
    let Some(stage) = furthest else { return "the cluster has no processes".to_owned() };
    let behind: Vec<&EncryptionRow> = rows.iter().filter(|row| tls_mode(row) == stage).collect();
    let what = match (stage, is_off) {
        (None, false) => "to accept TLS",
        (Some(TlsMode::Accept), false) => "to use TLS",
        (Some(TlsMode::Use | TlsMode::Require), false) => "to require TLS",
        (Some(TlsMode::Require), true) => "to accept plain text",
        (Some(TlsMode::Use), true) => "to use plain text",
        (Some(TlsMode::Accept) | None, true) => "to disable TLS",
    };
    format!("waiting for {} {what}", format_names(&behind))
}

fn format_names(rows: &[&EncryptionRow]) -> String {
    let names: Vec<&str> = rows.iter().take(MAX_NAMES).map(|row| row.name.as_str()).collect();
    match rows.len().saturating_sub(MAX_NAMES) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb;

    use super::*;

    fn row(name: &str, encryption: pb::Encryption) -> EncryptionRow {
        EncryptionRow { name: name.into(), encryption: encryption.into(), ..EncryptionRow::default() }
    }

    #[test]
    fn pending_processes_are_named_and_blockers_come_first() {
        let mut rows = vec![row("mdm1", pb::Encryption::Accept), row("sds1", pb::Encryption::None)];
        assert_eq!(describe_pending(&rows, EncryptionWish::On), "waiting for sds1 to accept TLS");
        assert_eq!(describe_pending(&rows, EncryptionWish::Off), "waiting for mdm1 to disable TLS");
        rows.push(EncryptionRow { silent: true, ..row("sdc7", pb::Encryption::None) });
        assert!(
            describe_pending(&rows, EncryptionWish::On)
                .starts_with("the TLS migration is blocked by sdc7: no TLS mode")
        );
        let configured = [EncryptionRow { configured: true, ..row("sds2", pb::Encryption::Require) }];
        assert!(describe_pending(&configured, EncryptionWish::Off).contains("sds2: `tls_mode`"));
        assert!(
            !describe_pending(&configured, EncryptionWish::On).contains("tls_mode"),
            "it is already in the target mode"
        );
        let many: Vec<_> = (0..9).map(|n| row(&format!("sds{n}"), pb::Encryption::Use)).collect();
        let message = describe_pending(&many, EncryptionWish::On);
        assert_eq!(message, "waiting for sds0, sds1, sds2, sds3, sds4 and 4 more to require TLS");
    }
}
