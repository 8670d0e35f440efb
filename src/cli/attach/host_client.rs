//! Finds the storage clients of this host, chooses one, and connects to the MDMs of its cluster.

use std::{
    io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use pflex_admin::{
    mdm_read,
    probe::{self, ProbeResult},
};
use pflex_attach::sdc_socket;
use pflex_common::net::Endpoint;
use pflex_proto::{
    id_in_place_of_name::by_id,
    ids::ClusterId,
    pb::{AttachSocketReply, MappedVolumeInfo, Sdc, attach_refusal},
};
use pflex_sdc::daemon::ConfigFile;

use crate::{
    base::{
        error::{Exit, Failure},
        role::Role,
    },
    cli::env::CommandEnv,
    connection::{
        lists::{expect_one, list_all, list_named},
        session::{Freshness, Session},
    },
    daemon::Settings,
    local,
};

/// How long a step that a command can do without waits for the MDMs: longer than a Raft election.
pub(super) const OPTIONAL_STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client has to name its cluster and a volume, for a step that can do without the answer.
pub(super) const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// A storage client on this host, as far as its configuration describes it. It need not be running.
#[derive(Clone, Default, Debug)]
pub(super) struct HostClient {
    /// The client's data directory, as an absolute path.
    pub(super) dir: PathBuf,
    pub(super) name: Option<String>,
    mdm: Vec<Endpoint>,
    management: Option<Endpoint>,
    tls_dir: Option<PathBuf>,
}

/// A client that has answered, and what it knows about one volume.
#[derive(Debug)]
pub(super) struct RunningClient {
    pub(super) client: HostClient,
    pub(super) name: String,
    pub(super) cluster: Option<ClusterId>,
    /// False if the client says that the volume is not mapped to it.
    pub(super) may_be_mapped: bool,
    pub(super) volume: Option<MappedVolumeInfo>,
}

/// Returns the client in `dir`, else the packaged one, else those of the local cluster or of `pflex setup`; never none.
pub(super) fn find(env: &CommandEnv, what: &str, dir: Option<&Path>) -> Result<Vec<HostClient>, Failure> {
    if let Some(dir) = dir {
        let failed = |error| Failure::io(format!("{what}: --client-dir {}", dir.display()), error);
        return Ok(vec![HostClient::in_dir(dir.canonicalize().map_err(failed)?)]);
    }
    let mut configs = match Role::Sdc.system_config() {
        packaged if packaged.exists() => vec![packaged],
        _ => local::client_configs(env.target.members_under_sudo()?.as_deref()),
    };
    if configs.is_empty() {
        configs.extend(crate::setup::client_config());
    }
    if configs.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("{what}: this host has no storage client")).remedy(
            "set one up with `pflex setup sdc`, start a local cluster with `pflex up`, or give a client's data \
             directory with --client-dir",
        ));
    }
    configs.iter().map(|config| HostClient::from_config(config)).collect()
}

/// Asks all `clients` about the volume and chooses one; see [`choose`].
pub(super) async fn choose_running(
    what: &str,
    clients: &[HostClient],
    (volume, sdc): (&str, Option<&str>),
    timeout: Duration,
) -> Result<RunningClient, Failure> {
    let is_wanted = |client: &&HostClient| sdc.is_none() || client.name.is_none() || client.name.as_deref() == sdc;
    let wanted: Vec<_> = clients.iter().filter(is_wanted).collect();
    let answers = futures::future::join_all(wanted.iter().map(|client| client.ask(volume, timeout))).await;
    let mut running = Vec::new();
    let mut first_error = None;
    for (client, answer) in wanted.into_iter().zip(answers) {
        match answer {
            Ok(answer) => running.push(answer),
            Err(error) => drop(first_error.get_or_insert((client, error))),
        }
    }
    let mut names: Vec<_> = clients.iter().filter_map(|client| client.name.clone()).collect();
    names.extend(running.iter().filter(|it| it.client.name.is_none()).map(|it| it.name.clone()));
    choose(running, sdc).ok_or_else(|| match first_error {
        Some((client, error)) => client.no_answer(what, error),
        None => Failure::new(Exit::NotFound, format!("{what}: this host has no client {}", sdc.unwrap_or_default()))
            .remedy(format!("it has {}", names.join(", "))),
    })
}

