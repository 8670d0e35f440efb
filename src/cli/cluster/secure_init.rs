//! `pflex cluster init --address HOST --data-dir DIR`: creates a cluster with one MDM, its own CA, and an administrator
//! whose password is printed once. All other processes join with join tokens.

use std::path::{Path, PathBuf};

use pflex_common::{durable_file, net::Endpoint};
use pflex_mdm::{
    certificate_authority::PublicKey,
    daemon::{BootstrapError, FIRST_MDM, InitialCredentials, MdmConfig, MdmConfigFile, MemberFile, bootstrap_secured},
};
use pflex_mdm_raft::RaftGroup;
use pflex_proto::ids::{ClusterId, StoreUuid};
use rand::RngExt as _;
use toml::Table;
use uuid::Uuid;

use super::CommandEnv;
use crate::{
    base::{
        error::{Exit, Failure},
        units::parse_host,
    },
    connection::{
        address_cache,
        contexts::{self, ContextFile},
        logins,
    },
    daemon::{Certificates, MDM_API_PORT, MDM_RAFT_PORT, Settings, make_private, set_certificate_dir},
    output::{Document, Record},
};

/// The characters of generated passwords, without easily confused ones. 24 of them give about 119 bits of entropy.
const PASSWORD_ALPHABET: &[u8] = b"abcdefghjkmnpqrstuvwxyz23456789";
const PASSWORD_GROUPS: usize = 6;
const GROUP_LETTERS: usize = 4;

/// The flags that create a single-MDM cluster.
#[derive(clap::Args, Clone, Debug)]
pub(in crate::cli) struct NewCluster {
    /// Create a cluster whose first MDM is reachable at this address.
    #[arg(long, value_name = "HOST", requires = "data_dir", conflicts_with = "config", value_parser = parse_host)]
    address: Option<String>,
    /// Directory for that MDM's store, certificates and configuration.
    #[arg(long, value_name = "DIR", requires = "address")]
    data_dir: Option<PathBuf>,
    /// The name of the first administrator.
    #[arg(long, value_name = "NAME", default_value = "admin", requires = "address")]
    user: String,
    /// Set by `pflex setup`, which adds the cluster to the context file and starts the MDM itself.
    #[arg(long, hide = true, requires = "address")]
    for_service: bool,
}

impl NewCluster {
    /// Creates the cluster. Returns `None` if `--config` was given instead of `--address`.
    pub(super) async fn create(self, env: &CommandEnv) -> Option<Result<(), Failure>> {
        let (address, dir) = self.address.zip(self.data_dir)?;
        Some(begin(env, &address, &dir, self.user, self.for_service).await)
    }
}

