//! Edits the `[[device]]` entries of a server's configuration, and keeps the operator's comments elsewhere.

use std::path::Path;

use pflex_sds::daemon::DeviceFile;
use toml::{Table, Value};

const KEY: &str = "device";
pub(super) const MAY_FORMAT: &str = "format_if_blank";

/// Returns the entry with this path.
pub(super) fn find(config: &Table, path: &Path) -> Option<Table> {
    config.get(KEY)?.as_array()?.iter().find(|entry| has_path(entry, path))?.as_table().cloned()
}

/// Returns the text with the entry of `path` added or replaced, or deleted if `entry` is `None`.
pub(super) fn set(text: &str, path: &Path, entry: Option<Table>) -> Result<String, toml::de::Error> {
    let mut wanted: Table = text.parse()?;
    let mut entries = wanted.get(KEY).and_then(Value::as_array).cloned().unwrap_or_default();
    let index = entries.iter().position(|entry| has_path(entry, path));
    let replaced = index.map_or(entries.len()..entries.len(), |index| index..index + 1);
    entries.splice(replaced, entry.clone().map(Value::Table));
    wanted.insert(KEY.to_owned(), Value::Array(entries));
    let block = entry.map(|entry| format!("[[{KEY}]]\n{entry}")).unwrap_or_default();
    let edited = match index {
        Some(index) => replace_block(text, index, &block),
        None if block.is_empty() => return Ok(text.to_owned()),
        None => Some(format!("{}\n\n{block}", text.trim_end())),
    };
    // TOML has other ways to write an array, which an edit by lines gets wrong. Those lose their comments.
    let is_right = |edited: &String| edited.parse::<Table>().is_ok_and(|found| found == wanted);
    Ok(edited.filter(is_right).unwrap_or_else(|| wanted.to_string()))
}

/// Returns the text in which these located entries have the paths of their disks.
pub(super) fn rename(text: &str, located: &[&DeviceFile]) -> Result<String, toml::de::Error> {
    let config = text.parse()?;
    let mut text = text.to_owned();
    // All go before any returns, because two disks may have swapped their names.
    for device in located {
        text = set(&text, device.configured_path(), None)?;
    }
    for device in located {
        let mut entry = find(&config, device.configured_path()).unwrap_or_default();
        entry.insert("path".to_owned(), Value::from(device.path.display().to_string()));
        entry.remove(MAY_FORMAT);
        text = set(&text, &device.path, Some(entry))?;
    }
    Ok(text)
}

fn has_path(entry: &Value, path: &Path) -> bool {
    entry.get("path").and_then(Value::as_str).is_some_and(|own| Path::new(own) == path)
}

/// Replaces an entry from its header to its last key. Comments after that belong to what follows.
fn replace_block(text: &str, index: usize, block: &str) -> Option<String> {
    let lines: Vec<_> = text.split_inclusive('\n').collect();
    let code = |line: usize| lines[line].split('#').next().unwrap_or_default().trim();
    let start = (0..lines.len()).filter(|line| code(*line) == format!("[[{KEY}]]")).nth(index)?;
    let body = (start + 1..lines.len()).take_while(|line| !code(*line).starts_with('['));
    let end = body.filter(|line| !code(*line).is_empty()).last()? + 1;
    let before = lines[..start].concat();
    let before = before.strip_suffix('\n').filter(|rest| block.is_empty() && rest.ends_with('\n')).unwrap_or(&before);
    Some(format!("{before}{block}{}", lines[end..].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(path: &str, pool: &str) -> Option<Table> {
        Some(format!("path = {path:?}\npool = {pool:?}").parse().unwrap())
    }

    #[test]
    fn an_edit_keeps_the_other_lines() {
        let text = "name = \"s\" # mine\n\n[[device]] # bay 1\npath = \"/a\"\n\n# bay 2\n[[device]]\npath = \"/b\"\n";
        let added = set(text, Path::new("/c"), entry("/c", "x")).unwrap();
        assert_eq!(added, format!("{text}\n[[device]]\npath = \"/c\"\npool = \"x\"\n"));
        assert_eq!(set(&added, Path::new("/c"), entry("/c", "y")).unwrap(), added.replace("\"x\"", "\"y\""));
        assert_eq!(set(&added, Path::new("/c"), None).unwrap(), text);
        assert_eq!(set(text, Path::new("/c"), None).unwrap(), text);
        let without_first = set(text, Path::new("/a"), None).unwrap();
        assert_eq!(without_first, "name = \"s\" # mine\n\n# bay 2\n[[device]]\npath = \"/b\"\n");
    }

    #[test]
    fn an_inline_array_is_edited_too() {
        let text = "device = [{ path = \"/a\" }, { path = \"/b\" }]\nname = \"s\"\n";
        let added = set(text, Path::new("/c"), entry("/c", "x")).unwrap();
        let config: Table = set(&added, Path::new("/a"), None).unwrap().parse().unwrap();
        assert_eq!(["/a", "/b", "/c"].map(|path| find(&config, Path::new(path)).is_some()), [false, true, true]);
        assert_eq!(config["name"].as_str(), Some("s"));
    }
}