/// Chooses the client named `sdc`, else one that the volume is mapped to, preferably read-write, else the first.
fn choose(running: Vec<RunningClient>, sdc: Option<&str>) -> Option<RunningClient> {
    let named = running.into_iter().filter(|client| sdc.is_none_or(|sdc| client.name == sdc));
    named.min_by_key(|client| client.volume.as_ref().map_or(2, |volume| u8::from(volume.read_only)))
}

impl HostClient {
    /// Describes the client in a data directory, with its configuration if that is in one of the usual places.
    pub(super) fn in_dir(dir: PathBuf) -> Self {
        let configs = [Role::Sdc.system_config(), dir.join("sdc.toml"), dir.with_file_name("config.toml")];
        let mut configured = configs.iter().filter_map(|config| Self::from_config(config).ok());
        configured.find(|client| client.dir == dir).unwrap_or(Self { dir, ..Self::default() })
    }

    fn from_config(path: &Path) -> Result<Self, Failure> {
        let settings = Settings::read(Role::Sdc.as_str(), path)?;
        let dir = settings.data_dir().filter(|dir| dir.is_absolute()).ok_or_else(|| {
            Failure::new(Exit::Usage, format!("configuration {} has no absolute `data_dir`", path.display()))
                .remedy("give the client's data directory with --client-dir")
        })?;
        Ok(Self {
            dir: dir.canonicalize().unwrap_or(dir),
            name: settings.name(),
            mdm: settings.mdms(),
            management: settings.parse::<ConfigFile>().ok().map(|file| file.management.wildcard_to_loopback()),
            tls_dir: settings.tls_dir().map(Path::to_owned),
        })
    }

    /// Whether the client is configured with one of these MDMs.
    pub(super) fn uses_any(&self, members: &[Endpoint]) -> bool {
        self.mdm.iter().any(|mdm| members.contains(mdm))
    }

    /// Asks the client who it is and whether the volume is mapped to it.
    pub(super) async fn ask(&self, volume: &str, timeout: Duration) -> io::Result<RunningClient> {
        let dir = self.dir.clone();
        let volume = volume.to_owned();
        let deadline = Instant::now() + timeout;
        let asking = tokio::task::spawn_blocking(move || -> io::Result<[AttachSocketReply; 2]> {
            loop {
                match sdc_socket::identify(&dir) {
                    // A starting client answers only once it has the cluster map.
                    Err(error) if error.kind() == io::ErrorKind::TimedOut && Instant::now() < deadline => {}
                    identity => return Ok([identity?, sdc_socket::lookup(&dir, &volume)?]),
                }
            }
        });
        let [identity, lookup] = tokio::time::timeout(timeout, asking).await???;
        Ok(RunningClient {
            client: self.clone(),
            name: identity.client,
            cluster: identity.cluster_id.parse().ok().map(ClusterId),
            may_be_mapped: lookup.refusal.is_none_or(|refusal| refusal.kind() != attach_refusal::Kind::NotMapped),
            volume: lookup.volume,
        })
    }

    /// Finds the MDMs' record of this client, whose process runs as `name`. After `sdc rename` the process keeps its
    /// former name, which no other client can take; its statistics then give its id.
    pub(super) async fn find_record(&self, session: &Session, what: &str, name: &str) -> Result<Sdc, Failure> {
        let find = async |name: &str| {
            let fresh = Freshness::Linearizable;
            let rows = mdm_read!(session, what, fresh, Admin.list_sdcs(list_named(fresh, name)))?.sdcs;
            Ok::<_, Failure>(expect_one(rows, "sdc", name)?.sdc.unwrap_or_default())
        };
        let unknown = match find(name).await {
            Err(failure) if failure.exit() == Exit::NotFound => failure,
            found => return found,
        };
        if let Some(endpoint) = self.management.clone()
            && let ProbeResult::Serving(stats) = probe::client(endpoint, session.timeout(), session.tls()).await
        {
            return find(&by_id(stats.sdc_id)).await;
        }
        Err(unknown.remedy("if the client was renamed, change the name in its configuration file and restart it"))
    }

