//! Computes what `pflex up` starts, from its flags and the directory's existing cluster. Does no IO.

use pflex_erasure::Scheme;

use super::{
    cluster_file::ClusterFile,
    layout::{self, Counts, MAX_OFFSET},
};
use crate::base::{
    error::{Exit, Failure},
    units::{format_size, parse_size, print_note},
};

const DEFAULT_COUNTS: Counts = Counts { mdm: 3, sds: 3, sdc: 1 };
const DEFAULT_DEVICE_SIZE_BYTES: u64 = 16 << 30;
/// The smallest device size that `pflex up` accepts: room for the journal and a useful volume.
const MIN_DEVICE_SIZE_BYTES: u64 = 1 << 30;
/// Maximum devices per server of a local cluster; more serve no purpose on one machine.
const MAX_DEVICES: u32 = 16;

/// The value of `--device-size`, rounded up to whole MiB. A size that is too small is left for [`plan`] to refuse.
pub(super) fn parse_device_size(text: &str) -> Result<u64, String> {
    let typed = parse_size(text)?;
    let bytes = typed.checked_next_multiple_of(1 << 20).filter(|_| typed >= MIN_DEVICE_SIZE_BYTES).unwrap_or(typed);
    print_note((bytes != typed).then(|| format!("--device-size {text} is rounded up to {} MiB", bytes >> 20)));
    Ok(bytes)
}

/// The flags of `pflex up`. Omitted ones default to the existing cluster's values, then to the built-in defaults.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct UpFlags {
    pub(super) mdm: Option<u32>,
    pub(super) sds: Option<u32>,
    pub(super) sdc: Option<u32>,
    pub(super) port_offset: Option<u16>,
    pub(super) device_size_bytes: Option<u64>,
    pub(super) devices: Option<u32>,
    pub(super) erasure: Option<Scheme>,
    pub(super) old_layout: bool,
}

/// The daemon counts, devices and ports that the local cluster has after this `pflex up`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    pub(super) counts: Counts,
    pub(super) port_offset: u16,
    pub(super) device_size_bytes: u64,
    /// The number of devices that each storage server has after this `pflex up`.
    pub(super) devices: u32,
    /// The scheme of the first pool, if that is coded.
    pub(super) erasure: Option<Scheme>,
}

/// Computes and validates what `pflex up` starts. An existing cluster may gain servers and clients here, and MDMs
/// in `mdm_members`; everything else is fixed.
pub(super) fn plan(existing: Option<&ClusterFile>, flags: UpFlags) -> Result<Plan, Failure> {
    let plan = match existing {
        None => plan_new(flags),
        Some(cluster_file) => plan_existing(cluster_file, flags)?,
    };
    if plan.port_offset > MAX_OFFSET {
        return Err(Failure::new(Exit::Usage, format!("--port-offset {}: ports would exceed 65535", plan.port_offset))
            .remedy(format!("give at most {MAX_OFFSET}")));
    }
    if plan.device_size_bytes < MIN_DEVICE_SIZE_BYTES || plan.device_size_bytes % (1 << 20) != 0 {
        return Err(Failure::new(
            Exit::Usage,
            format!(
                "--device-size {}: a device must be at least 1GiB and a multiple of 1MiB",
                format_size(plan.device_size_bytes)
            ),
        )
        .remedy("give another size"));
    }
    if !(1..=MAX_DEVICES).contains(&plan.devices) {
        return Err(Failure::new(
            Exit::Usage,
            format!("--devices {}: give 1 to {MAX_DEVICES} devices per server", plan.devices),
        )
        .remedy("give another number"));
    }
    if let Some(scheme) = plan.erasure {
        check_erasure(scheme, plan.counts.sds, flags.old_layout)?;
    }
    // The count of an existing cluster includes its spares and its former MDMs.
    layout::check_counts(Counts { mdm: flags.mdm.unwrap_or(DEFAULT_COUNTS.mdm), ..plan.counts })?;
    Ok(plan)
}

fn check_erasure(scheme: Scheme, servers: u32, old_layout: bool) -> Result<(), Failure> {
    let needed = scheme.total_shards() as u32;
    if servers < needed {
        return Err(Failure::new(
            Exit::Usage,
            format!("--sds {servers}: erasure coding {scheme} needs {needed} servers"),
        )
        .remedy(format!("give at least {needed}, or {} so that the pool can heal", needed + 1)));
    }
    if old_layout {
        return Err(Failure::new(Exit::Usage, "--old-layout: an erasure-coded pool needs self-contained devices")
            .remedy("leave out --old-layout"));
    }
    Ok(())
}

fn plan_new(flags: UpFlags) -> Plan {
    // One server more than the shards lets a coded pool heal.
    let servers = flags.erasure.map_or(DEFAULT_COUNTS.sds, |scheme| scheme.total_shards() as u32 + 1);
    Plan {
        counts: Counts {
            mdm: flags.mdm.unwrap_or(DEFAULT_COUNTS.mdm),
            sds: flags.sds.unwrap_or(servers),
            sdc: flags.sdc.unwrap_or(DEFAULT_COUNTS.sdc),
        },
        port_offset: flags.port_offset.unwrap_or(0),
        device_size_bytes: flags.device_size_bytes.unwrap_or(DEFAULT_DEVICE_SIZE_BYTES),
        devices: flags.devices.unwrap_or(1),
        erasure: flags.erasure,
    }
}

