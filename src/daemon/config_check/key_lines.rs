//! Maps configuration keys to line numbers. Pure.

use toml::de::{DeTable, DeValue};

/// A key or a list element of a TOML configuration file, with its line number.
#[derive(Debug)]
struct Entry {
    /// The full path of a key in a TOML configuration file, like `device[1].path`.
    key: String,
    line: usize,
    /// The configuration key's value, if it is a string or an integer.
    value: Option<String>,
}

/// All keys and list elements of a configuration file, in the order of their lines.
#[derive(Debug, Default)]
pub(in crate::daemon) struct KeyLines(Vec<Entry>);

impl KeyLines {
    /// Finds the line of each key in the configuration file `text`; the result is empty if it is not valid TOML.
    pub(in crate::daemon) fn parse(text: &str) -> Self {
        let mut source = Self::default();
        if let Ok(table) = DeTable::parse(text) {
            let line_ends: Vec<_> = text.match_indices('\n').map(|(at, _)| at).collect();
            for (key, value) in table.get_ref() {
                source.add(&line_ends, key.get_ref().to_string(), key.span().start, value.get_ref());
            }
        }
        source.0.sort_by_key(|entry| entry.line);
        source
    }

    /// Forgets the line numbers of a top-level `key` whose value in the file was overridden by a flag or variable.
    pub(in crate::daemon) fn remove_key(&mut self, key: &str) {
        self.0.retain(|entry| entry.key.split(['.', '[']).next() != Some(key));
    }

    pub(super) fn line(&self, key: &str) -> Option<usize> {
        self.0.iter().find(|entry| entry.key == key).map(|entry| entry.line)
    }

    /// Finds the key that a validation message refers to, by its name, its quoted value, or both. Of two equal matches
    /// the later one is chosen, because it is the duplicate.
    pub(super) fn subject_of(&self, message: &str) -> Option<&str> {
        let complaint = message.split(';').next().unwrap_or_default();
        let words: Vec<_> = complaint.split([' ', '`', '"', ',']).filter(|word| !word.is_empty()).collect();
        let fit = |entry: &Entry| {
            let name = entry.key.rsplit('.').next().unwrap_or_default();
            let has_value = entry.value.as_deref().is_some_and(|value| words.contains(&value));
            2 * u8::from(has_value) + u8::from(words.contains(&name)) + u8::from(words.first() == Some(&name))
        };
        self.0.iter().filter(|entry| fit(entry) > 0).max_by_key(|entry| fit(entry)).map(|entry| entry.key.as_str())
    }

    fn add(&mut self, line_ends: &[usize], key: String, at: usize, value: &DeValue<'_>) {
        for (name, inner) in value.as_table().into_iter().flatten() {
            self.add(line_ends, format!("{key}.{}", name.get_ref()), name.span().start, inner.get_ref());
        }
        for (index, inner) in value.as_array().into_iter().flat_map(|array| array.iter()).enumerate() {
            self.add(line_ends, format!("{key}[{index}]"), inner.span().start, inner.get_ref());
        }
        let text = value.as_str().or_else(|| value.as_integer().map(|number| number.as_str()));
        let line = line_ends.partition_point(|end| *end < at) + 1;
        self.0.push(Entry { key, line, value: text.map(ToOwned::to_owned) });
    }
}
