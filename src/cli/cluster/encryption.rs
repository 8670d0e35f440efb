//! Online migration of a multi-host cluster from plain text to TLS, or back: the first phase of `pflex cluster secure`.
//!
//! The leader moves all processes through the TLS modes for as long as this command keeps requesting it. If the command
//! is interrupted, the cluster keeps working in its current modes, and another run resumes from there.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use pflex_common::{durable, net::identity::Encryption, tls::AUTHORITY};
use pflex_proto::pb::{
    AuthoritiesRequest, ComponentKind, EncryptReply, EncryptRequest, EncryptionRow, EncryptionWish,
    RotateAuthorityRequest, joining_client::JoiningClient,
};

use super::{LONG, Tool, cluster_id, fetch};
use crate::{
    client::{Freshness, Session, ask, change},
    context::{self, ContextFile},
    daemon::make_private,
    error::{Exit, Failure},
    units::format_duration,
};

/// The leader drops a migration request that is not repeated.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// Every running process reports its TLS mode within this time, even to a newly elected leader.
const ALL_SAY: Duration = Duration::from_secs(8);
/// A message names at most this many processes and counts the rest.
const MOST_NAMES: usize = 5;

/// The progress of a cluster's TLS migration.
pub(super) struct Switch {
    session: Session,
    now: EncryptReply,
}

