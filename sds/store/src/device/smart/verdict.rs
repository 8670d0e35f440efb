//! Interprets the JSON of smartctl 7.0 and later, for NVMe, ATA and SCSI disks.

use pflex_proto::pb::DiskHealth;
use serde_json::Value;

/// The share of its rated endurance from which a disk is worn.
const WORN_PERCENT: u32 = 90;
/// The bit of NVMe's critical warning that passes when the disk cools down.
const NVME_TEMPERATURE: u64 = 0x02;
const NVME_FAILURES: [(u64, &str); 5] = [
    (0x01, "its spare capacity is below the threshold"),
    (0x04, "its reliability is degraded"),
    (0x08, "it has become read-only"),
    (0x10, "its power-loss protection has failed"),
    (0x20, "its persistent memory is unreliable"),
];
/// ATA attributes go by name, because vendors use the same numbers for different things.
const ATA_ERRORS: [(&str, &str); 3] = [
    ("Current_Pending_Sector", "pending sectors"),
    ("Offline_Uncorrectable", "uncorrectable sectors"),
    ("Reported_Uncorrect", "uncorrected errors"),
];
/// Their normalized value is the percentage of life left.
const ATA_LIFE_LEFT: [&str; 3] = ["Percent_Lifetime_Remain", "SSD_Life_Left", "Wear_Leveling_Count"];
/// So is this one's, but only under this number. WD's attribute 230 has the same name, and counts the life used.
const ATA_WEAROUT: (&str, u64) = ("Media_Wearout_Indicator", 233);
/// SCSI's additional sense code for warnings, such as of temperature.
const SCSI_WARNING: u64 = 0x0b;
/// Its qualifiers for a failed self-test and for a cache that has become volatile.
const SCSI_FAILURES: [u64; 2] = [0x03, 0x06];

/// What a disk says about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// `Ok` only if the disk has passed its own assessment.
    pub health: DiskHealth,
    /// The share of its rated endurance that it has used.
    pub wear_percent: Option<u32>,
    /// What is wrong, or why the health is unknown.
    pub detail: String,
}

impl Verdict {
    /// The verdict on a disk that could not be asked.
    pub fn unknown(why: impl Into<String>) -> Self {
        Self { health: DiskHealth::Unknown, wear_percent: None, detail: why.into() }
    }

    /// Interprets an output.
    pub fn parse(output: &[u8]) -> Self {
        let Ok(json) = serde_json::from_slice::<Value>(output) else {
            return Self::unknown("smartctl printed no JSON; it needs release 7.0 or later");
        };
        let failures = failures(&json);
        let warnings = warnings(&json);
        let wear_percent = wear_percent(&json);
        let worn = wear_percent.filter(|percent| *percent >= WORN_PERCENT);
        let health = match json["smart_status"]["passed"].as_bool() {
            _ if !failures.is_empty() => DiskHealth::Failing,
            _ if !warnings.is_empty() => DiskHealth::Warning,
            _ if worn.is_some() => DiskHealth::Worn,
            Some(true) => DiskHealth::Ok,
            Some(false) | None => {
                let why = json["smartctl"]["messages"][0]["string"].as_str().unwrap_or("the disk reports no health");
                return Self { wear_percent, ..Self::unknown(format!("smartctl: {why}")) };
            }
        };
        let worn = worn.map(|percent| format!("it has used {percent} % of its rated endurance"));
        let problems: Vec<_> = failures.into_iter().chain(warnings).chain(worn).collect();
        Self { health, wear_percent, detail: problems.join("; ") }
    }
}

fn failures(json: &Value) -> Vec<String> {
    let status = &json["smart_status"];
    let bits = nvme_warning(json);
    let mut found: Vec<_> = NVME_FAILURES.iter().filter(|(bit, _)| bits & bit != 0).map(|it| it.1.to_owned()).collect();
    found.extend(scsi_exception(json).filter(|_| !is_scsi_warning(json)));
    // Other attributes than the prefailure ones only measure age or temperature.
    let failed = ata_attributes(json).filter(|it| it["when_failed"] == "now" && it["flags"]["prefailure"] == true);
    found.extend(failed.map(|it| format!("{} is below its threshold", it["name"].as_str().unwrap_or("an attribute"))));
    if found.is_empty() && status["passed"] == false && bits != NVME_TEMPERATURE && !is_scsi_warning(json) {
        found.push("it fails its own health assessment".to_owned());
    }
    found
}

