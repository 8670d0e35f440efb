//! `pflex cluster restore --from-servers`: creates an empty MDM store, which is then rebuilt from the copies of the
//! metadata that the storage servers keep (safety rule S19).

use std::path::{Path, PathBuf};

use pflex_common::{
    certificate::{cluster_cas, fingerprint},
    tls_pem_files::CA_CERTIFICATE,
};
use pflex_mdm::daemon;
use pflex_proto::ids::ClusterId;
use pflex_sds::daemon::read_device_catalog;

use super::restore::{certify, ensure_no_leader, failure, finish};
use crate::{
    base::{
        error::{Exit, Failure},
        text_file,
        units::parse_host,
    },
    cli::cluster::{
        CommandEnv,
        mdm_config::MdmFile,
        secure_init::{single_member_config, write_config},
    },
    daemon::make_private,
    terminal::confirm::{ConfirmArgs, confirm_local},
};

const OPERATION: &str = "restore from the servers";
const NOT_ON_SERVERS: &str = "\
The servers store domains, pools, devices, clients, volumes, snapshots, clones and mappings. These must be
set up again: users and keys, snapshot schedules, labels, access limits, settings, fault set names, and consoles.";

/// The flags of a restore without a backup, or without a configuration.
#[derive(clap::Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("cluster_id").multiple(true)))]
pub(in crate::cli) struct FromServers {
    /// Rebuild the cluster from its storage servers alone, without a backup.
    #[arg(long, conflicts_with = "file")]
    from_servers: bool,
    /// With --from-servers and TLS, or with --address: `tls/ca-cert.pem` of any storage server.
    #[arg(long, value_name = "FILE", group = "cluster_id")]
    ca: Option<PathBuf>,
    /// With --from-servers and TLS, if the servers' certificates are lost too: a data disk that no server has open.
    #[arg(long, value_name = "PATH", group = "cluster_id", conflicts_with = "file")]
    device: Option<PathBuf>,
    /// With --ca or --device, if the configuration is lost too: write a new one for an MDM reachable at this address.
    #[arg(long, value_name = "HOST", requires_all = ["cluster_id", "data_dir"], value_parser = parse_host)]
    address: Option<String>,
    /// With --address: directory for that MDM's store and certificates.
    #[arg(long, value_name = "DIR", requires = "address")]
    data_dir: Option<PathBuf>,
    /// Set by `pflex setup`, which takes the next steps itself.
    #[arg(long, hide = true, requires = "address")]
    for_service: bool,
}

impl FromServers {
    /// Returns the MDM's configuration, and whether it is a new one that [`save_config`] must write.
    pub(super) fn config(&self, path: &Path, of_device: Option<ClusterId>) -> Result<(MdmFile, bool), Failure> {
        let (Some(address), Some(dir)) = (&self.address, &self.data_dir) else {
            return Ok((MdmFile::load(path)?, false));
        };
        let pem = self.ca.as_deref().map(read_certificates).transpose()?;
        let of_ca = pem.and_then(|pem| cluster_cas(&pem).into_keys().next()).map(|(cluster, _)| cluster);
        // A CA that is not the cluster's own could not certify the new MDM.
        Ok((new_member_config(path, address, dir, if self.ca.is_some() { of_ca } else { of_device })?, true))
    }

    pub(crate) async fn run(self, env: &CommandEnv, config: &Path, args: ConfirmArgs) -> Result<(), Failure> {
        let given = self.ca.as_deref().map(read_certificates).transpose()?;
        let catalog = self.device.as_deref().map(read_device_catalog).transpose();
        let catalog =
            catalog.map_err(|error| Failure::new(Exit::Conflict, format!("{OPERATION}: {error}")).cause(error))?;
        let of_device = catalog.as_ref().and_then(|(map, _)| ClusterId::from_slice(&map.cluster_id).ok());
        let (file, new_config) = self.config(config, of_device)?;
        if let Some(found) = of_device.filter(|found| *found != file.resolved.cluster()) {
            let expected = file.resolved.cluster();
            let why =
                format!("{OPERATION}: the device belongs to cluster {found}, but the configuration has {expected}");
            return Err(Failure::new(Exit::Conflict, why));
        }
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
            (None, Some(_)) if catalog.is_some() => Some(String::new()),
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
        let restored = restored.map_err(|error| failure(OPERATION, error))?;
        if let Some((map, server)) = &catalog {
            daemon::adopt_catalog(&file.resolved, restored.generation, server, map).await.map_err(|error| {
                Failure::new(Exit::Failed, format!("{OPERATION}: the device cannot be used: {error}"))
                    .remedy("empty the data directory, and restore again with another device")
                    .cause(error)
            })?;
        }
        let is_ca_lost = certificates.is_some_and(|pem| pem.is_empty());
        if self.for_service {
            return certify(&file, is_ca_lost).await.map(drop);
        }
        finish(env, &file, config, &restored, is_ca_lost).await
    }
}

pub(super) fn save_config(path: &Path, file: &MdmFile) -> Result<(), Failure> {
    make_private(&file.file.data_dir)?;
    write_config(path, &file.file)
}

/// Builds a new MDM configuration for a cluster, if its id is known.
fn new_member_config(config: &Path, address: &str, dir: &Path, cluster: Option<ClusterId>) -> Result<MdmFile, Failure> {
    if config.exists() {
        let why = format!("{OPERATION}: {} already exists", config.display());
        return Err(
            Failure::new(Exit::Conflict, why).remedy("leave out --address and --data-dir to use that configuration")
        );
    }
    let Some(cluster) = cluster else {
        return Err(usage_error("the CA was not created by pflex, so it does not contain the cluster id")
            .remedy("write the configuration by hand; `cluster` is in identity.json of any storage server"));
    };
    let dir = std::path::absolute(dir).map_err(|error| Failure::io(format!("find {}", dir.display()), error))?;
    MdmFile::from_unsaved(config, single_member_config(cluster, address, &dir)?)
}

fn read_certificates(path: &Path) -> Result<String, Failure> {
    let pem = text_file::read("certificate", path)?;
    fingerprint(&pem).map(|_| pem).ok_or_else(|| missing_ca_error(&format!("{} holds no certificate", path.display())))
}

fn usage_error(why: &str) -> Failure {
    Failure::new(Exit::Usage, format!("{OPERATION}: {why}"))
}

fn missing_ca_error(why: &str) -> Failure {
    usage_error(why).remedy(format!(
        "copy tls/{CA_CERTIFICATE} from any storage server, and name it with --ca; if none has it, give --device"
    ))
}
