//! What became of an object that no longer exists, as far as the audit events still tell.

use pflex_proto::ids::Revision;

use crate::state::{
    feature,
    model::{Event, Severity},
};

/// The kinds of object whose deletion is an event `NOUN.delete` or `NOUN.remove`.
const NOUNS: [&str; 10] =
    ["volume", "pool", "sds", "sdc", "mgmt", "domain", "fault-set", "schedule", "replication", "peer"];

impl feature::Causes {
    /// Returns the object that `words` named (`noun name`, or a name alone), and the event of its deletion. Of several
    /// namesakes, returns the one deleted last.
    pub fn deletion_of(&self, words: &str) -> Option<(String, &Event)> {
        let (asked, name) = super::noun_and_name(words);
        // A snapshot's events are those of a volume.
        let asked = asked.map(|noun| if noun == "snapshot" { "volume" } else { noun });
        let nouns = NOUNS.into_iter().filter(|noun| asked.is_none_or(|asked| asked == *noun));
        nouns.filter_map(|noun| self.deletion(noun, name)).max_by_key(|(_, event)| event.revision)
    }

    fn deletion(&self, noun: &str, name: &str) -> Option<(String, &Event)> {
        let object = format!("{noun} {name}");
        for event in self.find_events((Revision(0), Revision(u64::MAX)), Severity::Info, Some(&object)) {
            let Some((subject, verb)) = event.for_object(&object)?.kind.split_once('.') else { continue };
            match verb {
                _ if subject != noun && subject != "snapshot" => {}
                "delete" | "remove" => return Some((object, event)),
                // The name was taken again, by an object that has since been renamed.
                "create" | "clone" | "rename" | "restore" => return None,
                _ => {}
            }
        }
        None
    }
}
