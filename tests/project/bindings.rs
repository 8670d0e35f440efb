//! One binding a line: no `let` takes apart a tuple that it has just built.

use std::{fs, path::Path};

use super::fallbacks::sources;

/// Sees only statements of one line, which most are.
fn packs_bindings(line: &str) -> bool {
    let statement = line.trim().strip_prefix("let (").and_then(|rest| rest.strip_suffix(");"));
    let Some((_, values)) = statement.and_then(|it| it.split_once(") = (")) else { return false };
    let mut depth = 0;
    // The opening parenthesis must last to the end; otherwise the tuple is only the receiver of a call.
    values.chars().all(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        depth >= 0
    })
}

#[test]
fn no_statement_packs_bindings_into_a_tuple() {
    let mut found = Vec::new();
    for path in sources(Path::new(env!("CARGO_MANIFEST_DIR"))) {
        let source = fs::read_to_string(&path).unwrap();
        found.extend(source.lines().filter(|line| packs_bindings(line)).map(|it| format!("{}: {it}", path.display())));
    }
    assert!(found.is_empty(), "write one binding a line: {found:#?}");
}

#[test]
fn a_packed_statement_is_told_from_a_returned_tuple() {
    assert!(packs_bindings("    let (a, mut b) = (f(x), y);"));
    assert!(!packs_bindings("let (a, b) = (x, y).max((z, w));"));
    assert!(!packs_bindings("let (a, b) = f(x, y);"));
}