fn warnings(json: &Value) -> Vec<String> {
    let scsi = ["read", "write", "verify"].map(|of| &json["scsi_error_counter_log"][of]["total_uncorrected_errors"]);
    let mut counts = vec![
        ("media errors", json["nvme_smart_health_information_log"]["media_errors"].as_u64()),
        ("uncorrected errors", scsi.into_iter().filter_map(Value::as_u64).reduce(u64::saturating_add)),
    ];
    for (name, what) in ATA_ERRORS {
        counts.extend(ata_attributes(json).find(|it| it["name"] == name).map(|it| (what, it["raw"]["value"].as_u64())));
    }
    let counted = counts.into_iter().filter_map(|(what, count)| Some(format!("{what}: {}", count.filter(|n| *n > 0)?)));
    let hot = (nvme_warning(json) & NVME_TEMPERATURE != 0).then(|| "its temperature is critical".to_owned());
    hot.into_iter().chain(scsi_exception(json).filter(|_| is_scsi_warning(json))).chain(counted).collect()
}

fn scsi_exception(json: &Value) -> Option<String> {
    json["smart_status"]["scsi"]["ie_string"].as_str().map(ToOwned::to_owned)
}

fn is_scsi_warning(json: &Value) -> bool {
    let sense = &json["smart_status"]["scsi"];
    sense["asc"] == SCSI_WARNING && !SCSI_FAILURES.iter().any(|qualifier| sense["ascq"] == *qualifier)
}

fn wear_percent(json: &Value) -> Option<u32> {
    let used = [
        &json["nvme_smart_health_information_log"]["percentage_used"],
        &json["endurance_used"]["current_percent"],
        &json["scsi_percentage_used_endurance_indicator"],
    ];
    let by_attribute = || {
        let is_wearout = |it: &Value| it["name"] == ATA_WEAROUT.0 && it["id"] == ATA_WEAROUT.1;
        let left =
            ata_attributes(json).find(|it| is_wearout(it) || ATA_LIFE_LEFT.iter().any(|name| it["name"] == *name))?;
        Some(100_u64.saturating_sub(left["value"].as_u64()?))
    };
    used.into_iter().find_map(Value::as_u64).or_else(by_attribute)?.try_into().ok()
}

fn nvme_warning(json: &Value) -> u64 {
    json["smart_status"]["nvme"]["value"].as_u64().unwrap_or(0)
}

