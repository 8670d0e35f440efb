//! The physical disks, as their servers report them, and the findings about those that are worn or failing.

use std::time::{Duration, Instant};

use pflex_mdm_core::{
    health::{Code, Finding, Noun},
    state::{State, limits::MAX_DEVICES_PER_SDS},
};
use pflex_proto::{
    ids::{DeviceId, SdsId},
    pb::{DiskHealth, DiskInfo, DiskReport},
};

use crate::api::device_conversion::Devices;

/// Three report intervals. After that an `ok` is no longer known, while the identity and a warning still hold.
const MAX_AGE: Duration = Duration::from_secs(30);
const MAX_TEXT_CHARS: usize = 256;

impl Devices {
    pub(super) fn record_disks(&self, sds: SdsId, reported: Vec<DiskReport>) {
        self.mdm.read_local(|state| {
            let mut disks = self.mdm.liveness().physical_disks();
            for DiskReport { device_id, disk } in reported.into_iter().take(MAX_DEVICES_PER_SDS) {
                let id = DeviceId(device_id);
                if let Some(disk) = disk.filter(|_| state.device(id).is_some_and(|device| device.sds == sds)) {
                    disks.insert(id, (Instant::now(), bounded(disk)));
                }
            }
            if disks.len() > state.all_devices().len() {
                disks.retain(|id, _| state.device(*id).is_some());
            }
        });
    }

    pub(in crate::api) fn disk_of(&self, id: DeviceId, is_in_service: bool) -> Option<DiskInfo> {
        let (at, disk) = self.mdm.liveness().physical_disks().get(&id)?.clone();
        Some(if is_in_service && at.elapsed() < MAX_AGE { disk } else { outdated(disk) })
    }

    pub(super) fn disk_findings(&self, state: &State) -> Vec<Finding> {
        let disks = self.mdm.liveness().physical_disks();
        let known = disks.iter().filter(|(id, _)| state.device(**id).is_some());
        known.filter_map(|(id, (_, disk))| finding(*id, disk)).collect()
    }
}

fn bounded(disk: DiskInfo) -> DiskInfo {
    let cut = |text: &str| text.chars().filter(|c| !c.is_control()).take(MAX_TEXT_CHARS).collect();
    DiskInfo { model: cut(&disk.model), serial: cut(&disk.serial), detail: cut(&disk.detail), ..disk }
}

fn outdated(disk: DiskInfo) -> DiskInfo {
    if disk.health() != DiskHealth::Ok {
        return disk;
    }
    DiskInfo { health: DiskHealth::Unknown.into(), detail: "it is down, or no longer reported".to_owned(), ..disk }
}

/// Error counters never fall, so they are only a notice: otherwise one error would degrade the cluster for years.
fn finding(id: DeviceId, disk: &DiskInfo) -> Option<Finding> {
    let (code, is_warning) = match disk.health() {
        DiskHealth::Unknown | DiskHealth::Ok => return None,
        DiskHealth::Failing => (Code::DiskFailing, true),
        DiskHealth::Worn | DiskHealth::Warning if disk.wear_percent() >= 100 => (Code::DiskWorn, true),
        DiskHealth::Worn => (Code::DiskWorn, false),
        DiskHealth::Warning => (Code::DiskWarning, false),
    };
    let name: Vec<_> = ["disk", &disk.model, &disk.serial].into_iter().filter(|word| !word.is_empty()).collect();
    let object = Noun::Device.named(id);
    let cause = format!("its {} reports: {}", name.join(" "), disk.detail);
    let finding = if is_warning { Finding::warning(code, object, cause) } else { Finding::notice(code, object, cause) };
    let remedy = (code != Code::DiskWarning).then(|| format!("run `pflex setup replace-disk {id} DISK` on its host"));
    Some(Finding { remedy, ..finding })
}

#[cfg(test)]
mod tests {
    use pflex_mdm_core::health::Severity;

    use super::*;

    fn disk(health: DiskHealth, wear: u32) -> DiskInfo {
        DiskInfo { health: health.into(), wear_percent: Some(wear), ..DiskInfo::default() }
    }

    #[test]
    fn only_a_failing_or_used_up_disk_degrades_the_cluster() {
        let found = |health, wear| finding(DeviceId(1), &disk(health, wear)).map(|it| (it.code, it.severity));
        assert_eq!([found(DiskHealth::Ok, 5), found(DiskHealth::Unknown, 5)], [None, None]);
        assert_eq!(found(DiskHealth::Worn, 99), Some((Code::DiskWorn, Severity::Info)));
        assert_eq!(found(DiskHealth::Warning, 99), Some((Code::DiskWarning, Severity::Info)));
        assert_eq!(found(DiskHealth::Warning, 100), Some((Code::DiskWorn, Severity::Warning)));
        assert_eq!(found(DiskHealth::Failing, 100), Some((Code::DiskFailing, Severity::Warning)));
    }

    #[test]
    fn an_old_ok_becomes_unknown_and_an_old_warning_stays() {
        assert_eq!(outdated(disk(DiskHealth::Ok, 5)).health(), DiskHealth::Unknown);
        assert_eq!(outdated(disk(DiskHealth::Failing, 5)).health(), DiskHealth::Failing);
    }
}
