//! A console on the admin host, for the truth checker to read. No nemesis aims at it.

use std::{
    fs::{self, File},
    io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::Child,
    sync::{Mutex, PoisonError},
};

use pflex_testing::Ports;
use serde_json::Value;

use super::{get, run};
use crate::{cluster::Access, command_line::seed_from_clock};

/// A running console, which is killed on drop.
pub(super) struct Console {
    child: Child,
    address: SocketAddr,
    key: Mutex<String>,
    _port: Ports,
}

impl Console {
    pub(super) fn start(access: &Access, cluster_dir: &Path) -> io::Result<Self> {
        let dir = cluster_dir.join("console");
        let port = Ports::consecutive(1);
        let file = dir.join("config.toml");
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.base()));
        let mdms: Vec<_> = access.mdms().iter().map(|(_, address)| address.to_string()).collect();
        fs::create_dir_all(&dir)?;
        fs::write(&file, format!("mdm = {mdms:?}\ndata_dir = {:?}\nlisten = \"{address}\"\n", dir.join("data")))?;
        let log = File::create(dir.join("log"))?;
        let child = access
            .command()
            .args(["mgmt", "--detach", "--config"])
            .arg(file)
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Self { child, address, key: Mutex::default(), _port: port })
    }

    pub(super) fn status(&self, access: &Access) -> Result<Value, String> {
        let mut key = self.key.lock().unwrap_or_else(PoisonError::into_inner);
        let (status, body) = get(self.address, "/api/v1/status", &format!("Authorization: Bearer {key}\r\n"))?;
        // The first call has no API key, and a restore of the MDMs loses it.
        if status == 401 {
            let created = run(access, &format!("key create truth-{} --role monitor", seed_from_clock()))?;
            created["key"].as_str().unwrap_or_default().clone_into(&mut key);
        }
        serde_json::from_str(&body).ok().filter(|_| status == 200).ok_or_else(|| format!("it answers {status}: {body}"))
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
