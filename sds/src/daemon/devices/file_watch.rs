//! Takes a device out of service when its files, or the server's database that it needs, are deleted. Open files keep
//! working, so its replicas would count as in sync until the next restart loses them.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::daemon::Server;

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(server: Arc<Server>, database: PathBuf) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        for device in server.devices().iter().filter(|device| device.counters.poison.get().is_none()) {
            let files = device.counters.files.get().cloned().into_iter().flatten();
            let needs_database = device.counters.metadata.catalog().is_none();
            let mut paths = files.chain(needs_database.then(|| database.join("CURRENT")));
            let find = move || paths.find(|path| path.try_exists().is_ok_and(|exists| !exists));
            if let Ok(Some(path)) = tokio::task::spawn_blocking(find).await {
                // The next heartbeat reports this, and the MDM takes the device's replicas out of sync.
                let why = device.counters.poison.get_or_init(|| format!("{} was deleted or moved", path.display()));
                tracing::error!(device = %device.own.device, "the device is out of service: {why}");
            }
        }
    }
}
