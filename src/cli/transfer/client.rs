//! Chooses a storage client and connects to a volume through its NBD server.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use pflex_admin::{mdm_read, probe};
use pflex_common::tls_pem_files;
use pflex_proto::{
    data::REPLICAS_OF,
    id_in_place_of_name::by_id,
    pb::{Access, Sdc, SdcRow, Volume},
};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::{
    TlsConnector,
    rustls::{self, ClientConfig, pki_types::ServerName},
};

use super::{FRESH, temporary_mapping};
use crate::{
    base::error::{Exit, Failure},
    cli::help::name_completion::NameKind,
    connection::{lists::list_named, session::Session},
    host::nbd_client::Disk,
};

/// Delay between connection attempts while the client has not yet learned of a new mapping or size.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The usual cause of a failed connection: by default a client serves NBD only on loopback.
const CONNECT_REMEDY: &str = "run this on the host of that client, or choose with --sdc and --nbd";

#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Storage client")]
pub(in crate::cli) struct ClientArgs {
    /// The client's name [default: the client on this host, or the only client].
    #[arg(long, value_name = "NAME", add = NameKind::Clients.candidates())]
    sdc: Option<String>,
    /// Its NBD address as HOST:PORT, or the path of its Unix socket [default: its registered address].
    #[arg(long, value_name = "ADDRESS")]
    nbd: Option<String>,
    /// Connect with TLS, using ca-cert.pem and, if required, client-cert.pem and client-key.pem from this directory.
    #[arg(long, value_name = "DIR")]
    tls_certificates: Option<PathBuf>,
}

pub(in crate::cli) struct Client<'a> {
    session: &'a Session,
    sdc: Sdc,
    address: String,
    tls: Option<TlsConnector>,
    /// Volumes are read as this server's replicas have them.
    pub(super) replicas_of: Option<String>,
}

impl<'a> Client<'a> {
    /// Chooses the storage client for an export, import, diff or benchmark. Never picks one of several on other hosts,
    /// because mapping the volume exposes its data to that host.
    pub(in crate::cli) async fn choose(session: &'a Session, args: ClientArgs) -> Result<Self, Failure> {
        let named = list_named(FRESH, args.sdc.as_deref().unwrap_or_default());
        let mut rows = mdm_read!(session, "find a storage client", FRESH, Admin.list_sdcs(named))?.sdcs;
        let is_in_application =
            |row: &SdcRow| row.sdc.iter().flat_map(|sdc| &sdc.addresses).any(|at| at.nbd.is_empty());
        rows.retain(|row| !is_in_application(row) && !row.sdc.as_ref().is_some_and(crate::cli::nvme::is_host));
        if rows.len() > 1 {
            let here = pflex_common::host_and_process_info::name();
            let is_here =
                |row: &SdcRow| row.component.iter().flat_map(|it| &it.host).any(|host| host.host_name == here);
            rows.retain(|row| row.status == "ACTIVE" && is_here(row));
        }
        let sdc = rows.into_iter().find_map(|row| row.sdc).ok_or_else(|| {
            Failure::new(Exit::Usage, "this command needs a storage client with NBD, and none runs on this host")
                .remedy("name one with --sdc")
        })?;
        let address = args.nbd.unwrap_or_else(|| sdc.addresses.clone().unwrap_or_default().nbd);
        let load = |dir: PathBuf| {
            connector(&dir)
                .map_err(|why| Failure::new(Exit::Usage, format!("TLS certificates in {}: {why}", dir.display())))
        };
        Ok(Self { session, sdc, address, tls: args.tls_certificates.map(load).transpose()?, replicas_of: None })
    }

    /// Runs `work` on a snapshot, mapping it temporarily if it is not already mapped.
    pub(super) async fn with_snapshot<T>(
        &self,
        snapshot: &Volume,
        since: Option<&Volume>,
        work: impl AsyncFnOnce(&mut Disk) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let read = async { work(&mut self.open(snapshot, since).await?).await };
        self.while_mapped(snapshot, Access::ReadOnly, read).await
    }

    /// Runs `work` while the volume is mapped to this client. A signal ends it with a failure.
    pub(in crate::cli) async fn while_mapped<T>(
        &self,
        volume: &Volume,
        access: Access,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        // Boxed, because the futures of a volume export or import are large and would be copied at each level.
        temporary_mapping::while_mapped(self.session, (volume, &self.sdc), access, Box::pin(work)).await
    }

    /// Opens the volume over NBD, retrying until the client serves this volume id at its current size.
    pub(in crate::cli) async fn open(&self, volume: &Volume, since: Option<&Volume>) -> Result<Disk, Failure> {
        let started = Instant::now();
        let limit = self.session.timeout();
        loop {
            match tokio::time::timeout(limit, self.connect(volume, since)).await.unwrap_or_else(|late| Err(late.into()))
            {
                Ok(disk) => return Ok(disk),
                Err(error) if error.kind() == io::ErrorKind::NotFound && started.elapsed() < limit => {
                    if let Some(why) = probe::key_error(&self.sdc, volume, self.session.tls()).await {
                        return Err(self.failure(io::Error::other(why)));
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                Err(error) => {
                    return Err(self.failure(error).remedy(CONNECT_REMEDY));
                }
            }
        }
    }

    pub(in crate::cli) fn failure(&self, error: io::Error) -> Failure {
        Failure::new(Exit::Failed, format!("client {} at {}: {error}", self.sdc.name, self.address)).cause(error)
    }

    async fn connect(&self, volume: &Volume, since: Option<&Volume>) -> io::Result<Disk> {
        let since = since.map(|base| by_id(base.id));
        let export = match &self.replicas_of {
            Some(server) => format!("{}{REPLICAS_OF}{server}", volume.name),
            None => volume.name.clone(),
        };
        let disk = if self.address.contains('/') {
            Disk::open(Box::new(UnixStream::connect(&self.address).await?), None, &export, since.as_deref()).await?
        } else {
            let socket = TcpStream::connect(&self.address).await?;
            socket.set_nodelay(true)?;
            let host = self.address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
            let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            Disk::open(Box::new(socket), self.tls.clone().zip(Some(host)), &export, since.as_deref()).await?
        };
        if disk.size == volume.size_bytes && disk.description.starts_with(&format!("pflex volume {} ", volume.id)) {
            return Ok(disk);
        }
        Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("its NBD export {} is another volume, or has an outdated size", volume.name),
        ))
    }
}

/// Loads TLS certificates from `dir`, with the file names that QEMU and libnbd use.
fn connector(dir: &Path) -> Result<TlsConnector, Box<dyn std::error::Error>> {
    let versions = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = versions
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(tls_pem_files::load_cas(dir)?);
    let certificate = dir.join("client-cert.pem");
    let config = if certificate.exists() {
        builder.with_client_auth_cert(
            tls_pem_files::certificates(&certificate)?,
            tls_pem_files::private_key(&dir.join("client-key.pem"))?,
        )?
    } else {
        builder.with_no_client_auth()
    };
    Ok(Arc::new(config).into())
}
