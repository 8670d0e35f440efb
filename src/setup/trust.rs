//! `pflex setup trust`: installs a restored cluster's new CA on this host. This cannot be done over the network,
//! because no daemon trusts that CA yet.

use std::{fs, io, path::Path};

use pflex_common::tls_pem_files::{self, CA_CERTIFICATE};

use super::Account;
use crate::{
    base::{
        error::{Exit, Failure},
        role::Role,
        text_file,
    },
    daemon::{RENEWAL_DUE, Settings},
    host::attach_service::systemctl,
};

/// Installs the CA certificate and restarts the daemons. MDMs are skipped: the restored one has the CA, and those from
/// before the restore must never run again.
pub(super) fn install(file: &Path) -> Result<(), Failure> {
    let account = Account::find()?;
    let ca_pem =
        if file == Path::new("-") { text_file::secret("-")? + "\n" } else { text_file::read("certificate", file)? };
    if !is_certificate(&ca_pem).map_err(|error| Failure::io("check the CA certificate", error))? {
        return Err(Failure::new(
            Exit::Usage,
            format!("{} contains no certificate; nothing was changed", file.display()),
        ));
    }
    let mut changed = false;
    for role in [Role::Sds, Role::Sdc, Role::Mgmt].into_iter().filter(|role| role.system_config().exists()) {
        let settings = Settings::read(role.as_str(), &role.system_config())?;
        let unit = role.unit();
        let Some(dir) = settings.tls_dir() else { continue };
        // Mark certificate renewal as due, so that the daemon gets a certificate from the restored MDM's CA at once.
        for (name, text) in [(RENEWAL_DUE, "0"), (CA_CERTIFICATE, &ca_pem)] {
            let path = dir.join(name);
            account.replace(&path, text).map_err(|error| Failure::io(format!("write {}", path.display()), error))?;
        }
        systemctl(&["try-restart", &unit])
            .map_err(|why| Failure::new(Exit::Failed, format!("restart {unit}: {why}")))?;
        eprintln!("{unit} now trusts the new CA");
        changed = true;
    }
    if !changed {
        eprintln!("this host has no server, client or console with certificates; nothing was changed");
    }
    Ok(())
}

/// Whether a daemon could load a CA certificate from `text`.
fn is_certificate(text: &str) -> io::Result<bool> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join(CA_CERTIFICATE), text)?;
    Ok(tls_pem_files::load_cas(dir.path()).is_ok_and(|roots| !roots.is_empty()))
}
