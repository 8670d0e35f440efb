//! Bounds the methods of each type. The limit on a file's lines cannot, because `impl` blocks spread over many files.

use std::{collections::BTreeMap, fs, path::Path};

use super::fallbacks::sources;

const MAX_METHODS: usize = 250;

/// Returns the type of an inherent `impl` block that begins on this line, without its module and parameters.
fn implemented_type(line: &str) -> Option<&str> {
    let header = line.strip_prefix("impl")?.strip_suffix(" {").filter(|header| !header.contains(" for "))?;
    let path = if header.starts_with('<') { header.split_once("> ")?.1 } else { header.strip_prefix(' ')? };
    path.split('<').next()?.rsplit("::").next()
}

/// Returns the type of each inherent method in a source that rustfmt has formatted.
fn owners_of_methods(source: &str) -> Vec<&str> {
    let mut owners = Vec::new();
    let mut current = None;
    for line in source.lines().filter(|line| !line.is_empty() && !line.trim_start().starts_with("//")) {
        match line.strip_prefix("    ") {
            None => current = implemented_type(line),
            Some(item) if !item.starts_with(' ') && item.split(' ').any(|word| word == "fn") => owners.extend(current),
            Some(_) => {}
        }
    }
    owners
}

#[test]
fn no_type_has_too_many_methods() {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    for path in sources(Path::new(env!("CARGO_MANIFEST_DIR"))) {
        let package = path.ancestors().find(|folder| folder.join("Cargo.toml").exists()).unwrap();
        for name in owners_of_methods(&fs::read_to_string(&path).unwrap()) {
            *counts.entry((package.to_owned(), name.to_owned())).or_default() += 1;
        }
    }
    assert!(counts.values().any(|count| *count > 100), "the scan finds the large types");
    counts.retain(|_, count| *count > MAX_METHODS);
    assert!(counts.is_empty(), "split these types by what their methods touch: {counts:?}");
}

#[test]
fn methods_are_counted_across_blocks_but_not_for_traits() {
    let method = "    /// A fn.\n    pub(super) const fn f() {\n        fn inner() {}\n    }\n\n";
    let block = |header| format!("{header} {{\n{method}{method}}}\n");
    let source = ["impl A", "impl<D: Clone> feature::B<D>", "impl Debug for A", "mod tests"].map(block).concat();
    assert_eq!(owners_of_methods(&source), ["A", "A", "B", "B"]);
}
