//! `pflex cluster restore --from-servers`: creates an empty MDM store, which is then rebuilt from the storage servers'
//! catalogs (rule S19).

use std::path::{Path, PathBuf};

use pflex_common::{
    certificate::{cluster_authorities, fingerprint},
    tls::AUTHORITY,
};
use pflex_mdm::daemon;

use super::{
    Tool,
    found::{only_member, write_config},
    mdm_file::MdmFile,
    restore::{failure, finish, refuse_with_leader},
};
use crate::{
    confirm::{ConfirmArgs, confirm_to},
    daemon::make_private,
    error::{Exit, Failure},
    text_file,
    units::parse_host,
};

const WHAT: &str = "restore from the servers";
const NOT_ON_SERVERS: &str = "\
The servers store domains, pools, devices, clients, volumes, snapshots, clones and mappings. These must be
set up again: users and keys, snapshot schedules, labels, access limits, settings, fault set names, and consoles.";

/// The flags of a restore without a backup.
#[derive(clap::Args, Clone, Debug)]
pub(in crate::cli) struct FromServers {
    /// Rebuild the cluster from its storage servers alone, without a backup.
    #[arg(long, conflicts_with = "file")]
    from_servers: bool,
    /// With --from-servers and TLS: `tls/ca-cert.pem` of any storage server.
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    ca: Option<PathBuf>,
    /// With --ca, if the configuration is lost too: write a new one for an MDM reachable at this address.
    #[arg(long, value_name = "HOST", requires_all = ["ca", "data_dir"], conflicts_with = "file", value_parser = parse_host)]
    address: Option<String>,
    /// With --address: directory for that MDM's store and certificates.
    #[arg(long, value_name = "DIR", requires = "address", conflicts_with = "file")]
    data_dir: Option<PathBuf>,
}

impl FromServers {
    pub(super) async fn run(self, tool: &Tool, config: &Path, args: ConfirmArgs) -> Result<(), Failure> {
        let given = self.ca.as_deref().map(read_certificates).transpose()?;
        let (file, new_config) = match (self.address.zip(self.data_dir), &given) {
            (Some((address, dir)), Some(pem)) => (new_member(config, &address, &dir, pem)?, true),
            _ => (MdmFile::load(config)?, false),
        };
        let certificates = match (given, &file.tls) {
            (None, None) => None,
            (Some(_), None) => return Err(usage("--ca was given, but the configuration has no TLS")),
            (Some(pem), Some(_)) => Some(pem),
            (None, Some(dir)) if dir.join(AUTHORITY).exists() => Some(read_certificates(&dir.join(AUTHORITY))?),
            (None, Some(_)) => return Err(without_ca("the MDM's CA certificate is lost")),
        };
        refuse_with_leader(&file, WHAT).await?;
        daemon::check_restore_from_servers(&file.resolved, certificates.as_deref())
            .map_err(|error| failure(WHAT, error))?;
        let cluster = file.resolved.cluster().to_string();
        eprintln!("{NOT_ON_SERVERS}");
        if !confirm_to(args, &format!("rebuild cluster {cluster} from its servers, without a backup"), &cluster)? {
            return Ok(());
        }
        if new_config {
            make_private(&file.file.data_dir)?;
            write_config(config, &file.file)?;
        }
        let restored = daemon::restore_from_servers(&file.resolved, certificates.as_deref());
        finish(tool, &file, config, &restored.map_err(|error| failure(WHAT, error))?).await
    }
}

/// A new configuration for the cluster whose CA is in `pem`.
fn new_member(config: &Path, address: &str, dir: &Path, pem: &str) -> Result<MdmFile, Failure> {
    if config.exists() {
        let why = format!("{WHAT}: {} already exists", config.display());
        return Err(Failure::new(Exit::Conflict, why).remedy("leave out --address and --data-dir to use it"));
    }
    let Some((cluster, _)) = cluster_authorities(pem).into_keys().next() else {
        return Err(usage("the CA was not created by pflex, so it does not contain the cluster id")
            .remedy("write the configuration by hand; `cluster` is in identity.json of any storage server"));
    };
    let dir = std::path::absolute(dir).map_err(|error| Failure::io(format!("find {}", dir.display()), error))?;
    MdmFile::unwritten(config, only_member(cluster, address, &dir)?)
}

fn read_certificates(path: &Path) -> Result<String, Failure> {
    let pem = text_file::read("certificate", path)?;
    fingerprint(&pem).map(|_| pem).ok_or_else(|| without_ca(&format!("{} holds no certificate", path.display())))
}

fn usage(why: &str) -> Failure {
    Failure::new(Exit::Usage, format!("{WHAT}: {why}"))
}

fn without_ca(why: &str) -> Failure {
    usage(why).remedy(format!("copy tls/{AUTHORITY} from any storage server, and name it with --ca"))
}
