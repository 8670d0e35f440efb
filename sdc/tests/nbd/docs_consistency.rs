//! Checks docs/reference/nbd.md against the code: each test that it names exists.

use std::path::Path;

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn sources(dir: &Path, all: &mut String) {
    for entry in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.is_dir() {
            sources(&entry, all);
        } else if entry.extension().is_some_and(|extension| extension == "rs") {
            all.push_str(&std::fs::read_to_string(entry).unwrap());
        }
    }
}

/// Returns the backquoted text in the table rows of a Markdown document.
fn quoted(document: &str) -> impl Iterator<Item = &str> {
    document.lines().filter(|line| line.starts_with('|')).flat_map(|line| line.split('`').skip(1).step_by(2))
}

/// In docs/reference/nbd.md, only test names are lower-case identifiers with three or more underscores.
fn is_test(name: &str) -> bool {
    let is_name = name.chars().all(|letter| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_');
    is_name && name.matches('_').count() >= 3
}

#[test]
fn each_test_that_the_document_names_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut code = String::new();
    for dir in ["src", "tests", "../tests"] {
        sources(&root.join(dir), &mut code);
    }
    let document = read("../docs/reference/nbd.md");
    let tests: Vec<_> = quoted(&document).filter(|name| is_test(name)).collect();
    assert!(tests.len() > 60, "only {} tests found: has the form of the tables changed?", tests.len());
    let missing: Vec<_> = tests.iter().filter(|name| !code.contains(&format!("fn {name}("))).collect();
    assert!(missing.is_empty(), "named in docs/reference/nbd.md, but there is no such test: {missing:?}");
}
