//! Generates pages of `docs/reference` from the source, and fails if one is stale. `make reference` rewrites them.

mod commands;
mod grpc;
mod health_codes;
mod metrics;

use std::{env, fs, path::Path};

fn check_page(name: &str, page: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference").join(name);
    if env::var_os("PFLEX_WRITE_REFERENCE").is_some() {
        fs::write(&path, page).unwrap();
    }
    assert!(fs::read_to_string(&path).unwrap() == page, "docs/reference/{name} is out of date: run `make reference`");
}

/// Escapes what Markdown would take for HTML or emphasis, outside code spans.
fn escaped(text: &str) -> String {
    let escape = |(at, part): (usize, &str)| match at % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

/// Renders a Markdown table after an empty line; nothing if it has no rows.
fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let cell = |text: String| escaped(&text).split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let rows: Vec<_> = rows.into_iter().map(|row| format!("| {} |\n", row.map(cell).join(" | "))).collect();
    if rows.is_empty() {
        return String::new();
    }
    format!("\n| {} |\n|{}\n{}", header.join(" | "), "---|".repeat(N), rows.concat())
}

#[test]
fn text_cannot_break_a_table() {
    let row = ["a|b\n <c> `<d>`".to_owned()];
    assert_eq!(table(["x"], [row]), "\n| x |\n|---|\n| a\\|b \\<c> `<d>` |\n");
}
