//! The topology diagram: domains, fault sets, servers and devices, with state and utilisation. Colours and bars have
//! text equivalents for screen readers and colour-blind users. Pure.
//!
//! A small cluster has a card for each server. A large one has cards for the servers that need attention, and below
//! them a tile for each server.

use std::{cmp::Reverse, collections::BTreeMap};

use maud::{Markup, html};
use pflex_common::display::names::natural_order;
use pflex_proto::pb::{Device, Sds, SdsRow};

use super::why::explanation_url;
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

/// Maximum servers plus devices drawn as cards; more would take several screens.
const MAX_IN_CARDS: usize = 110;
/// Maximum servers plus devices drawn as tiles. With the cards they take half of the page's size budget of 300 KiB.
const MAX_IN_TILES: usize = 3_120;
const MAX_TILES: usize = 256;
/// Usage from which a device needs attention.
const NEARLY_FULL_PERCENT: u64 = 90;

/// A server with what is wrong with it.
struct Server<'a> {
    row: &'a SdsRow,
    sds: &'a Sds,
    tone: Tone,
    /// The server's state, or if it is active, that of its worst devices; `None` if all is well.
    problem: Option<String>,
}

/// Renders the topology diagram, with problems first.
pub(crate) fn diagram(poll: &ClusterPoll, usage: &DeviceUsage) -> Markup {
    let mut servers: Vec<_> = poll.servers.iter().filter_map(|row| Server::new(row, usage)).collect();
    servers.sort_by(|a, b| natural_order(&a.sds.name, &b.sds.name));
    servers.sort_by_key(|server| Reverse((urgency(server.tone), !server.sds.alive)));
    let in_cards = fitting(&servers, MAX_IN_CARDS);
    if in_cards == servers.len() {
        return html! {
            @if servers.is_empty() { p.idle { "No servers have joined yet." } }
            (grouped(&servers, &servers, poll, |server| server.card(usage, None)))
        };
    }
    let troubled = servers.iter().filter(|server| server.problem.is_some()).count();
    let in_tiles = fitting(&servers, MAX_IN_TILES).min(MAX_TILES);
    html! {
        @if troubled > 0 {
            h3 {
                (troubled) " of " (servers.len()) " servers "
                (if troubled == 1 { "needs" } else { "need" }) " attention"
            }
            div.fault-set { @for server in servers.iter().take(troubled.min(in_cards)) {
                (server.card(usage, fault_set_name(server.sds.fault_set_id, poll)))
            } }
            h3 { "All servers" }
        }
        div.compact { (grouped(&servers[..in_tiles], &servers, poll, |server| server.tile(usage))) }
        p.hint {
            "Each column is a device, and its height the space used; a dashed column is a device that is down. "
            @if servers.len() > in_tiles {
                a href="/servers" { (servers.len() - in_tiles) " servers" }
                " are not drawn; healthy servers are omitted first."
            }
        }
    }
}

