//! Gives a component one name in text for people. The API and stored events keep theirs, which programs compare.

use pflex_common::display::names::without_repeated_kind;

const KINDS: [&str; 4] = ["mdm", "sds", "sdc", "mgmt"];

/// Writes `mdm 1`, `MDM 1` and `mdm mdm1` as `mdm1`, and `mgmt mgmt-host2` as `mgmt-host2`. Commands in backticks stay
/// as they must be typed.
pub(crate) fn prose(text: &str) -> String {
    let text = without_repeated_kind(text);
    let parts = text.split('`').enumerate().map(|(n, part)| if n % 2 == 0 { shorten(part) } else { part.to_owned() });
    parts.collect::<Vec<_>>().join("`")
}

fn shorten(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut words = text.split_inclusive(' ').peekable();
    while let Some(word) = words.next() {
        let (before, last) = word.split_at(word.rfind(['(', ',']).map_or(0, |at| at + 1));
        let kind = last.strip_suffix(' ').unwrap_or_default();
        let name = words.peek().map_or("", |next| next.trim_end_matches(|c: char| !c.is_alphanumeric()));
        let repeats_kind = KINDS.contains(&kind) && name.split('-').next() == Some(kind);
        kept.push_str(before);
        kept.push_str(match kind {
            "mdm" | "MDM" if name.parse::<u64>().is_ok() => "mdm",
            _ if repeats_kind => "",
            _ => last,
        });
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_component_has_one_name() {
        assert_eq!(prose("mdm 1: down (MDM 2 leads, mdm mdm3 follows)"), "mdm1: down (mdm2 leads, mdm3 follows)");
        assert_eq!(prose("mdm 1 at a:1,mdm 2 at b:1"), "mdm1 at a:1,mdm2 at b:1");
        assert_eq!(prose("mgmt mgmt-host2, sdc sdc"), "mgmt-host2, sdc");
        for text in ["run `pflex why mdm 1`", "--mdm 3", "MDM 10.0.0.1", "sds host2", "mdm: 2 of 3", "mdm ", ""] {
            assert_eq!(prose(text), text);
        }
    }
}
