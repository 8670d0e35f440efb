//! This host's server: its configuration, and what it says about its devices.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_admin::probe::{self, ProbeResult};
use pflex_common::{
    certificate::{LeafCertificate, ProcessRole},
    net::{Dial as _, Endpoint, TlsContext},
    tls_pem_files::SERVER_CERTIFICATE,
};
use pflex_proto::{
    ids::DeviceUuid,
    pb::{SdsRow, SdsStats, SdsStatsRequest, sds_management_client::SdsManagementClient},
};
use pflex_sds::daemon::{ConfigFile, DeviceFile, KnownDisks, RELOADS_KEY};
use toml::Table;

use super::{all_servers, entries};
use crate::{
    args::target::Target,
    base::{
        error::{Exit, Failure},
        role::Role,
        text_file,
        trace::Trace,
    },
    connection::{
        address_cache::Members,
        session::{DEFAULT_TIMEOUT, Session},
    },
    daemon::{Settings, join_flags::is_same_device},
    setup::{DirArg, installation::Installation},
};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct LocalServer {
    pub(super) installation: Installation,
    /// The configuration when the command began.
    pub(super) file: ConfigFile,
    tls: TlsContext,
}

/// A reload that was requested, as the number of those that the server had finished before.
#[derive(Clone, Copy)]
pub(super) struct Reload(u64);

impl LocalServer {
    pub(super) fn find(dir: DirArg) -> Result<Self, Failure> {
        let installation = Installation::find(dir.dir)?;
        if !installation.has(Role::Sds)? {
            let why = format!("this host has no server: there is no {}", installation.config(Role::Sds).display());
            return Err(Failure::new(Exit::NotFound, why)
                .remedy("set one up with `pflex setup join --device DISK`, or give its --dir"));
        }
        let settings = installation.settings(Role::Sds)?;
        let tls = TlsContext::plaintext();
        if let Some(dir) = settings.tls_dir() {
            tls.trust_ca(dir).map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
        }
        Ok(Self { file: settings.parse()?, installation, tls })
    }

    fn settings(&self) -> Result<Settings, Failure> {
        self.installation.settings(Role::Sds)
    }

    pub(super) fn known_disks(&self) -> KnownDisks {
        KnownDisks::in_data_dir(&self.file.data_dir)
    }

    /// Returns the entries, with the paths that their disks have now.
    pub(super) fn located(&self) -> Result<Vec<DeviceFile>, Failure> {
        Ok(self.known_disks().locate(&self.settings()?.parse::<ConfigFile>()?.device))
    }

    /// Returns the raw disks that are there, with their present paths.
    pub(super) fn present_disks(&self) -> Result<Vec<(DeviceUuid, PathBuf)>, Failure> {
        Ok(self.known_disks().present(&self.settings()?.parse::<ConfigFile>()?.device))
    }

    /// Returns the cluster's row of this server. It is found by id, because a renamed server keeps its former name in
    /// its configuration.
    pub(super) async fn row(&self, session: &Session) -> Result<SdsRow, Failure> {
        let id = match self.id_in_certificate() {
            Some(id) => Some(id),
            None => self.stats().await.map(|stats| stats.sds_id),
        };
        let name = &self.file.name;
        own_row(all_servers(session).await?, id, name).ok_or_else(|| {
            let missing = Failure::new(Exit::NotFound, format!("the cluster does not have this host's server {name}"));
            match id {
                Some(_) => missing.remedy("see `pflex sds list`"),
                None => missing.remedy(format!("if it was renamed, first run {}", self.installation.verb("start"))),
            }
        })
    }

    /// The certificate of an external CA has none.
    fn id_in_certificate(&self) -> Option<u32> {
        let chain = std::fs::read(self.settings().ok()?.tls_dir()?.join(SERVER_CERTIFICATE)).ok()?;
        let identity = LeafCertificate::from_pem(&chain)?.identity.filter(|it| it.role == ProcessRole::Sds)?;
        identity.id.try_into().ok()
    }

    /// Writes the present paths of disks that have changed their names to the configuration, so that the former names
    /// are free for other disks. The caller holds the installation's lock.
    pub(super) fn follow_disks(&mut self) -> Result<(), Failure> {
        let located = self.located()?;
        let moved: Vec<_> = located.iter().filter(|entry| entry.path != entry.configured_path()).collect();
        if moved.is_empty() {
            return Ok(());
        }
        let config = self.installation.config(Role::Sds);
        let text = entries::rename(&text_file::read("configuration", &config)?, &moved);
        let text = text.map_err(|error| Failure::new(Exit::Usage, format!("{}: {error}", config.display())))?;
        self.installation.write_config(Role::Sds, &text)?;
        self.known_disks().rename(&moved).map_err(|error| Failure::io("rename the records of the disks", error))?;
        self.file = self.settings()?.parse()?;
        Ok(())
    }