impl Switch {
    /// Fetches the current progress. Returns `None` if the MDMs are too old to support the migration.
    pub(super) async fn look(session: &Session) -> Result<Option<Self>, Failure> {
        match ask(session, EncryptionWish::Unspecified).await {
            Ok(now) => Ok(Some(Self { session: session.clone(), now })),
            Err(failure) if failure.is_of_an_unknown_method() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Whether the cluster must migrate to TLS before it can require authentication.
    pub(super) const fn is_needed(&self) -> bool {
        self.now.needed
    }

    /// Whether this caller would still be accepted once authentication is required.
    pub(super) const fn knows_caller(&self) -> bool {
        self.now.known
    }

    /// Cancels the request of an interrupted run, which the leader follows for a few more seconds, and refreshes the
    /// progress.
    pub(super) async fn stop(&mut self) -> Result<(), Failure> {
        self.now = ask(&self.session, EncryptionWish::Off).await?;
        Ok(())
    }

    pub(super) fn is_half_done(&self) -> bool {
        let has_begun = |row: &EncryptionRow| !row.configured && at(row).is_some();
        self.now.needed && self.now.processes.iter().any(has_begun)
    }

    pub(super) fn is_done(&self) -> bool {
        self.now.processes.iter().all(|row| at(row) == Some(Encryption::Require))
    }

    /// Prints what the migration would do and which processes would block it.
    pub(super) async fn foretell(&mut self) -> Result<(), Failure> {
        self.hear_all().await?;
        for row in &self.now.processes {
            if let Some(why) = holds_up(row, EncryptionWish::On) {
                eprintln!("{} would block the TLS migration: {why}", row.name);
            }
        }
        let going = self.now.processes.iter().filter(|row| at(row) != Some(Encryption::Require)).count();
        eprintln!("{going} processes would migrate to TLS without a restart");
        Ok(())
    }

    /// Drives the migration until every process requires TLS.
    pub(super) async fn go_over(&mut self, tool: &Tool) -> Result<(), Failure> {
        let authority = self.authority().await?;
        let is_plain_mdm = |row: &EncryptionRow| row.kind() == ComponentKind::Mdm && at(row).is_none();
        let (limit, started, mut told) = (tool.options.timeout.unwrap_or(LONG), Instant::now(), String::new());
        let mut trusts = false;
        while self.now.needed {
            // Switch this command to TLS once every MDM accepts it, because the MDMs will later require it.
            if !trusts && !self.now.processes.iter().any(is_plain_mdm) {
                authority.trust(&self.session)?;
                trusts = true;
            }
            self.wait(EncryptionWish::On, (limit, started), &mut told).await?;
            if !self.now.needed {
                // A newly elected leader may not know yet which processes lag behind.
                self.hear_all().await?;
            }
        }
        for row in self.now.processes.iter().filter(|row| row.silent) {
            eprintln!("{} is not responding; it will finish the TLS migration when it returns", row.name);
        }
        eprintln!("all traffic between hosts now uses TLS");
        Ok(())
    }

    /// Drives the migration backwards until every process uses plain text.
    pub(super) async fn go_back(&mut self, tool: &Tool, dry_run: bool) -> Result<(), Failure> {
        if dry_run {
            eprintln!("traffic between hosts would return to plain text");
            return Ok(());
        }
        let (limit, started, mut told) = (tool.options.timeout.unwrap_or(LONG), Instant::now(), String::new());
        let takes_plain_text = |row: &EncryptionRow| !row.silent && at(row) < Some(Encryption::Require);
        while !self.now.processes.iter().all(|row| !row.silent && at(row).is_none()) {
            // Switch this command to plain text once every MDM accepts it, before the first one stops accepting TLS.
            let mut mdms = self.now.processes.iter().filter(|row| row.kind() == ComponentKind::Mdm);
            if mdms.all(takes_plain_text) {
                distrust(&self.session)?;
            }
            self.wait(EncryptionWish::Off, (limit, started), &mut told).await?;
        }
        eprintln!("traffic between hosts is in plain text again");
        Ok(())
    }

    /// Prints which processes are pending and repeats the migration request. Fails after the timeout.
    async fn wait(
        &mut self,
        wish: EncryptionWish,
        (limit, started): (Duration, Instant),
        told: &mut String,
    ) -> Result<(), Failure> {
        let missing = missing(&self.now.processes, wish);
        if started.elapsed() >= limit {
            let what = format!("secure the cluster: timed out after {}: {missing}", format_duration(limit));
            let remedy = "the cluster keeps working; run the command again to resume, or with --undo to roll back";
            return Err(Failure::new(Exit::TimedOut, what).remedy(remedy));
        }
        if *told != missing {
            eprintln!("{missing}");
            *told = missing;
        }
        match ask(&self.session, wish).await {
            Ok(now) => self.now = now,
            // Probably a leader election. Completed steps are persistent, so keep trying.
            Err(failure) if matches!(failure.exit(), Exit::Unreachable | Exit::TimedOut) => eprintln!("{failure}"),
            Err(failure) => return Err(failure),
        }
        tokio::time::sleep(ASK_EVERY).await;
        Ok(())
    }

    /// Waits for a fresh report from every process, and marks those that send none as `silent`.
    async fn hear_all(&mut self) -> Result<(), Failure> {
        let started = Instant::now();
        loop {
            let since = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.now = ask(&self.session, EncryptionWish::Unspecified).await?;
            self.now.processes.iter_mut().for_each(|row| row.silent |= row.said_ms > since);
            if !self.now.processes.iter().any(|row| row.silent) || started.elapsed() >= ALL_SAY {
                return Ok(());
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// Returns the cluster's CA certificates, creating a CA if none can sign.
    async fn authority(&self) -> Result<Authority, Failure> {
        let (session, what) = (&self.session, "secure the cluster");
        let authorities = async || {
            let request = AuthoritiesRequest { stale: false };
            ask!(session, what, Freshness::Linearizable, JoiningClient.authorities(request))
        };
        let mut known = authorities().await?.authorities;
        if !known.iter().any(|authority| authority.signs) {
            let request = RotateAuthorityRequest { request: None };
            change!(session, "create the cluster's CA", JoiningClient.rotate_authority(request))?;
            known = authorities().await?.authorities;
        }
        let cluster = cluster_id(&fetch(session, Freshness::Linearizable).await?);
        let dir = context::path()?.with_file_name("authorities").join(cluster);
        Ok(Authority { dir, pem: known.into_iter().map(|authority| authority.certificate).collect() })
    }
}

/// The cluster's CA certificates, and the directory in which this user stores them.
struct Authority {
    dir: PathBuf,
    pem: String,
}

impl Authority {
    /// Saves the certificates and makes this command, and this user's later ones, connect with TLS.
    fn trust(&self, session: &Session) -> Result<(), Failure> {
        make_private(&self.dir)?;
        durable::replace(&self.dir.join(AUTHORITY), self.pem.as_bytes())
            .map_err(|error| Failure::io(&error, error.io().kind().into()))?;
        session
            .tls()
            .trust_ca(&self.dir)
            .map_err(|error| Failure::new(Exit::Failed, error.to_string()).cause(error))?;
        let mdm = session.mdm().members();
        ContextFile::change(&context::path()?, |file| file.trust(&mdm, Some(&self.dir)))
    }
}

fn distrust(session: &Session) -> Result<(), Failure> {
    if session.tls().encryption().is_none() {
        return Ok(());
    }
    session.tls().clear();
    let mdm = session.mdm().members();
    ContextFile::change(&context::path()?, |file| file.trust(&mdm, None))
}

async fn ask(session: &Session, wish: EncryptionWish) -> Result<EncryptReply, Failure> {
    let request = EncryptRequest { wish: wish.into() };
    ask!(session, "secure the cluster", Freshness::Linearizable, JoiningClient.encrypt(request))
}

fn at(row: &EncryptionRow) -> Option<Encryption> {
    Encryption::from_message(row.encryption())
}

/// Why a process blocks the migration, if it does.
fn holds_up(row: &EncryptionRow, wish: EncryptionWish) -> Option<&'static str> {
    if row.silent {
        return Some("no TLS mode reported; the process is down or runs an older release");
    }
    let end = if wish == EncryptionWish::Off { None } else { Some(Encryption::Require) };
    (row.configured && at(row) != end).then_some("`tls_mode` in its configuration fixes its TLS mode")
}

/// Describes which processes the migration is waiting for.
fn missing(rows: &[EncryptionRow], wish: EncryptionWish) -> String {
    let holding: Vec<&EncryptionRow> = rows.iter().filter(|row| holds_up(row, wish).is_some()).collect();
    if let Some(why) = holding.first().and_then(|row| holds_up(row, wish)) {
        return format!("the TLS migration is blocked by {}: {why}", names(&holding));
    }
    let is_off = wish == EncryptionWish::Off;
    let furthest = if is_off { rows.iter().map(at).max() } else { rows.iter().map(at).min() };
    let Some(stage) = furthest else { return "the cluster has no processes".to_owned() };
    let behind: Vec<&EncryptionRow> = rows.iter().filter(|row| at(row) == stage).collect();
    let what = match (stage, is_off) {
        (None, false) => "to accept TLS",
        (Some(Encryption::Accept), false) => "to use TLS",
        (Some(Encryption::Use | Encryption::Require), false) => "to require TLS",
        (Some(Encryption::Require), true) => "to accept plain text",
        (Some(Encryption::Use), true) => "to use plain text",
        (Some(Encryption::Accept) | None, true) => "to disable TLS",
    };
    format!("waiting for {} {what}", names(&behind))
}

fn names(rows: &[&EncryptionRow]) -> String {
    let names: Vec<&str> = rows.iter().take(MOST_NAMES).map(|row| row.name.as_str()).collect();
    match rows.len().saturating_sub(MOST_NAMES) {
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
    fn who_is_behind_is_named_and_who_holds_up_the_others_first() {
        let mut rows = vec![row("mdm1", pb::Encryption::Accept), row("sds1", pb::Encryption::None)];
        assert_eq!(missing(&rows, EncryptionWish::On), "waiting for sds1 to accept TLS");
        assert_eq!(missing(&rows, EncryptionWish::Off), "waiting for mdm1 to disable TLS");
        rows.push(EncryptionRow { silent: true, ..row("sdc7", pb::Encryption::None) });
        assert!(missing(&rows, EncryptionWish::On).starts_with("the TLS migration is blocked by sdc7: no TLS mode"));
        let configured = [EncryptionRow { configured: true, ..row("sds2", pb::Encryption::Require) }];
        assert!(missing(&configured, EncryptionWish::Off).contains("sds2: `tls_mode`"));
        assert!(!missing(&configured, EncryptionWish::On).contains("tls_mode"), "it is already in the target mode");
        let many: Vec<_> = (0..9).map(|n| row(&format!("sds{n}"), pb::Encryption::Use)).collect();
        let said = missing(&many, EncryptionWish::On);
        assert_eq!(said, "waiting for sds0, sds1, sds2, sds3, sds4 and 4 more to require TLS");
    }
}
