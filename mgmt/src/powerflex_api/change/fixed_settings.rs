//! PowerFlex settings that the gateway cannot change. Requesting the current value succeeds; any other value is
//! refused, naming the setting.

use pflex_common::registration::quoted;
use serde_json::{Value, json};

use crate::powerflex_api::{
    Error, Result,
    object_id::Kind::{self, Device, FaultSet, ProtectionDomain, Sdc, Sds, StoragePool, System, Volume},
    params::{Field as _, Params, missing},
};

/// PowerFlex actions without parameters that set a field which is fixed in pflex: object kind, action, field, and the
/// value that it sets.
const SWITCHES: &[(Kind, &str, &str, &str)] = &[
    (Volume, "lockAutoSnapshot", "lockedAutoSnapshot", "true"),
    (Volume, "unlockAutoSnapshot", "lockedAutoSnapshot", "false"),
    (Volume, "unmarkForReplication", "volumeReplicationState", "UnmarkedForReplication"),
    (StoragePool, "enableRfcache", "useRfcache", "true"),
    (StoragePool, "disableRfcache", "useRfcache", "false"),
    (StoragePool, "enablePersistentChecksum", "persistentChecksumEnabled", "true"),
    (StoragePool, "modifyPersistentChecksum", "persistentChecksumEnabled", "true"),
    (StoragePool, "disablePersistentChecksum", "persistentChecksumEnabled", "false"),
    (StoragePool, "enableFragmentation", "fragmentationEnabled", "true"),
    (StoragePool, "disableFragmentation", "fragmentationEnabled", "false"),
    (ProtectionDomain, "activateProtectionDomain", "protectionDomainState", "Active"),
    (ProtectionDomain, "inactivateProtectionDomain", "protectionDomainState", "Inactive"),
    (ProtectionDomain, "enableSdsRfcache", "rfcacheEnabled", "true"),
    (ProtectionDomain, "disableSdsRfcache", "rfcacheEnabled", "false"),
    (ProtectionDomain, "enableFglMetadataCache", "fglMetadataCacheEnabled", "true"),
    (ProtectionDomain, "disableFglMetadataCache", "fglMetadataCacheEnabled", "false"),
    (Sds, "enableRfcache", "rfcacheEnabled", "true"),
    (Sds, "disableRfcache", "rfcacheEnabled", "false"),
];

/// PowerFlex actions whose parameters set fields which are fixed in pflex: object kind, action, parameter, and field.
const SETTERS: &[(Kind, &str, &str, &str)] = &[
    (Volume, "setVolumeUseRmcache", "useRmcache", "useRmcache"),
    (StoragePool, "setUseRmcache", "useRmcache", "useRmcache"),
    (StoragePool, "setRmcacheWriteHandlingMode", "rmcacheWriteHandlingMode", "rmcacheWriteHandlingMode"),
    (StoragePool, "setZeroPaddingPolicy", "zeroPadEnabled", "zeroPaddingEnabled"),
    (StoragePool, "setChecksumEnabled", "checksumEnabled", "checksumEnabled"),
    (StoragePool, "setExternalAccelerationType", "externalAccelerationType", "externalAccelerationType"),
    (StoragePool, "setReplicationJournalCapacity", "replicationJournalCapacityMaxRatio", "replicationCapacityMaxRatio"),
    (StoragePool, "setRebalanceEnabled", "rebalanceEnabled", "rebalanceEnabled"),
    (StoragePool, IO_PRIORITY, "policy", "rebuildIoPriorityPolicy"),
    (StoragePool, IO_PRIORITY, "numOfConcurrentIosPerDevice", "rebuildIoPriorityNumOfConcurrentIosPerDevice"),
    (StoragePool, IO_PRIORITY, "bwLimitPerDeviceInKbps", "rebuildIoPriorityBwLimitPerDeviceInKbps"),
    (ProtectionDomain, "setSdsNetworkLimits", "rebuildLimitInKbps", "rebuildNetworkThrottlingInKbps"),
    (ProtectionDomain, "setSdsNetworkLimits", "rebalanceLimitInKbps", "rebalanceNetworkThrottlingInKbps"),
    (ProtectionDomain, "setSdsNetworkLimits", "vtreeMigrationLimitInKbps", "vtreeMigrationNetworkThrottlingInKbps"),
    (ProtectionDomain, "setSdsNetworkLimits", "overallLimitInKbps", "overallIoNetworkThrottlingInKbps"),
    (
        ProtectionDomain,
        "setSdsNetworkLimits",
        "protectedMaintenanceModeLimitInKbps",
        "protectedMaintenanceModeNetworkThrottlingInKbps",
    ),
    (ProtectionDomain, "setRfcacheParameters", "pageSizeKb", "rfcachePageSizeKb"),
    (ProtectionDomain, "setRfcacheParameters", "maxIOSizeKb", "rfcacheMaxIoSizeKb"),
    (ProtectionDomain, "setRfcacheParameters", "rfcacheOperationMode", "rfcacheOpertionalMode"),
    (ProtectionDomain, "setDefaultFglMetadataCacheSize", "cacheSizeInMB", "fglDefaultMetadataCacheSize"),
    (Sds, "setSdsPort", "sdsPort", "port"),
    (Sds, "setDrlMode", "drlMode", "drlMode"),
    (Sds, "setSdsRmcacheEnabled", "rmcacheEnabled", "rmcacheEnabled"),
    (Sds, "setSdsRmcacheSize", "rmcacheSizeInMB", "rmcacheSizeInKb"),
    (Sds, "setSdsPerformanceParameters", "perfProfile", "perfProfile"),
    (Sdc, "setSdcPerformanceParameters", "perfProfile", "perfProfile"),
    (Device, "setExternalAccelerationType", "externalAccelerationType", "externalAccelerationType"),
    (System, "setMdmPerformanceParameters", "perfProfile", "perfProfile"),
    (System, "setRestrictedSdcMode", "restrictedSdcMode", "restrictedSdcMode"),
];

