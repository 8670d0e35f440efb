//! Converts a daemon's fatal error to one line with all its causes, and an exit status that classifies it for a caller
//! such as `up`.

use std::{error::Error, io};

use pflex_attach::ServiceError;
use pflex_common::net::ListenError;
use pflex_mdm::daemon::DaemonError as MdmError;
use pflex_mdm_raft::{OpenError as MdmOpenError, StoreError as MdmStoreError};
use pflex_mgmt::MgmtError;
use pflex_sdc::daemon::SdcError;
use pflex_sds::{daemon::SdsError, store::OpenError as DeviceError};

use crate::base::error::{Exit, Failure};

/// Formats a daemon's fatal error with all its causes, because a reader of its log cannot rerun it with `-v`.
pub(super) fn fatal_error(who: &str, error: &(dyn Error + 'static)) -> Failure {
    let mut line = format!("{who}: {error}");
    let mut exit = Exit::Failed;
    let mut next = Some(error);
    while let Some(cause) = next {
        exit = if exit == Exit::Failed { status_of(cause) } else { exit };
        let text = cause.to_string();
        // Skip a cause that is already in the line: a `#[error(transparent)]` wrapper repeats its source's message.
        if !line.contains(&text) {
            line = format!("{line}: {text}");
        }
        next = cause.source();
    }
    Failure::new(exit, line)
}

/// Returns a specific exit status for errors that an operator can act on, else `Failed`.
fn status_of(error: &(dyn Error + 'static)) -> Exit {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::AddrInUse => Exit::Conflict,
            io::ErrorKind::PermissionDenied => Exit::NotAllowed,
            _ => Exit::Failed,
        };
    }
    let conflict = if let Some(error) = error.downcast_ref::<MdmError>() {
        is_mdm_conflict(error)
    } else if let Some(error) = error.downcast_ref::<SdcError>() {
        matches!(
            error,
            SdcError::OtherCluster { .. } | SdcError::Superseded { .. } | SdcError::Listen(ListenError::InUse { .. })
        )
    } else if let Some(error) = error.downcast_ref::<SdsError>() {
        matches!(
            error,
            SdsError::OtherCluster { .. } | SdsError::Superseded { .. } | SdsError::Listen(ListenError::InUse { .. })
        )
    } else if let Some(error) = error.downcast_ref::<MgmtError>() {
        matches!(error, MgmtError::Listen(ListenError::InUse { .. }))
    } else if let Some(error) = error.downcast_ref::<ServiceError>() {
        matches!(error, ServiceError::AlreadyRunning { .. })
    } else if let Some(error) = error.downcast_ref::<DeviceError>() {
        is_device_conflict(error)
    } else {
        matches!(error.downcast_ref(), Some(ListenError::InUse { .. }))
    };
    if conflict { Exit::Conflict } else { Exit::Failed }
}

fn is_device_conflict(error: &DeviceError) -> bool {
    match error {
        DeviceError::Busy { .. }
        | DeviceError::NotFormatted
        | DeviceError::AlreadyFormatted { .. }
        | DeviceError::OtherCluster { .. }
        | DeviceError::OtherServer { .. }
        | DeviceError::Foreign { .. }
        | DeviceError::Incomplete { .. }
        | DeviceError::Removed { .. }
        | DeviceError::NotReady { .. }
        | DeviceError::NewerFormat { .. }
        | DeviceError::Misplaced { .. }
        | DeviceError::Thin { .. }
        | DeviceError::Shrunk { .. }
        | DeviceError::TooSmall { .. } => true,
        // A missing disk may appear late, so it must not get the conflict exit status, after which systemd does not
        // restart the daemon.
        DeviceError::Missing
        | DeviceError::AttachedVolume
        | DeviceError::Replaced
        | DeviceError::File { .. }
        | DeviceError::Damaged { .. }
        | DeviceError::Inconsistent { .. }
        | DeviceError::Codec { .. }
        | DeviceError::Device(_)
        | DeviceError::Meta(_) => false,
    }
}

fn is_mdm_conflict(error: &MdmError) -> bool {
    match error {
        MdmError::Store(error) | MdmError::Open(MdmOpenError::Store(error)) => match error {
            MdmStoreError::Missing { .. }
            | MdmStoreError::Exists { .. }
            | MdmStoreError::OtherCluster { .. }
            | MdmStoreError::OtherNode { .. }
            | MdmStoreError::Mixed { .. }
            | MdmStoreError::NewerFormat { .. }
            | MdmStoreError::InUse { .. } => true,
            MdmStoreError::Damaged { .. }
            | MdmStoreError::Io { .. }
            | MdmStoreError::Database { .. }
            | MdmStoreError::Mark(_)
            | MdmStoreError::Poisoned(_) => false,
        },
        MdmError::OtherStore { .. } | MdmError::IdTaken { .. } | MdmError::Listen(ListenError::InUse { .. }) => true,
        MdmError::Open(_)
        | MdmError::Restart
        | MdmError::Listen(_)
        | MdmError::Bootstrap(_)
        | MdmError::Reflection(_)
        | MdmError::Serve(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot write {path}")]
    struct Outer {
        path: &'static str,
        source: io::Error,
    }

    #[test]
    fn the_last_line_has_all_causes_and_a_full_disk_is_a_conflict() {
        let error = Outer { path: "/d/x", source: io::Error::from_raw_os_error(28) };
        let failure = fatal_error("sds", &error);
        assert_eq!(failure.exit(), Exit::Conflict);
        assert!(failure.to_string().starts_with("sds: cannot write /d/x: No space left"), "{failure}");
    }

    #[test]
    fn a_missing_disk_is_a_failure_after_which_systemd_restarts() {
        let error = SdsError::Device { path: "/dev/sdb".into(), source: DeviceError::Missing };
        assert_eq!(fatal_error("sds", &error).exit(), Exit::Failed);
    }

    #[test]
    fn a_store_of_a_newer_format_is_a_conflict_and_a_damaged_one_a_failure() {
        let newer = MdmStoreError::NewerFormat { path: "/d/STORE".into(), found: 2, known: 1 };
        assert_eq!(fatal_error("mdm", &MdmError::from(MdmOpenError::from(newer))).exit(), Exit::Conflict);
        let damaged = MdmStoreError::Damaged { path: "/d/STORE".into(), what: "gone".into() };
        assert_eq!(fatal_error("mdm", &MdmError::from(damaged)).exit(), Exit::Failed);
    }
}
