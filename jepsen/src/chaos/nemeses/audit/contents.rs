//! The bytes of all volumes and snapshots.

use crate::{
    chaos::{
        liveness::query,
        nemeses::{
            Round,
            steps::{self, STEP_TIMEOUT},
        },
        workloads::support::{ListedVolume, REPLY_TIMEOUT, compare},
    },
    cluster::{ClusterError, Role},
    nbd::{Address, NbdClient},
};

const READ_BYTES: usize = 4 << 20;

/// What the healthy cluster has returned.
pub(super) struct Contents(Vec<(Export, Vec<u8>)>);

/// A volume or snapshot on a client that it is mapped to.
struct Export {
    name: String,
    address: Address,
}

impl Contents {
    /// Maps what is not mapped, and reads everything.
    pub(super) fn read(round: &Round<'_>) -> Result<Self, ClusterError> {
        let mut contents = Vec::new();
        for words in ["volume list", "snapshot list"] {
            let list = || query::<Vec<ListedVolume>>(round.cluster, words).map_err(ClusterError::Unexpected);
            for volume in round.cluster.wait_while_running(STEP_TIMEOUT, list)? {
                let export = Export::of(round, &volume)?;
                let mut bytes = Vec::with_capacity(volume.size_bytes as usize);
                export.read(round, volume.size_bytes, |_, data| bytes.extend_from_slice(data))?;
                contents.push((export, bytes));
            }
        }
        Ok(Self(contents))
    }

    /// Reads everything again, and records whether it is unchanged.
    pub(super) fn compare(&self, round: &mut Round<'_>, when: &str) -> Result<(), ClusterError> {
        let mut problems = Vec::new();
        for (export, bytes) in &self.0 {
            let mut verdict = Ok(());
            let check = |at: usize, data: &[u8]| {
                if verdict.is_ok() {
                    verdict = compare(at as u64, data, &bytes[at..at + data.len()]);
                }
            };
            let read = export.read(round, bytes.len() as u64, check);
            read.map_err(|error| ClusterError::Unexpected(format!("{when}: {error}")))?;
            problems.extend(verdict.err().map(|why| format!("; in {}, {why}", export.name)));
        }
        let mib = self.0.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() >> 20;
        let text = format!("{when}, all {} volumes and snapshots ({mib} MiB) have the same bytes", self.0.len());
        round.expect(problems.is_empty(), text + &problems.concat());
        Ok(())
    }
}

impl Export {
    fn of(round: &Round<'_>, ListedVolume { name, mapped_to, .. }: &ListedVolume) -> Result<Self, ClusterError> {
        let clients = round.cluster.processes_of(Role::Sdc);
        let mapped = clients.into_iter().find(|client| mapped_to.contains(&client.to_string()));
        if mapped.is_none() {
            steps::run(round, &format!("volume map {name} {} --access ro", steps::FIRST_CLIENT))?;
        }
        let address = round.cluster.nbd_address(mapped.unwrap_or(steps::FIRST_CLIENT).index);
        Ok(Self { name: name.clone(), address })
    }

    /// Passes each piece to `visit`, with its offset. No read may fail.
    fn read(&self, round: &Round<'_>, size: u64, mut visit: impl FnMut(usize, &[u8])) -> Result<(), ClusterError> {
        let failed = |why: String| ClusterError::Unexpected(format!("read {}: {why}", self.name));
        // The client may not have learned of the mapping or of the size yet.
        let mut disk = round.cluster.wait_while_running(STEP_TIMEOUT, || {
            match NbdClient::open(self.address.clone(), &self.name, REPLY_TIMEOUT) {
                Ok(disk) if disk.size() == size => Ok(disk),
                Ok(disk) => Err(failed(format!("it has {} bytes, not {size}", disk.size()))),
                Err(error) => Err(failed(error.to_string())),
            }
        })?;
        let mut buffer = vec![0; READ_BYTES];
        for at in (0..size as usize).step_by(READ_BYTES) {
            let data = &mut buffer[..READ_BYTES.min(size as usize - at)];
            disk.read(at as u64, data).map_err(|error| failed(format!("at offset {at}: {error}")))?;
            visit(at, data);
        }
        Ok(())
    }
}
