//! What `pflex volume attach` tells the user besides the path, and the start of the service at boot.

use pflex_common::attach::state_label;
use pflex_proto::pb::{AttachDriver, Attachment, AttachmentState};

use super::{AttachArgs, Driver};
use crate::host::attach_service::{AttachService, UNIT, systemctl};

pub(super) fn print(args: &AttachArgs, attachment: &Attachment, is_new: bool) {
    let path = &attachment.path;
    if is_new && attachment.driver() == AttachDriver::Fuse {
        let why = match args.driver {
            Driver::Fuse => "--driver asked for it",
            Driver::Auto | Driver::Ublk | Driver::Nbd => "this host offers neither ublk (Linux 6.5 or later) nor nbd",
        };
        eprintln!("note: {path} uses the slower fuse driver, because {why}");
    }
    if attachment.read_only && !args.read_only {
        eprintln!("note: {path} is read-only");
    }
    if is_new && attachment.read_only && attachment.volume.contains('@') {
        eprintln!(
            "note: a snapshot of a mounted file system has a journal to replay, which a read-only device cannot; if \
             it does not mount, run `pflex volume clone {} NAME` and attach the clone",
            attachment.volume
        );
    }
    if matches!(attachment.state(), AttachmentState::Paused | AttachmentState::Failed) {
        eprintln!("warning: {path} is {}: {}", state_label(attachment.state()), attachment.reason);
    }
}

/// Has a persistent attachment restored at boot, or says what the user must do for that.
pub(super) fn enable_at_boot(service: &AttachService, attachment: &Attachment) {
    let path = &attachment.path;
    if !service.has_unit() {
        eprintln!(
            "warning: no systemd unit {UNIT} runs the attach service; {path} returns after a reboot only if \
             `pflex attachd` and client {} are started at boot",
            attachment.client
        );
    } else if let Err(why) = systemctl(&["is-enabled", UNIT]).or_else(|_| systemctl(&["enable", UNIT])) {
        eprintln!("warning: {path} does not return after a reboot ({why}); run `systemctl enable {UNIT}`");
    }
    let options = if attachment.read_only { "ro,_netdev" } else { "_netdev" };
    eprintln!("to mount it at boot, add a line like this to /etc/fstab:");
    eprintln!("  {path} /mnt/{} auto {options} 0 0", attachment.volume);
}
