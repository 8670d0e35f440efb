//! The topology diagram: domains, fault sets, servers and devices, with state and utilisation. Colours and bars have
//! text equivalents for screen readers and colour-blind users. Pure.

use std::collections::BTreeMap;

use maud::{Markup, html};
use pflex_proto::pb::{Device, Sds, SdsRow};

use crate::{
    cluster::{ClusterPoll, DeviceUsage},
    formatting,
    web::{
        lists::{
            rows::{device_state, server_state},
            table::Tone,
        },
        percent_encode,
    },
};

/// Maximum servers plus devices in the topology diagram. They take half of the overview page's size budget of 300 KiB;
/// the charts of a day take another third.
const MAX_DRAWN: usize = 600;

type Servers<'a> = Vec<(&'a SdsRow, &'a Sds)>;

/// Renders the topology diagram. For a large cluster only unhealthy servers are drawn.
pub(crate) fn diagram(reading: &ClusterPoll, fill: &DeviceUsage) -> Markup {
    let (domains, left_out) = servers_to_draw(reading);
    let domain_name = |id| name_by_id(id, reading.domains.iter().map(|domain| (domain.id, &domain.name)));
    let set_name = |id| name_by_id(id, reading.fault_sets.iter().map(|set| (set.id, &set.name)));
    html! {
        @if left_out > 0 { p.hint { a href="/servers" { (left_out) " servers" } " are not drawn here; healthy servers are omitted first." } }
        @for (domain, sets) in &domains {
            @if reading.domains.len() > 1 { h3 { "Domain " (domain_name(*domain)) } }
            @for (set, servers) in sets {
                // A server without a fault set is its own failure domain.
                @let name = (*set != 0).then(|| format!("Fault set {}", set_name(*set)));
                div.fault-set role=[name.is_some().then_some("group")] aria-label=[name.as_deref()] {
                    @if let Some(name) = &name { span.hint { (name) } }
                    @for (row, sds) in servers { (server(row, sds, fill)) }
                }
            }
        }
    }
}

/// Returns the topology diagram's servers, by protection domain and fault set, and the number omitted.
fn servers_to_draw(poll: &ClusterPoll) -> (BTreeMap<u32, BTreeMap<u32, Servers<'_>>>, usize) {
    let boxes = |row: &SdsRow| 1 + row.devices.len();
    let is_large = poll.servers.iter().map(boxes).sum::<usize>() > MAX_DRAWN;
    let is_healthy = |row: &SdsRow| {
        server_state(row) == "ACTIVE" && row.devices.iter().all(|device| device_state(device) == "in service")
    };
    let (mut domains, mut drawn, mut left_out) = (BTreeMap::<_, BTreeMap<_, Servers<'_>>>::new(), 0, 0);
    for (row, sds) in poll.servers.iter().filter_map(|row| Some((row, row.sds.as_ref()?))) {
        if drawn + boxes(row) > MAX_DRAWN || (is_large && is_healthy(row)) {
            left_out += 1;
            continue;
        }
        drawn += boxes(row);
        domains.entry(sds.domain_id).or_default().entry(sds.fault_set_id).or_default().push((row, sds));
    }
    (domains, left_out)
}

fn name_by_id<'a>(id: u32, mut all: impl Iterator<Item = (u32, &'a String)>) -> String {
    all.find(|(known, _)| *known == id).map_or_else(|| format!("#{id}"), |(_, name)| name.clone())
}

fn server(row: &SdsRow, sds: &Sds, fill: &DeviceUsage) -> Markup {
    html! {
        div class={ "server " (Tone::from_state(server_state(row)).class()) } {
            a href={ "/servers/" (percent_encode(&sds.name)) } { (sds.name) }
            " " span.hint { (formatting::state(server_state(row))) }
            @for one in &row.devices { (device(one, fill.get(&one.id).copied())) }
        }
    }
}

fn device(device: &Device, percent: Option<u64>) -> Markup {
    let used = percent.map_or_else(String::new, |percent| format!("{percent} % used of "));
    let state = formatting::state(device_state(device));
    let description = format!("device {}: {state}, {used}{}", device.id, formatting::size(device.capacity_bytes));
    html! {
        a class={ "device " (Tone::from_state(device_state(device)).class()) } href={ "/devices/" (device.id) } title=(description) aria-label=(description) {
            "device " (device.id)
            // The usage bar is hidden from screen readers, because the device link's label already states the
            // percentage.
            @if let Some(percent) = percent { svg aria-hidden="true" { rect width={ (percent) "%" } {} } }
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Domain, FaultSetRow};

    use super::*;

    fn server(n: u32, devices: u32, alive: bool) -> SdsRow {
        let name = format!("a-server-with-a-rather-long-name-that-still-is-one-{n:06}");
        let device = |id| Device { id, alive: true, ..Default::default() };
        SdsRow {
            sds: Some(Sds { name, alive, ..Default::default() }),
            status: "ACTIVE".into(),
            devices: (n * devices..(n + 1) * devices).map(device).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_large_cluster_shows_only_unhealthy_servers() {
        let usage = (0..12_000).map(|id| (id, 62)).collect();
        let page = |servers| diagram(&ClusterPoll { servers, ..ClusterPoll::default() }, &usage).into_string();
        let large = page((0..500).map(|n| server(n, 24, n != 300)).collect());
        assert!(large.contains("-000300") && !large.contains("-000301") && large.contains("499 servers"));
        let all_down = page((0..500).map(|n| server(n, 24, false)).collect());
        assert!(all_down.len() < 150 << 10 && all_down.contains("476 servers"), "{}", all_down.len());
        let small = page((0..3).map(|n| server(n, 1, true)).collect());
        assert!(small.contains("-000002") && !small.contains("not drawn"));
    }

    #[test]
    fn device_usage_is_shown_as_a_bar_and_as_text() {
        let poll = ClusterPoll { servers: vec![server(0, 2, true)], ..ClusterPoll::default() };
        let page = diagram(&poll, &[(1, 62)].into()).into_string();
        assert!(page.contains("aria-label=\"device 1: in service, 62 % used of 0 B\""), "{page}");
        assert!(page.contains("aria-label=\"device 0: in service, 0 B\""), "its usage is unknown: {page}");
        assert!(page.contains(">device 1<"), "a bare id reads like a count: {page}");
        assert_eq!(page.matches("<rect width=\"62%\">").count(), 1, "{page}");
    }

    #[test]
    fn domains_and_fault_sets_are_named_where_there_are_several() {
        let placed = |n, domain_id, fault_set_id| {
            let row = server(n, 1, true);
            SdsRow { sds: row.sds.map(|sds| Sds { domain_id, fault_set_id, ..sds }), ..row }
        };
        let domain = |id, name: &str| Domain { id, name: name.into() };
        let rack = |id, name: &str| FaultSetRow { id, name: name.into(), ..Default::default() };
        let mut poll = ClusterPoll {
            servers: vec![placed(0, 1, 1), placed(1, 1, 2), placed(2, 2, 0)],
            domains: vec![domain(1, "north"), domain(2, "south")],
            fault_sets: vec![rack(1, "rack-a"), rack(2, "rack-b")],
            ..ClusterPoll::default()
        };
        let page = diagram(&poll, &DeviceUsage::new()).into_string();
        for named in ["Domain north", "Domain south", "Fault set rack-a", "Fault set rack-b"] {
            assert!(page.contains(&format!(">{named}<")), "{named}: {page}");
        }
        poll.servers.truncate(1);
        poll.domains.truncate(1);
        assert!(!diagram(&poll, &DeviceUsage::new()).into_string().contains("Domain"));
    }
}