    /// Returns the path under which the configuration lists this disk.
    pub(super) fn configured_path(&self, disk: &Path) -> Result<Option<PathBuf>, Failure> {
        Ok(self.settings()?.devices().into_iter().find(|known| is_same_device(known, disk)))
    }

    pub(super) fn entry(&self, path: &Path) -> Result<Option<Table>, Failure> {
        Ok(entries::find(&self.settings()?.parse()?, path))
    }

    /// Adds, replaces or deletes an entry. The caller holds the installation's lock.
    pub(super) fn set_entry(&self, path: &Path, entry: Option<Table>) -> Result<(), Failure> {
        let config = self.installation.config(Role::Sds);
        let text = entries::set(&text_file::read("configuration", &config)?, path, entry);
        let text = text.map_err(|error| Failure::new(Exit::Usage, format!("{}: {error}", config.display())))?;
        self.installation.write_config(Role::Sds, &text)
    }

    /// Connects to the server's cluster, with the user's login.
    pub(super) fn session(&self, target: &Target, trace: Trace) -> Result<Session, Failure> {
        let tls = TlsContext::plaintext();
        let members = target.members(&tls)?;
        // Another cluster may have a server of the same name.
        let members = Members { cluster: self.installation.cluster().or(members.cluster), ..members };
        Ok(Session::for_members(members, DEFAULT_TIMEOUT, trace, &tls))
    }

    /// Fails if the server was started by hand: `pflex setup` can neither reload it nor start another beside it.
    pub(super) async fn check_not_started_by_hand(&self) -> Result<(), Failure> {
        let listens = matches!(self.probe().await, ProbeResult::Serving(_) | ProbeResult::Unresponsive);
        if !listens || self.installation.is_running(Role::Sds) {
            return Ok(());
        }
        let why = format!("server {} is running, but `pflex setup` did not start it", self.file.name);
        let start = self.installation.verb("start");
        Err(Failure::new(Exit::Conflict, why).remedy(format!(
            "stop it, run {start} and repeat this command; or edit the [[device]] entries of its configuration and \
             send it SIGHUP"
        )))
    }

    /// Returns `None` while the server is stopped or starting.
    pub(super) async fn stats(&self) -> Option<SdsStats> {
        match self.probe().await {
            ProbeResult::Serving(stats) => Some(stats),
            ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
        }
    }

    /// Has the running server reread its configuration.
    pub(super) async fn reload(&self) -> Result<Reload, Failure> {
        let silent = || Failure::new(Exit::TimedOut, "the server does not answer");
        let before = self.reloads().await.ok_or_else(|| silent().remedy(self.installation.see_log(Role::Sds)))?;
        self.installation.reload_server().map(|()| Reload(before))
    }

    /// Whether [`Self::stats`] shows the outcome of a reload from now on.
    pub(super) async fn has_finished(&self, Reload(before): Reload) -> bool {
        self.reloads().await.is_some_and(|now| now != before)
    }

    async fn reloads(&self) -> Option<u64> {
        let mut client = SdsManagementClient::new(self.endpoint().channel(&self.tls));
        let reply = tokio::time::timeout(PROBE_TIMEOUT, client.stats(SdsStatsRequest {})).await.ok()?.ok()?;
        reply.metadata().get(RELOADS_KEY)?.to_str().ok()?.parse().ok()
    }

    async fn probe(&self) -> ProbeResult<SdsStats> {
        probe::server(self.endpoint(), PROBE_TIMEOUT, &self.tls).await
    }

    fn endpoint(&self) -> Endpoint {
        self.file.listen_management.as_ref().unwrap_or(&self.file.management).wildcard_to_loopback()
    }
}

/// The name counts only for a server whose id is unknown.
fn own_row(rows: Vec<SdsRow>, id: Option<u32>, name: &str) -> Option<SdsRow> {
    rows.into_iter().find(|row| row.sds.as_ref().is_some_and(|sds| id.map_or(sds.name == name, |id| sds.id == id)))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Sds;

    use super::*;

    #[test]
    fn a_server_is_found_by_its_id_whatever_its_name() {
        let row =
            |id, name: &str| SdsRow { sds: Some(Sds { id, name: name.into(), ..Sds::default() }), ..SdsRow::default() };
        let found = |id| own_row(vec![row(1, "host2"), row(2, "rack1-b")], id, "host2")?.sds.map(|sds| sds.id);
        assert_eq!([Some(2), Some(3), None].map(found), [Some(2), None, Some(1)]);
    }
}
