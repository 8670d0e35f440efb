//! Explains the state of a node by its daemons and devices.

use pflex_proto::ids::SdsId;

use super::{Explanation, cause, noun_and_name};
use crate::{
    health::{Finding, Noun, Object},
    quorum::Quorum,
    state::{
        Daemon, Node, feature,
        model::{ChoreKind, Device, Kind},
    },
};

impl feature::Causes {
    /// Explains the nodes that `words` name (`node name`, or a name alone), and relates the findings about their
    /// daemons and devices to them.
    pub fn why_nodes(&self, words: &str, quorum: &Quorum, findings: &mut [Finding]) -> Vec<Explanation> {
        let (noun, name) = noun_and_name(words);
        // A node on the loopback has an empty address, which an empty name would match.
        if noun.is_some_and(|noun| noun != "node") || name.is_empty() {
            return Vec::new();
        }
        let mut explanations = Vec::new();
        for node in self.nodes().named(quorum, name) {
            let explanation = self.why_node(&node);
            let parts = self.objects_on(&node);
            for finding in findings.iter_mut().filter(|finding| parts.contains(&finding.object)) {
                finding.related.push(explanation.object.clone());
            }
            explanations.push(explanation);
        }
        explanations
    }

    fn why_node(&self, node: &Node) -> Explanation {
        let devices = || node.daemons_of(Kind::Sds).flat_map(|daemon| self.devices_of_daemon(daemon));
        let state = self.nodes().state_of(node);
        let mut causes = Vec::new();
        // Other chores end by themselves, and their findings say where they stand.
        if node.is_in_maintenance && node.chore_kind().is_none_or(|kind| kind == ChoreKind::Turn) {
            let exit = format!("pflex node maintenance exit {}", node.name);
            causes.push(cause(format!("it has been given its turn to stop; end that with `{exit}`")));
        }
        for (is_active, label) in [(false, "not active"), (true, "active")] {
            let daemons = node.daemons.iter().filter(|daemon| daemon.is_active == is_active);
            let names: Vec<_> = daemons.map(|daemon| Noun::from(daemon.kind).named(&daemon.name).to_string()).collect();
            causes.extend((!names.is_empty()).then(|| cause(format!("{label}: {}", names.join(", ")))));
        }
        causes.extend(devices().map(|device| self.device_cause(device)));
        let fault_set = node.fault_set.and_then(|id| self.fault_set(id));
        causes.extend(fault_set.map(|set| cause(format!("it is in fault set {}", set.name))));
        Explanation { object: Noun::Node.named(&node.name), state, causes }
    }

    /// Returns the node's daemons and devices, as findings name them.
    fn objects_on(&self, node: &Node) -> Vec<Object> {
        let mut objects = Vec::new();
        for daemon in &node.daemons {
            objects.push(Noun::from(daemon.kind).named(&daemon.name));
            match daemon.kind {
                Kind::Mdm => objects.push(Noun::Mdm.named(daemon.id)),
                Kind::Sds => objects.extend(
                    self.devices_of_daemon(daemon)
                        .map(|device| Noun::Device.named(format!("{} of sds {}", device.id, daemon.name))),
                ),
                Kind::Sdc => objects.push(Noun::Gateway.named(&daemon.name)),
                Kind::Mgmt => {}
            }
        }
        objects
    }

    fn devices_of_daemon(&self, server: &Daemon) -> impl Iterator<Item = &Device> {
        self.devices_of(SdsId(server.id as u32))
    }
}