    fn no_answer(&self, what: &str, error: io::Error) -> Failure {
        let dir = self.dir.display();
        let (exit, why) = match &self.name {
            None if error.kind() == io::ErrorKind::NotFound => (Exit::NotFound, format!("no client runs in {dir}")),
            None => (Exit::Unreachable, format!("the client in {dir} does not answer")),
            Some(name) => (Exit::Unreachable, format!("client {name} in {dir} does not answer")),
        };
        Failure::new(exit, format!("{what}: {why}"))
            .remedy("start it (`systemctl start pflex-sdc` or `pflex up`), or restart it if it is of an older release")
            .cause(error)
    }

    /// Connects to the MDMs that the command selects, else to the client's own. They must be of `cluster`. If that is
    /// unknown, only the client's own MDMs are used, so that no other cluster is changed.
    pub(super) fn session(&self, env: &CommandEnv, cluster: Option<ClusterId>) -> Result<Session, Failure> {
        let session = match cluster.map(|_| env.session()) {
            Some(Ok(session)) => session,
            Some(Err(_)) | None => {
                // An invalid --mdm or --context is an error here too.
                let selected = env.target.members_under_sudo()?.filter(|_| cluster.is_some());
                let mdm = Some(self.mdm.clone()).filter(|mdm| !mdm.is_empty()).or(selected).ok_or_else(|| {
                    let why = format!("the MDMs of the client in {} are unknown", self.dir.display());
                    Failure::new(Exit::Unreachable, why).remedy("give --mdm or --context")
                })?;
                if let Some(dir) = &self.tls_dir {
                    let trusted = env.tls.trust_ca(dir);
                    trusted.map_err(|error| Failure::new(Exit::Failed, error.to_string()).cause(error))?;
                }
                Session::new(mdm, super::timeout(env), env.trace, &env.tls)
            }
        };
        if let Some(cluster) = cluster {
            session.mdm().set_cluster(cluster);
        }
        Ok(session)
    }
}

/// Returns `session` with a short timeout, for a step that the command can do without. Fails at once if all MDMs are
/// down, where a call to the leader would be retried.
pub(super) async fn for_optional_step(session: &Session) -> Result<Session, Failure> {
    let session = session.with_timeout(session.timeout().min(OPTIONAL_STEP_TIMEOUT));
    let stale = Freshness::Stale;
    let ping = async { mdm_read!(session, "contact the MDMs", stale, Admin.list_domains(list_all(stale))) };
    match tokio::time::timeout(session.timeout(), ping).await {
        Ok(Err(failure)) if failure.exit() == Exit::Unreachable => Err(failure),
        Ok(_) => Ok(session),
        Err(_) => Err(Failure::new(Exit::Unreachable, "no MDM answers")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among clients whose mappings are given as `-`, `r` or `w`.
    fn chosen(mappings: &str, sdc: Option<&str>) -> Option<String> {
        let client = |(number, mapping): (u32, char)| RunningClient {
            client: HostClient::default(),
            name: format!("sdc{number}"),
            cluster: None,
            may_be_mapped: mapping != '-',
            volume: (mapping != '-').then(|| MappedVolumeInfo { read_only: mapping == 'r', ..Default::default() }),
        };
        choose((1..).zip(mappings.chars()).map(client).collect(), sdc).map(|client| client.name)
    }

    #[test]
    fn the_named_client_beats_a_mapped_one_which_beats_the_first() {
        assert_eq!(chosen("---", None).unwrap(), "sdc1");
        assert_eq!(chosen("-r-", None).unwrap(), "sdc2");
        assert_eq!(chosen("rww", None).unwrap(), "sdc2");
        assert_eq!(chosen("w--", Some("sdc3")).unwrap(), "sdc3");
        assert_eq!(chosen("w--", Some("sdc4")), None);
        assert_eq!(chosen("", None), None);
    }

    #[test]
    fn a_configuration_beside_a_data_directory_counts_only_if_it_names_that_directory() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let config = format!("name = 'c'\nmdm = ['a:1']\ndata_dir = '{}/data'\n", root.display());
        std::fs::write(root.join("config.toml"), config).unwrap();
        let own = HostClient::in_dir(root.join("data"));
        assert_eq!((own.name.as_deref(), own.mdm.len()), (Some("c"), 1));
        let other = HostClient::in_dir(root.join("other"));
        assert_eq!((other.name, other.mdm.len()), (None, 0));
    }
}
