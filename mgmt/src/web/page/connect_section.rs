//! The section of a volume's page with the commands that connect to it. Pure.

use maud::{Markup, html};
use pflex_proto::pb::{Access, Volume};

use super::mappings_section::link;
use crate::{
    cluster::ClusterPoll,
    web::{action, lists::List},
};

/// How long QEMU waits for a client that restarts, in seconds; as in docs/guides/volumes.md.
const RECONNECT_DELAY_S: u32 = 150;

/// Renders the commands for the first client that the volume is mapped to, preferring one that is active. Volume names
/// have no characters that a shell or QEMU would interpret.
pub(crate) fn section(volume: &Volume, poll: &ClusterPoll, can_map: bool) -> Markup {
    let name = &volume.name;
    let clients = volume.mappings.iter().filter_map(|mapping| {
        let row = poll.clients.iter().find(|row| row.sdc.as_ref().is_some_and(|sdc| sdc.id == mapping.sdc_id))?;
        Some((row.status == "ACTIVE", row.sdc.as_ref()?, mapping.access() == Access::ReadOnly))
    });
    let Some((_, sdc, is_read_only)) = clients.min_by_key(|(is_active, ..)| !is_active) else {
        let map = action::find("volumes/map").filter(|_| can_map);
        return html! {
            h2 { "Connect" }
            p {
                "This volume is not mapped. For NBD or QEMU, first "
                @match map { Some(map) => a href=(map.form_url(name)) { "map it to a client" }, None => "map it to a client" }
                ". Attaching it on a client's host maps it as well."
            }
            dl.commands { (attach(name, volume.frozen)) }
        };
    };
    if sdc.nvme.is_some_and(|role| role.is_host) {
        return html! {
            h2 { "Connect" }
            p { "Run the connect command of NVMe host " (link(List::Hosts, &sdc.name)) " on that host." }
        };
    }
    let address = sdc.addresses.as_ref().map_or("", |addresses| &addresses.nbd);
    html! {
        h2 { "Connect" }
        dl.commands {
            (attach(name, is_read_only))
            @if let Some((host, port)) = address.rsplit_once(':') {
                (command("NBD URI", &format!("nbd://{address}/{name}")))
                (command("QEMU", &qemu(name, host.trim_matches(['[', ']']), port, is_read_only)))
            }
        }
        p.hint {
            "For client " (link(List::Clients, &sdc.name)) ". Attach on its host; the device is "
            code { "/dev/pflex/" (name) } ". "
            @if address.is_empty() { "It has no NBD port." } @else {
                "A loopback address works only on that host, and a client with TLS needs " code { "nbds://" } "."
            }
        }
    }
}

fn attach(name: &str, is_read_only: bool) -> Markup {
    let flag = if is_read_only { " --read-only" } else { "" };
    command("Block device", &format!("sudo pflex volume attach {name}{flag}"))
}

/// QEMU's node names are more restricted than volume names, so the node has a fixed one.
fn qemu(name: &str, host: &str, port: &str, is_read_only: bool) -> String {
    let access = if is_read_only { "read-only=on" } else { "discard=unmap" };
    format!(
        "-blockdev driver=nbd,node-name=pflex0,{access},server.type=inet,server.host={host},server.port={port},\
         export={name},reconnect-delay={RECONNECT_DELAY_S} -device virtio-blk-pci,drive=pflex0"
    )
}

/// lists.js reveals the button where the browser allows copying.
fn command(title: &str, text: &str) -> Markup {
    html! {
        div {
            dt { (title) }
            dd { code { (text) } button.plain.copy type="button" aria-label={ "Copy: " (title) } hidden { "Copy" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Addresses, Mapping, Sdc, SdcRow};

    use super::*;

    #[test]
    fn the_commands_are_for_an_active_client_and_keep_its_access_mode() {
        let client = |id, status: &str, nbd: &str| {
            let addresses = Some(Addresses { nbd: nbd.into(), ..Default::default() });
            SdcRow {
                sdc: Some(Sdc { id, addresses, ..Default::default() }),
                status: status.into(),
                ..Default::default()
            }
        };
        let clients = vec![client(1, "DOWN", "10.0.0.1:1"), client(2, "ACTIVE", "[::1]:8005")];
        let poll = ClusterPoll { clients, ..Default::default() };
        let page = |ids: &[u32]| {
            let mapping = |id: &u32| Mapping { sdc_id: *id, access: Access::ReadOnly.into(), ..Default::default() };
            let volume =
                Volume { name: "db".into(), mappings: ids.iter().map(mapping).collect(), ..Default::default() };
            section(&volume, &poll, true).into_string()
        };
        let mapped = page(&[1, 2]);
        for text in ["attach db --read-only", "nbd://[::1]:8005/db", "read-only=on", "host=::1,server.port=8005"] {
            assert!(mapped.contains(text), "{text}: {mapped}");
        }
        assert!(page(&[]).contains("/do/volumes/map?volume=db") && !page(&[]).contains("nbd://"));
    }
}
