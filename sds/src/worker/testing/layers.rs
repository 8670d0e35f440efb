//! Checks that the folders of `worker` import one another only in the order that `worker/mod.rs` lists.

use std::{fs, path::Path};

/// Returns the folders in the numbered list of the module's header, from the bottom.
fn layers() -> Vec<&'static str> {
    let lines = include_str!("../mod.rs").lines().filter_map(|line| line.strip_prefix("//! "));
    let items = lines.filter(|line| line.starts_with(|c: char| c.is_ascii_digit()));
    items.flat_map(|item| item.split(':').next().unwrap().split('`').skip(1).step_by(2)).collect()
}

/// Returns the module path and the text of each file below `dir` that is not a test.
fn sources(dir: &Path, module: &[String]) -> Vec<(Vec<String>, String)> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_stem().unwrap().to_str().unwrap();
        let child = [module, &[name.to_owned()]].concat();
        match name {
            "testing" | "tests" => {}
            "mod" => found.push((module.to_vec(), fs::read_to_string(&path).unwrap())),
            _ if path.is_dir() => found.extend(sources(&path, &child)),
            _ => found.push((child, fs::read_to_string(&path).unwrap())),
        }
    }
    found
}

/// Returns the paths in a file's product code, with the braces of `use` expanded.
fn paths(source: &str) -> Vec<Vec<String>> {
    let product = source.lines().take_while(|line| !(line.contains("mod ") && line.ends_with("tests {")));
    let code = product.map(|line| line.split("//").next().unwrap()).collect::<Vec<_>>().join("\n");
    let mut found = Vec::new();
    let mut prefixes = vec![String::new()];
    let mut path = String::new();
    for c in code.chars() {
        if c.is_alphanumeric() || "_:*".contains(c) {
            path.push(c);
            continue;
        }
        let whole = format!("{}{path}", prefixes.last().unwrap());
        if c == '{' && path.ends_with("::") {
            prefixes.push(whole);
        } else if !path.is_empty() {
            found.push(whole.split("::").map(str::to_owned).collect());
        }
        if c == '}' && prefixes.len() > 1 {
            prefixes.pop();
        }
        path.clear();
    }
    found
}

/// Returns what the file of `module` takes from a higher layer, or through the re-exports of `worker`.
fn backward_imports(module: &[String], source: &str) -> Vec<String> {
    let layers = layers();
    let own = layers.iter().position(|layer| *layer == module[1]).expect("every folder is in the list");
    let absolute = |path: Vec<String>| match path.iter().take_while(|part| *part == "super").count() {
        0 => (path[0] == "crate").then(|| path[1..].to_vec()),
        up => Some([&module[..module.len() - up], &path[up..]].concat()),
    };
    let targets = paths(source).into_iter().filter_map(absolute).filter(|path| path.len() > 1 && path[0] == "worker");
    // Only code under `cfg(test)` can name `testing`.
    let backward = targets.filter(|path| path[1] != "testing" && !layers[..=own].contains(&path[1].as_str()));
    backward.map(|path| format!("{} imports {}", module.join("::"), path.join("::"))).collect()
}

#[test]
fn no_folder_imports_from_a_higher_layer() {
    let files = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/worker"), &["worker".to_owned()]);
    assert!(files.len() > 50, "only {} files were found", files.len());
    let in_folders = files.iter().filter(|(module, _)| module.len() > 1);
    assert_eq!(Vec::from_iter(in_folders.flat_map(|(module, text)| backward_imports(module, text))), [""; 0]);
}

#[test]
fn a_planted_backward_import_is_found() {
    let found = |source| backward_imports(&["worker", "pg", "table"].map(str::to_owned), source);
    let nested = "use crate::{\n    store::Store,\n    worker::{context::env::Env, peers::{links::Links}},\n};\n";
    assert_eq!(found(nested), ["worker::pg::table imports worker::peers::links::Links"]);
    assert_eq!(found("fn f() { super::super::gc::purge::run(); }\n").len(), 1);
    assert_eq!(found("use crate::worker::WorkerConfig;\n").len(), 1);
    assert_eq!(found("use super::replica::LocalReplica; // crate::worker::gc\n"), [""; 0]);
}
