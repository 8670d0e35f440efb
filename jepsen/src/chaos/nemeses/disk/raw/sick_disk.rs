//! `sick-disk`: generates a [`Sickness`] of one disk, and the moment of its server's life at which it begins.
//!
//! The oracle knows nothing of the product's timeouts. IO must continue, as it would with a dead disk. `status` must name
//! a disk that cannot store data or that holds up IO, and must blame no other.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{NemesisKind, POLL_INTERVAL, Round, TIMEOUT, any_disk, canary, device, drop_page_cache, steps};
use crate::{
    chaos::nemeses::{Nemesis, application::Application, disk::wait_until, hosts_unavailable},
    cluster::{Cluster, ClusterError, Process},
    raw_disk::{RawDisk, Request, Sickness},
};

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "sick-disk",
    description: "generates slow, hanging and failing reads, writes and flushes: also at a start, a stop and in a resync",
    needs_hosts: true,
    unavailable: hosts_unavailable,
    create,
};

const DURATION: Duration = Duration::from_secs(25);
const MAX_WAIT: Duration = Duration::from_secs(10);
/// A disk that takes this long for a request, or makes an application wait so long, must be named.
const NOTICEABLE: Duration = Duration::from_secs(6);
const BLAMING_CODES: [&str; 4] = ["server-down", "device-down", "device-refused", "device-slow"];

#[derive(Clone, Copy, Debug)]
enum Moment {
    Serving,
    Start,
    Stop,
    Resync,
}

struct SickDisk {
    application: Option<Application>,
}

fn create(cluster: &mut Cluster) -> Result<Box<dyn Nemesis>, ClusterError> {
    // Each round needs a healthy cluster, and a disk with primaries.
    cluster.expect("settings set slow_disk.recovery_ms=30000 lead.return_ms=0", &[])?;
    Ok(Box::new(SickDisk { application: None }))
}

impl Nemesis for SickDisk {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let application = match &mut self.application {
            Some(application) => application,
            none => none.insert(Application::start(round.cluster, KIND.name, steps::FIRST_CLIENT)?),
        };
        let (server, disk) = any_disk(round);
        let sickness = Sickness::random(round.random);
        let moment =
            steps::pick(round, &[Moment::Serving, Moment::Serving, Moment::Start, Moment::Stop, Moment::Resync]);
        let canary = canary(round)?;
        application.reset();

        let is_stopped_first = matches!(moment, Moment::Start | Moment::Resync);
        if is_stopped_first {
            round.cluster.terminate(server)?;
            drop_page_cache(&disk)?;
        }
        canary.write(round.cluster)?;
        if matches!(moment, Moment::Resync) {
            start(round, server, &disk)?;
        }
        round.journal.note(format!("{moment:?} of {server}: {sickness}"));
        let until = Instant::now() + DURATION;
        disk.drive.sicken(sickness, until);
        match moment {
            Moment::Start => steps::start(round, server)?,
            Moment::Stop => round.cluster.terminate(server)?,
            Moment::Serving | Moment::Resync => {}
        }
        let blamed = blamed_until(round, until);
        judge(round, server, sickness, moment, application.longest_wait(), &blamed);

        match moment {
            Moment::Stop => start(round, server, &disk)?,
            // A server gives up on a disk that keeps failing.
            Moment::Serving | Moment::Start | Moment::Resync => round.cluster.reload(server)?,
        }
        round.cluster.wait_until_healthy(TIMEOUT, round.stop)?;
        canary.verify(round.cluster)?;
        application.failure().map_or(Ok(()), |why| Err(ClusterError::Unexpected(why)))
    }

    fn end_io(&mut self) {
        self.application.take().into_iter().for_each(Application::end);
    }
}

/// Starts a server, and returns as soon as its disk is in service.
fn start(round: &mut Round<'_>, server: Process, disk: &RawDisk) -> Result<(), ClusterError> {
    steps::restarting(round, &[server], |round| steps::start(round, server))?;
    let is_in_service = || Ok(device(round.cluster, disk)?.in_service);
    wait_until(&format!("the disk of {server} is in service"), POLL_INTERVAL, is_in_service)
}

/// Returns the servers that `status` has blamed, or whose disks it has.
fn blamed_until(round: &Round<'_>, until: Instant) -> BTreeSet<String> {
    let mut blamed = BTreeSet::new();
    while Instant::now() < until && !(round.stop)() {
        let status = round.cluster.expect("status -o json --timeout 5s", &[]).unwrap_or_default();
        blamed.extend(blamed_in(&serde_json::from_str(&status).unwrap_or_default()));
        round.hold(2 * POLL_INTERVAL);
    }
    blamed
}

fn blamed_in(status: &Value) -> Vec<String> {
    let findings = status["reasons"].as_array().into_iter().flatten();
    let blaming = findings.filter(|finding| BLAMING_CODES.iter().any(|code| finding["code"] == *code));
    blaming.filter_map(|finding| Some(finding["object"].as_str()?.rsplit(' ').next()?.to_owned())).collect()
}

fn judge(
    round: &mut Round<'_>,
    server: Process,
    sickness: Sickness,
    moment: Moment,
    waited: Duration,
    blamed: &BTreeSet<String>,
) {
    let limit = MAX_WAIT.max(round.options.parameters.stall_limit);
    round.expect(waited <= limit, format!("the longest IO took {waited:.1?} (limit {limit:?})"));
    let is_right = blamed.iter().all(|name| *name == server.to_string());
    let cannot_store = sickness.affects != [Request::Read] && (sickness.fails || sickness.delay >= NOTICEABLE);
    // A stop may outlast the sickness.
    let must_name = (cannot_store || waited >= NOTICEABLE) && !matches!(moment, Moment::Stop) && !(round.stop)();
    round.expect(is_right && !(must_name && blamed.is_empty()), format!("status blames {blamed:?}"));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_disk_is_blamed_by_the_name_of_its_server_and_a_pool_blames_nobody() {
        let status = json!({"reasons": [
            {"code": "device-down", "object": "device 3 of sds sds2"},
            {"code": "server-down", "object": "sds sds1"},
            {"code": "pgs-degraded", "object": "pool default"},
        ]});
        assert_eq!(blamed_in(&status), ["sds2", "sds1"]);
    }
}
