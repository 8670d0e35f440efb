//! `pflex cluster restore --from-servers`: creates an empty MDM store, which is then rebuilt from the copies of the
//! metadata that the storage servers keep (safety rule S19).

use std::path::{Path, PathBuf};

use pflex_common::{
    certificate::{cluster_cas, fingerprint},
    tls_pem_files::CA_CERTIFICATE,
};
use pflex_mdm::daemon;

use super::restore::{ensure_no_leader, failure, finish};
use crate::{
    cli::cluster::{
        CommandEnv,
        init_secure_cluster::{single_member_config, write_config},
        load_mdm_config::MdmFile,
    },
    confirm::{ConfirmArgs, confirm_local},
    daemon::make_private,
    error::{Exit, Failure},
    read_text_file,
    units::parse_host,
};

const OPERATION: &str = "restore from the servers";
const NOT_ON_SERVERS: &str = "\
The servers store domains, pools, devices, clients, volumes, snapshots, clones and mappings. These must be
set up again: users and keys, snapshot schedules, labels, access limits, settings, fault set names, and consoles.";

/// The flags of a restore without a backup, or without a configuration.
#[derive(clap::Args, Clone, Debug)]
pub(in crate::cli) struct FromServers {
    /// Rebuild the cluster from its storage servers alone, without a backup.
    #[arg(long, conflicts_with = "file")]
    from_servers: bool,
    /// With --from-servers and TLS, or with --address: `tls/ca-cert.pem` of any storage server.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// With --ca, if the configuration is lost too: write a new one for an MDM reachable at this address.
    #[arg(long, value_name = "HOST", requires_all = ["ca", "data_dir"], value_parser = parse_host)]
    address: Option<String>,
    /// With --address: directory for that MDM's store and certificates.
    #[arg(long, value_name = "DIR", requires = "address")]
    data_dir: Option<PathBuf>,
}

impl FromServers {
    /// Returns the MDM's configuration, and whether it is a new one that [`save_config`] must write.
    pub(super) fn config(&self, path: &Path) -> Result<(MdmFile, bool), Failure> {
        match (&self.address, &self.data_dir, &self.ca) {
            (Some(address), Some(dir), Some(ca)) => {
                Ok((new_member_config(path, address, dir, &read_certificates(ca)?)?, true))
            }
            _ => Ok((MdmFile::load(path)?, false)),
        }
    }

    pub(crate) async fn run(self, env: &CommandEnv, config: &Path, args: ConfirmArgs) -> Result<(), Failure> {
        let given = self.ca.as_deref().map(read_certificates).transpose()?;
        let (file, new_config) = self.config(config)?;
        let certificates = match (given, &file.tls) {
            (None, None) => None,
            (Some(_), None) => {
                return Err(usage_error(
                    "--ca was given, but the configuration has no TLS; leave out --ca, or enable TLS in the MDM's \
                 configuration",
                ));
            }
            (Some(pem), Some(_)) => Some(pem),
            (None, Some(dir)) if dir.join(CA_CERTIFICATE).exists() => {
                Some(read_certificates(&dir.join(CA_CERTIFICATE))?)
            }
            (None, Some(_)) => return Err(missing_ca_error("the MDM's CA certificate is lost")),
        };
        ensure_no_leader(&file, OPERATION).await?;
        daemon::check_restore_from_servers(&file.resolved, certificates.as_deref())
            .map_err(|error| failure(OPERATION, error))?;
        let cluster = file.resolved.cluster().to_string();
        eprintln!("{NOT_ON_SERVERS}");
        if !confirm_local(args, &format!("rebuild cluster {cluster} from its servers, without a backup"), &cluster)? {
            return Ok(());
        }
        if new_config {
            save_config(config, &file)?;
        }
        let restored = daemon::restore_from_servers(&file.resolved, certificates.as_deref());
        finish(env, &file, config, &restored.map_err(|error| failure(OPERATION, error))?).await
    }
}

pub(super) fn save_config(path: &Path, file: &MdmFile) -> Result<(), Failure> {
    make_private(&file.file.data_dir)?;
    write_config(path, &file.file)
}

/// Builds a new MDM configuration for the cluster whose CA certificate is in `pem`.
fn new_member_config(config: &Path, address: &str, dir: &Path, pem: &str) -> Result<MdmFile, Failure> {
    if config.exists() {
        let why = format!("{OPERATION}: {} already exists", config.display());
        return Err(
            Failure::new(Exit::Conflict, why).remedy("leave out --address and --data-dir to use that configuration")
        );
    }
    let Some((cluster, _)) = cluster_cas(pem).into_keys().next() else {
        return Err(usage_error("the CA was not created by pflex, so it does not contain the cluster id")
            .remedy("write the configuration by hand; `cluster` is in identity.json of any storage server"));
    };
    let dir = std::path::absolute(dir).map_err(|error| Failure::io(format!("find {}", dir.display()), error))?;
    MdmFile::from_unsaved(config, single_member_config(cluster, address, &dir)?)
}

fn read_certificates(path: &Path) -> Result<String, Failure> {
    let pem = read_text_file::read("certificate", path)?;
    fingerprint(&pem).map(|_| pem).ok_or_else(|| missing_ca_error(&format!("{} holds no certificate", path.display())))
}

fn usage_error(why: &str) -> Failure {
    Failure::new(Exit::Usage, format!("{OPERATION}: {why}"))
}

fn missing_ca_error(why: &str) -> Failure {
    usage_error(why).remedy(format!("copy tls/{CA_CERTIFICATE} from any storage server, and name it with --ca"))
}