/// This PowerFlex action stands for those of all IO priority policies (rebuild, rebalance, migration), because pflex
/// has a single policy.
const IO_PRIORITY: &str = "setRebuildIoPriorityPolicy";
pub(super) const UNCOMPRESSED: &[&str] = &["None", "Invalid"];

/// PowerFlex options for creating objects: object kind, parameter, and the values that pflex can honor.
const OPTIONS: &[(Kind, &str, &[&str])] = &[
    // PowerFlex and many scripts default to thick provisioning, so it is accepted. The volume is still created thin and
    // reported as thin.
    (Volume, "volumeType", &["ThinProvisioned", "ThickProvisioned"]),
    (Volume, "useRmcache", &["false"]),
    (Volume, "compressionMethod", UNCOMPRESSED),
    (StoragePool, "compressionMethod", UNCOMPRESSED),
    (StoragePool, "dataLayout", &["MediumGranularity"]),
    (StoragePool, "checksumEnabled", &["false"]),
    (StoragePool, "externalAccelerationType", &["None"]),
    (StoragePool, "rmcacheWriteHandlingMode", &["Cached"]),
    (StoragePool, "useRfcache", &["false"]),
    (StoragePool, "useRmcache", &["false"]),
    (StoragePool, "zeroPaddingEnabled", &["true"]),
    (Sds, "drlMode", &["Volatile"]),
    (Sds, "rmcacheEnabled", &["false"]),
    (Sds, "rmcacheSizeInKb", &["0"]),
    (Device, "externalAccelerationType", &["None", "Invalid"]),
    (Device, "capacityLimitInKb", &["0"]),
];

/// Rejects options in a PowerFlex API create request that pflex cannot honour.
pub(super) fn check_new(kind: Kind, params: &Params) -> Result<()> {
    OPTIONS.iter().filter(|row| row.0 == kind).try_for_each(|(_, key, values)| params.one_of(key, values).map(drop))
}

/// Checks a PowerFlex action on a setting that pflex cannot change. Succeeds only if it requests the current value.
pub(super) fn check(kind: Kind, action: &str, object: &Value, params: &Params) -> Result<()> {
    let action = if action.starts_with("set") && action.ends_with("IoPriorityPolicy") { IO_PRIORITY } else { action };
    if let Some((.., field, value)) = SWITCHES.iter().find(|row| (row.0, row.1) == (kind, action)) {
        return require_current_value(field, &object[field], value);
    }
    let setters: Vec<_> = SETTERS.iter().filter(|row| (row.0, row.1) == (kind, action)).collect();
    let Some((_, _, first, _)) = setters.first() else { return check_special(kind, action, object, params) };
    let mut outcome = Err(missing(first));
    for (.., key, field) in setters {
        if let Some(requested) = params.get::<String>(key)? {
            require_current_value(field, &object[field], &requested)?;
            outcome = Ok(());
        }
    }
    outcome
}

/// Checks that a PowerFlex action requests no change, for actions whose parameters do not map to a single field.
fn check_special(kind: Kind, action: &str, object: &Value, params: &Params) -> Result<()> {
    let text = |key| params.require::<String>(key);
    let is_listed = |ip, role| as_array(&object["ipList"]).contains(&json!({ "ip": ip, "role": role }));
    let cluster = &object["mdmCluster"];
    let (setting, is_unchanged) = match (kind, action) {
        (Volume | StoragePool, "modifyCompressionMethod") => {
            ("compressionMethod", params.one_of("compressionMethod", UNCOMPRESSED)?.is_some())
        }
        (FaultSet, "setSdsPerformanceParameters") => ("perfProfile", text("perfProfile")? == "HighPerformance"),
        (Sds, "addSdsIp") => ("ipList", is_listed(text("ip")?, text("role")?)),
        (Sds, "setSdsIpRole") => ("ipList", is_listed(text("sdsIpToSet")?, text("newRole")?)),
        (Sds, "removeSdsIp") => ("ipList", !is_listed(text("ip")?, "all".to_owned())),
        (Device, "updateDeviceOriginalPathname") => return Ok(()),
        (Device, "setDeviceCapacityLimit") => {
            let gib = object["capacityLimitInKb"].as_u64().map(|kib| kib >> 20);
            ("capacityLimitInKb", gib == Some(params.require("capacityLimitInGB")?))
        }
        (System, "switchClusterMode") => ("clusterMode", cluster["clusterMode"] == text("mode")?),
        (System, "renameMdm") => {
            let id = text("id")?;
            let name = text("newName")?;
            let mut members = as_array(&cluster["slaves"]).iter().chain([&cluster["master"]]);
            ("the name of an MDM", members.any(|mdm| mdm["id"] == id && mdm["name"] == name))
        }
        (System, "modifyVirtualIpInterfaces") => {
            ("virtualInterfaces", params.get::<Vec<String>>("virtIpIntfs")?.is_none_or(|all| all.is_empty()))
        }
        _ => return Err(Error::unsupported(format_args!("the action {} of a {kind}", quoted(action)))),
    };
    if is_unchanged { Ok(()) } else { Err(Error::unsupported(format_args!("changing {setting} through this API"))) }
}

/// Fails unless the field already has the requested value. A null limit counts as 0 (unlimited).
fn require_current_value(field: &str, value: &Value, requested: &str) -> Result<()> {
    if String::read(value).as_deref().unwrap_or("0").eq_ignore_ascii_case(requested) {
        return Ok(());
    }
    Err(Error::unsupported(format_args!("changing {field} through this API; it is {value}")))
}

fn as_array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