async fn begin(env: &CommandEnv, address: &str, dir: &Path, user: String, for_service: bool) -> Result<(), Failure> {
    let dir = std::path::absolute(dir).map_err(|error| Failure::io(format!("find {}", dir.display()), error))?;
    let file = single_member_config(ClusterId(Uuid::new_v4()), address, &dir)?;
    let api = file.members[0].api.clone();
    let refuse = |exit, why: String| Failure::new(exit, format!("create a cluster in {}: {why}", dir.display()));
    let path = dir.join("mdm.toml");
    if path.exists() {
        return Err(refuse(Exit::Conflict, "the directory already contains an MDM configuration".to_owned()));
    }
    make_private(&dir)?;
    let config = MdmConfig::try_from(file.clone()).map_err(|error| refuse(Exit::Usage, error.to_string()))?;
    let certificates = Certificates::in_data_dir(&dir);
    let key = PublicKey::from_bytes(certificates.load_or_create_key()?.public_key_raw());
    let key = key.ok_or_else(|| {
        refuse(
            Exit::Conflict,
            "the existing private key has an unsupported type for this MDM's TLS certificate".to_owned(),
        )
    })?;
    // The configuration gets its name last. Under this one, it identifies the store of an interrupted run, which
    // never served.
    let unfinished = dir.join("mdm.toml.unfinished");
    if unfinished.exists() {
        let interrupted: MdmConfigFile = Settings::read("mdm", &unfinished)?.parse()?;
        RaftGroup::abandon_store(&dir, interrupted.cluster).map_err(|error| refuse(Exit::Failed, error.to_string()))?;
    }
    write_config(&unfinished, &file)?;
    let password = generate_password();
    let founding = InitialCredentials { user: user.clone(), password: password.clone(), key };
    let given = bootstrap_secured(&config, founding).await.map_err(|error| {
        let exit = if matches!(error, BootstrapError::Daemon(_)) { Exit::Conflict } else { Exit::Failed };
        refuse(exit, error.to_string()).cause(error)
    })?;
    certificates.write(&given)?;

    std::fs::rename(&unfinished, &path)
        .and_then(|()| durable_file::sync_parent(&path).map_err(std::io::Error::other))
        .map_err(|error| Failure::io(format!("write {}", path.display()), error))?;
    eprintln!("the password of {user} is shown only once");
    // Drop the cached MDM addresses and saved logins of an earlier cluster at this address.
    address_cache::forget_others(file.cluster, std::slice::from_ref(&api));
    logins::forget_stale(std::slice::from_ref(&api));
    if !for_service {
        if let Err(failure) = save_context(address, api, certificates.dir()) {
            eprintln!("warning: cannot add the cluster to your context file: {failure}");
        }
        eprintln!("next: pflex mdm --config {}", path.display());
    }
    let row = Record::new(file.id.get())
        .column("id", "ID", file.id.get())
        .column("cluster_id", "CLUSTER", file.cluster.to_string())
        .column("dir", "DIRECTORY", dir.display().to_string())
        .column("user", "USER", user)
        .column("password", "PASSWORD", password);
    env.print(&Document::One(row))
}

/// The configuration of a cluster's only MDM, which others reach at `address`.
pub(super) fn single_member_config(cluster: ClusterId, address: &str, dir: &Path) -> Result<MdmConfigFile, Failure> {
    let endpoint = |port| {
        let parsed = format!("{address}:{port}").parse::<Endpoint>();
        parsed.map_err(|error| {
            Failure::new(Exit::Usage, format!("--address {address}: {error}")).remedy("give a host, without a port")
        })
    };
    let api = endpoint(MDM_API_PORT)?;
    let raft = endpoint(MDM_RAFT_PORT)?;
    if api.is_wildcard() {
        let why = format!("{address} is a wildcard address; give an address that other hosts can reach");
        return Err(Failure::new(Exit::Usage, why));
    }
    Ok(MdmConfigFile {
        cluster,
        id: FIRST_MDM,
        data_dir: dir.to_owned(),
        listen_api: None,
        listen_raft: None,
        members: vec![MemberFile { id: FIRST_MDM, api, raft, store: StoreUuid(Uuid::new_v4()) }],
        join: None,
        limits: pflex_mdm::daemon::Limits::default(),
    })
}

/// Writes an MDM's configuration file, which points to the certificates in the MDM's data directory.
pub(super) fn write_config(path: &Path, file: &MdmConfigFile) -> Result<(), Failure> {
    let mut table = Table::try_from(file).map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
    set_certificate_dir(&mut table, &Certificates::in_data_dir(&file.data_dir));
    let text = format!("# The cluster's first MDM. Add other hosts with `pflex setup invite`.\n{table}");
    durable_file::replace_private(path, text.as_bytes()).map_err(|error| Failure::io(&error, error.io().kind().into()))
}

/// Saves the new cluster in this user's context file, as the default target of later commands.
fn save_context(address: &str, api: Endpoint, tls: &Path) -> Result<(), Failure> {
    let before = ContextFile::update(&contexts::path()?, |file| file.set_secured(address, vec![api], tls.to_owned()))?;
    if let Some(before) = before {
        eprintln!("the new cluster is now the current context; use `--context {before}` for the previous one");
    }
    Ok(())
}

pub(super) fn generate_password() -> String {
    let mut random = rand::rng();
    let mut group = || -> String {
        (0..GROUP_LETTERS)
            .map(|_| char::from(PASSWORD_ALPHABET[random.random_range(0..PASSWORD_ALPHABET.len())]))
            .collect()
    };
    (0..PASSWORD_GROUPS).map(|_| group()).collect::<Vec<_>>().join("-")
}