/// Returns how many of the first servers, with their devices, make up at most `limit` shapes.
fn fitting(servers: &[Server<'_>], limit: usize) -> usize {
    let sums = servers.iter().scan(0, |sum, server| {
        *sum += 1 + server.row.devices.len();
        Some(*sum)
    });
    sums.take_while(|sum| *sum <= limit).count()
}

/// Renders the `drawn` servers by protection domain and fault set. A fault set's caption counts `all` its servers.
fn grouped(
    drawn: &[Server<'_>],
    all: &[Server<'_>],
    poll: &ClusterPoll,
    draw: impl Fn(&Server<'_>) -> Markup,
) -> Markup {
    let mut domains = BTreeMap::<u32, BTreeMap<u32, Vec<&Server<'_>>>>::new();
    for server in drawn {
        domains.entry(server.sds.domain_id).or_default().entry(server.sds.fault_set_id).or_default().push(server);
    }
    let worst = |servers: &[&Server<'_>]| servers.iter().map(|server| urgency(server.tone)).max();
    let mut domains: Vec<_> = domains.into_iter().map(|(id, sets)| (id, Vec::from_iter(sets))).collect();
    for (_, sets) in &mut domains {
        sets.sort_by_key(|(_, servers)| Reverse(worst(servers)));
    }
    domains.sort_by_key(|(_, sets)| Reverse(sets.first().and_then(|(_, servers)| worst(servers))));
    html! {
        @for (domain, sets) in &domains {
            @if let Some(domain) = poll.domains.iter().find(|known| known.id == *domain && poll.domains.len() > 1) {
                h3 { a href=[explanation_url(&format!("domain {}", domain.name))] { "Domain " (domain.name) } }
            }
            div.fault-sets { @for (set, servers) in sets {
                @let name = fault_set_name(*set, poll);
                @let label = name.as_ref().map(|name| format!("Fault set {name}"));
                div.fault-set role=[label.is_some().then_some("group")] aria-label=[label.as_deref()] {
                    @if let Some(name) = &name {
                        @let members = || all.iter().filter(|server| server.sds.fault_set_id == *set);
                        @let active = members().filter(|server| server_state(server.row) == "ACTIVE").count();
                        p {
                            a href=[explanation_url(&format!("fault-set {name}"))] { "Fault set " (name) }
                            " " span.hint { (active) " of " (members().count()) " active" }
                        }
                    } @else if sets.len() > 1 {
                        p.hint { "In no fault set; each server is its own failure domain" }
                    }
                    @for server in servers { (draw(server)) }
                }
            } }
        }
    }
}

fn fault_set_name(id: u32, poll: &ClusterPoll) -> Option<String> {
    let known = poll.fault_sets.iter().find(|set| set.id == id);
    (id != 0).then(|| known.map_or_else(|| format!("#{id}"), |set| set.name.clone()))
}

const fn urgency(tone: Tone) -> u8 {
    match tone {
        Tone::Good => 0,
        Tone::Quiet => 1,
        Tone::Busy => 2,
        Tone::Warning => 3,
        Tone::Bad => 4,
    }
}

fn device_tone(device: &Device, usage: &DeviceUsage) -> Tone {
    match Tone::from_state(device_state(device)) {
        Tone::Good if usage.get(&device.id).is_some_and(|percent| *percent >= NEARLY_FULL_PERCENT) => Tone::Warning,
        tone => tone,
    }
}

impl<'a> Server<'a> {
    fn new(row: &'a SdsRow, usage: &DeviceUsage) -> Option<Self> {
        let sds = row.sds.as_ref()?;
        let state = server_state(row);
        if state != "ACTIVE" {
            let problem = Some(formatting::state(state).to_owned());
            return Some(Self { row, sds, tone: Tone::from_state(state), problem });
        }
        let worst =
            row.devices.iter().max_by_key(|device| (urgency(device_tone(device, usage)), usage.get(&device.id)));
        let tone = worst.map_or(Tone::Good, |device| device_tone(device, usage));
        let problem = worst.filter(|_| tone != Tone::Good).map(|worst| match device_state(worst) {
            "in service" => format!("{} % full", usage.get(&worst.id).copied().unwrap_or_default()),
            state => {
                let count = row.devices.iter().filter(|device| device_state(device) == state).count();
                format!("{count} {}", formatting::state(state))
            }
        });
        Some(Self { row, sds, tone, problem })
    }

    fn href(&self) -> String {
        format!("/servers/{}", percent_encode(&self.sds.name))
    }

    fn card(&self, usage: &DeviceUsage, fault_set: Option<String>) -> Markup {
        let state = server_state(self.row);
        let capacity = self.row.devices.iter().map(|device| device.capacity_bytes).fold(0, u64::saturating_add);
        html! {
            div class={ "server " (self.tone.class()) } {
                p {
                    a href=(self.href()) { (self.sds.name) }
                    span.hint { (fault_set.unwrap_or_else(|| formatting::size(capacity))) }
                    span class={ "state " (Tone::from_state(state).class()) } { (formatting::state(state)) }
                }
                div.devices { @for device in &self.row.devices { (device_box(device, usage)) } }
                @if self.row.devices.is_empty() { span.hint { "no devices" } }
            }
        }
    }

    /// Renders a server as one link. Its devices are columns in at most three paths, which keeps the page small.
    fn tile(&self, usage: &DeviceUsage) -> Markup {
        let mut paths = BTreeMap::<&str, String>::new();
        for (index, device) in self.row.devices.iter().enumerate() {
            let used = usage.get(&device.id).map_or(0, |percent| (*percent).min(100));
            let (class, height) = match device_tone(device, usage) {
                _ if !device.alive => ("down", 100),
                Tone::Good => ("", used),
                Tone::Quiet | Tone::Busy | Tone::Warning | Tone::Bad => ("marked", used),
            };
            paths.entry(class).or_default().push_str(&format!("M{} 100v-{height}", index * 4 + 2));
        }
        let fullest = self.row.devices.iter().filter_map(|device| usage.get(&device.id)).max();
        let fullest = fullest.map(|percent| format!(", the fullest at {percent} %")).unwrap_or_default();
        let title = format!("{} devices{fullest}", self.row.devices.len());
        let view_box = format!("0 0 {} 100", self.row.devices.len().max(1) * 4);
        html! {
            a class={ "tile " (self.tone.class()) } href=(self.href()) title=(title) {
                (self.sds.name)
                svg viewBox=(view_box) preserveAspectRatio="none" aria-hidden="true" {
                    @for (class, path) in &paths { path class=[(!class.is_empty()).then_some(class)] d=(path) {} }
                }
                @if let Some(problem) = &self.problem { " " b { (problem) } }
            }
        }
    }
}

fn device_box(device: &Device, usage: &DeviceUsage) -> Markup {
    // The usage of a device that is down is out of date.
    let percent = usage.get(&device.id).filter(|_| device.alive);
    let used = percent.map_or_else(String::new, |percent| format!("{percent} % used of "));
    let state = formatting::state(device_state(device));
    let description = format!("device {}: {state}, {used}{}", device.id, formatting::size(device.capacity_bytes));
    let title = format!("{description}\n{}", device.path);
    let class = format!("device {}{}", device_tone(device, usage).class(), if device.alive { "" } else { " down" });
    html! {
        a class=(class) href={ "/devices/" (device.id) } title=(title) {
            span { "device " (device.id) } " "
            @if state != "in service" {
                b { (state) }
            } @else if let Some(percent) = percent {
                b { (percent) " %" } span.hidden { " used" }
            }
            // The usage bar is hidden from screen readers, because the link's title already states the percentage.
            svg aria-hidden="true" { @if let Some(percent) = percent { rect width={ (percent) "%" } {} } }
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

    /// Returns a cluster with 12 devices in each server and 20 servers in each fault set.
    fn racks(servers: u32, is_alive: impl Fn(u32) -> bool) -> (ClusterPoll, DeviceUsage) {
        let placed = |n| {
            let row = server(n, 12, is_alive(n));
            SdsRow { sds: row.sds.map(|sds| Sds { fault_set_id: 1 + n / 20, ..sds }), ..row }
        };
        let usage = (0..servers * 12).map(|id| (id, 35 + u64::from(id) * 37 % 40)).collect();
        (ClusterPoll { servers: (0..servers).map(placed).collect(), ..ClusterPoll::default() }, usage)
    }

    #[test]
    fn a_large_cluster_shows_every_server_and_its_problems_first() {
        let (mut poll, mut usage) = racks(200, |n| n != 150);
        poll.servers[70].devices[3].alive = false;
        poll.servers[71].devices[0].draining_since_ms = Some(1);
        usage.insert(12 * 30, 95);
        let page = diagram(&poll, &usage).into_string();
        assert_eq!((page.matches("class=\"tile ").count(), page.matches("class=\"server ").count()), (200, 4));
        let order = ["-000150", "-000070", "-000030", "-000071", "-000000"].map(|name| page.find(name).unwrap());
        assert!(order.is_sorted(), "{order:?}");
        for words in ["<b>down</b>", "<b>1 down</b>", "<b>95 % full</b>", "<b>1 draining</b>", "href=\"/devices/843\""]
        {
            assert!(page.contains(words), "{words}");
        }
        assert!(page.len() < 150 << 10, "{}", page.len());
    }

    #[test]
    fn the_largest_cluster_stays_within_the_page_budget_and_omits_healthy_servers_first() {
        let (poll, usage) = racks(2_000, |n| n != 1_900);
        let page = diagram(&poll, &usage).into_string();
        assert!(page.contains("-001900") && page.contains("1760 servers"));
        let (poll, usage) = racks(2_000, |_| false);
        let all_down = diagram(&poll, &usage).into_string();
        assert!(page.len().max(all_down.len()) < 170 << 10, "{} {}", page.len(), all_down.len());
    }

    #[test]
    fn device_usage_is_shown_as_a_bar_and_as_text() {
        let poll = ClusterPoll { servers: vec![server(0, 2, true)], ..ClusterPoll::default() };
        let page = diagram(&poll, &[(1, 62)].into()).into_string();
        assert!(page.contains("title=\"device 1: in service, 62 % used of 0 B\n"), "{page}");
        assert!(page.contains("title=\"device 0: in service, 0 B\n"), "its usage is unknown: {page}");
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