fn plan_existing(cluster_file: &ClusterFile, flags: UpFlags) -> Result<Plan, Failure> {
    let has = cluster_file.counts();
    let settled = |what: String, remedy: &str| Failure::new(Exit::Conflict, what).remedy(remedy);
    if let Some(offset) = flags.port_offset.filter(|offset| *offset != cluster_file.port_offset) {
        return Err(settled(
            format!("--port-offset {offset}: this cluster was created with offset {}", cluster_file.port_offset),
            "leave out --port-offset, or give another --dir",
        ));
    }
    if let Some(size) = flags.device_size_bytes.filter(|size| *size != cluster_file.device_size_bytes) {
        let existing_size = format_size(cluster_file.device_size_bytes);
        return Err(settled(
            format!("--device-size {}: this cluster's devices are {existing_size} each", format_size(size)),
            "leave out --device-size, or give another --dir",
        ));
    }
    if let Some(devices) = flags.devices.filter(|devices| *devices != cluster_file.devices) {
        return Err(settled(
            format!("--devices {devices}: the servers of this cluster have {} each", cluster_file.devices),
            "leave out --devices, or add a [[device]] to a server's configuration and restart it",
        ));
    }
    let erasure = cluster_file.erasure();
    if let Some(scheme) = flags.erasure.filter(|scheme| Some(*scheme) != erasure) {
        let first = erasure.map_or_else(|| "a replicated pool".to_owned(), |first| format!("--erasure {first}"));
        return Err(settled(
            format!("--erasure {scheme}: this cluster was created with {first}"),
            "leave out --erasure, or give another --dir; `pflex pool create --erasure` adds a pool to this cluster",
        ));
    }
    let grown = |flag: &str, requested: Option<u32>, has: u32| match requested {
        Some(requested) if requested < has => Err(settled(
            format!("--{flag} {requested}: this cluster has {has}, and `up` never removes servers or clients"),
            "remove one with `pflex sds remove` or `pflex sdc remove`",
        )),
        requested => Ok(requested.unwrap_or(has)),
    };
    let counts =
        Counts { mdm: has.mdm, sds: grown("sds", flags.sds, has.sds)?, sdc: grown("sdc", flags.sdc, has.sdc)? };
    Ok(Plan {
        counts,
        port_offset: cluster_file.port_offset,
        device_size_bytes: cluster_file.device_size_bytes,
        devices: cluster_file.devices,
        erasure,
    })
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn sample_file() -> ClusterFile {
        let counts = Counts { mdm: 1, sds: 2, sdc: 1 };
        let plan = Plan { counts, port_offset: 100, device_size_bytes: 2 << 30, devices: 1, erasure: None };
        ClusterFile::new(&plan, Uuid::new_v4)
    }

    #[test]
    fn a_device_size_is_rounded_up_to_whole_mib() {
        assert_eq!(["10GB", "1.5G", "4KiB"].map(parse_device_size), [Ok(9_537 << 20), Ok(3 << 29), Ok(4_096)]);
    }

    #[test]
    fn a_new_cluster_has_the_defaults() {
        let plan = plan(None, UpFlags::default()).unwrap();
        assert_eq!(plan.counts, Counts { mdm: 3, sds: 3, sdc: 1 });
        assert_eq!((plan.port_offset, plan.device_size_bytes, plan.devices), (0, 16 << 30, 1));
    }

    #[test]
    fn an_existing_cluster_keeps_what_it_is_and_may_grow() {
        let same = plan(Some(&sample_file()), UpFlags::default()).unwrap();
        assert_eq!(
            same,
            Plan {
                counts: sample_file().counts(),
                port_offset: 100,
                device_size_bytes: 2 << 30,
                devices: 1,
                erasure: None
            }
        );
        let more = plan(Some(&sample_file()), UpFlags { sds: Some(4), ..UpFlags::default() }).unwrap();
        assert_eq!(more.counts.sds, 4);
    }

    #[test]
    fn a_coded_cluster_can_heal_by_default_and_keeps_its_scheme() {
        let coded = |scheme: &str| UpFlags { erasure: scheme.parse().ok(), ..UpFlags::default() };
        let first = plan(None, coded("4+2")).unwrap();
        assert_eq!(first.counts.sds, 7);
        let file = ClusterFile::new(&first, Uuid::new_v4);
        assert_eq!([UpFlags::default(), coded("4+2")].map(|flags| plan(Some(&file), flags).unwrap()), [first; 2]);
        assert_eq!(plan(Some(&file), coded("2+1")).unwrap_err().exit(), Exit::Conflict);
    }

    #[test]
    fn changing_a_fixed_setting_is_a_conflict() {
        for flags in [
            UpFlags { sds: Some(1), ..UpFlags::default() },
            UpFlags { sdc: Some(0), ..UpFlags::default() },
            UpFlags { port_offset: Some(0), ..UpFlags::default() },
            UpFlags { device_size_bytes: Some(1 << 30), ..UpFlags::default() },
            UpFlags { devices: Some(2), ..UpFlags::default() },
            UpFlags { erasure: "2+1".parse().ok(), ..UpFlags::default() },
        ] {
            assert_eq!(plan(Some(&sample_file()), flags).unwrap_err().exit(), Exit::Conflict, "{flags:?}");
        }
    }

    #[test]
    fn impossible_values_are_usage_errors() {
        for flags in [
            UpFlags { mdm: Some(4), ..UpFlags::default() },
            UpFlags { erasure: "4+2".parse().ok(), sds: Some(5), ..UpFlags::default() },
            UpFlags { erasure: "4+2".parse().ok(), old_layout: true, ..UpFlags::default() },
            UpFlags { port_offset: Some(60_000), ..UpFlags::default() },
            UpFlags { device_size_bytes: Some(1), ..UpFlags::default() },
        ] {
            assert_eq!(plan(None, flags).unwrap_err().exit(), Exit::Usage, "{flags:?}");
        }
    }
}