fn ata_attributes(json: &Value) -> impl Iterator<Item = &Value> {
    json["ata_smart_attributes"]["table"].as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn judge(output: Value) -> String {
        let Verdict { health, wear_percent, detail } = Verdict::parse(output.to_string().as_bytes());
        format!("{} {wear_percent:?} {detail}", health.label()).trim_end().to_owned()
    }

    #[test]
    fn nvme_disks_are_judged_by_their_warning_bits_errors_and_wear() {
        let nvme = |bits: u8, used: u8, errors: u8| {
            judge(json!({
                "smart_status": {"passed": bits == 0, "nvme": {"value": bits}},
                "nvme_smart_health_information_log":
                    {"critical_warning": bits, "percentage_used": used, "media_errors": errors},
            }))
        };
        assert_eq!(nvme(0, 89, 0), "ok Some(89)");
        assert_eq!(nvme(0, 90, 0), "worn Some(90) it has used 90 % of its rated endurance");
        assert_eq!(nvme(0, 1, 7), "warning Some(1) media errors: 7");
        assert_eq!(nvme(0x02, 1, 0), "warning Some(1) its temperature is critical");
        assert_eq!(nvme(0x06, 1, 0), "failing Some(1) its reliability is degraded; its temperature is critical");
        assert_eq!(nvme(0x40, 1, 0), "failing Some(1) it fails its own health assessment");
    }

    /// Recorded from smartctl 7.3 and QEMU, with `smart_critical_warning` 0, 2 and 4, and without root.
    #[test]
    fn recorded_outputs_are_understood() {
        let found = include_str!("qemu_nvme.jsonl").lines().map(|line| Verdict::parse(line.as_bytes()).health.label());
        assert_eq!(found.collect::<Vec<_>>(), ["ok", "warning", "failing", "unknown"]);
    }

    #[test]
    fn ata_disks_are_judged_by_their_attributes() {
        let ata = |passed: bool, name: &str, value: u8, raw: u8, when: &str, prefailure: bool| {
            let attribute = json!({
                "name": name, "value": value, "when_failed": when, "flags": {"prefailure": prefailure},
                "raw": {"value": raw},
            });
            judge(json!({"smart_status": {"passed": passed}, "ata_smart_attributes": {"table": [attribute]}}))
        };
        assert_eq!(ata(true, "Current_Pending_Sector", 100, 0, "", false), "ok None");
        assert_eq!(ata(true, "Current_Pending_Sector", 100, 8, "", false), "warning None pending sectors: 8");
        assert_eq!(ata(true, "Airflow_Temperature_Cel", 40, 60, "now", false), "ok None");
        assert_eq!(ata(true, "Wear_Leveling_Count", 97, 41, "", true), "ok Some(3)");
        assert!(ata(true, "SSD_Life_Left", 4, 4, "", true).starts_with("worn Some(96)"));
        let failed = ata(true, "Reallocated_Sector_Ct", 3, 200, "now", true);
        assert_eq!(failed, "failing None Reallocated_Sector_Ct is below its threshold");
        assert_eq!(ata(false, "Power_On_Hours", 90, 9, "", false), "failing None it fails its own health assessment");
    }

    #[test]
    fn scsi_disks_are_judged_by_their_exception_errors_and_wear() {
        let exception = json!({"smart_status": {"passed": false, "scsi": {"ie_string": "SPINDLE IMPENDING FAILURE"}}});
        assert_eq!(judge(exception), "failing None SPINDLE IMPENDING FAILURE");
        let errors = json!({
            "smart_status": {"passed": true},
            "scsi_percentage_used_endurance_indicator": 12,
            "scsi_error_counter_log": {
                "read": {"total_uncorrected_errors": 2}, "write": {"total_uncorrected_errors": 1},
            },
        });
        assert_eq!(judge(errors), "warning Some(12) uncorrected errors: 3");
    }

    #[test]
    fn a_new_wd_ssd_is_not_worn_and_a_warm_disk_is_not_failing() {
        let wearout = |id: u8| {
            let table = json!([{"id": id, "name": "Media_Wearout_Indicator", "value": 1}]);
            judge(json!({"smart_status": {"passed": true}, "ata_smart_attributes": {"table": table}}))
        };
        assert_eq!([230, 233].map(wearout), ["ok None", "worn Some(99) it has used 99 % of its rated endurance"]);
        let exception = |(asc, ascq): (u8, u8)| {
            judge(json!({"smart_status": {"passed": false, "scsi": {"asc": asc, "ascq": ascq, "ie_string": "text"}}}))
        };
        let found = [(0x0b, 0x01), (0x0b, 0x06), (0x5d, 0x01)].map(exception);
        assert_eq!(found, ["warning None text", "failing None text", "failing None text"]);
    }

    #[test]
    fn an_output_without_an_assessment_is_never_ok() {
        let denied = json!({"smartctl": {"messages": [{"string": "Permission denied", "severity": "error"}]}});
        assert_eq!(judge(denied), "unknown None smartctl: Permission denied");
        for output in ["", "{", "[]", "7", "{}", r#"{"smart_status": {"passed": "true"}}"#, "UNRECOGNIZED OPTION: json"]
        {
            assert_eq!(Verdict::parse(output.as_bytes()).health, DiskHealth::Unknown, "{output}");
        }
    }
}
