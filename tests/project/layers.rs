//! The modules of `src/` are layers, and each imports only from those below it.

use std::{fs, path::Path};

use super::fallbacks::sources;

/// From the bottom up.
const LAYERS: [&str; 11] =
    ["base", "output", "args", "terminal", "connection", "steps", "daemon", "host", "setup", "local", "cli"];
/// The scan must find at least this many imports, so that it cannot pass vacuously.
const MIN_IMPORTS: usize = 500;

/// Returns the first segment of each path that continues after `prefix`, as in `crate::a::b` or `crate::{a::b, c}`.
fn modules_after<'a>(source: &'a str, prefix: &str) -> Vec<&'a str> {
    let word = |text: &'a str| text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
    let mut modules = Vec::new();
    for (start, _) in source.match_indices(prefix) {
        let rest = &source[start + prefix.len()..];
        modules.push(word(rest));
        if !rest.starts_with('{') {
            continue;
        }
        let mut depth = 0;
        for (at, character) in rest.char_indices() {
            depth += i32::from(character == '{') - i32::from(character == '}');
            match (depth, character) {
                (0, _) => break,
                (1, '{' | ',') => modules.push(word(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    modules
}

/// Returns the layers that a file names. `file` is relative to `src/`.
fn imported_layers<'a>(file: &Path, source: &'a str) -> Vec<&'a str> {
    let depth = file.components().count() - usize::from(file.ends_with("mod.rs"));
    let mut modules = modules_after(source, "crate::");
    modules.extend(modules_after(source, &"super::".repeat(depth)));
    modules.retain(|module| LAYERS.contains(module));
    modules
}

fn upward_imports<'a>(file: &Path, source: &'a str) -> Vec<&'a str> {
    let own = LAYERS.iter().position(|layer| file.starts_with(layer));
    let own = own.unwrap_or_else(|| panic!("src/{} is in no layer", file.display()));
    imported_layers(file, source).into_iter().filter(|layer| LAYERS[own + 1..].contains(layer)).collect()
}

#[test]
fn no_import_runs_upwards() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut imports = 0;
    let mut errors = Vec::new();
    for path in sources(&root) {
        let file = path.strip_prefix(&root).unwrap();
        if file != Path::new("lib.rs") && file != Path::new("main.rs") {
            let source = fs::read_to_string(&path).unwrap();
            imports += imported_layers(file, &source).len();
            errors.extend(upward_imports(file, &source).iter().map(|layer| format!("{}: {layer}", file.display())));
        }
    }
    assert!(imports >= MIN_IMPORTS, "only {imports} imports were found");
    assert!(errors.is_empty(), "move what these files need into a lower layer: {errors:#?}");
}

#[test]
fn a_planted_import_is_found_in_each_form() {
    let source = "use crate::{base::{cli, error}, local};\nuse super::super::setup;\nfn f() { crate::cli::main() }";
    assert_eq!(upward_imports(Path::new("host/process.rs"), source), ["local", "cli", "setup"]);
    assert!(upward_imports(Path::new("cli/label.rs"), source).is_empty());
}
