//! Checks the documentation against the repository: links resolve, named source files exist, `pflex` commands parse,
//! and the table of settings matches the source.

use std::{
    collections::{HashMap, HashSet},
    fs,
    panic::{self, UnwindSafe},
    path::{Path, PathBuf},
    process::Command,
};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// The directories that a source path in a documentation page may be relative to.
const PATH_ROOTS: &[&str] =
    &["", "mdm-raft/core/src", "mdm-raft/raft/src", "mdm-raft/service/src", "sds/src", "sdc/src"];
/// Each documentation check must find at least this many links, paths or commands, so that it cannot pass vacuously.
const MIN_CHECKED: usize = 51;

/// Returns the path and text of every Markdown page of the documentation.
fn pages() -> Vec<(PathBuf, String)> {
    let mut paths: Vec<_> = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "deploy/README.md"]
        .map(|name| Path::new(ROOT).join(name))
        .into();
    for folder in ["docs", "docs/dev", "docs/guides", "docs/reference", "docs/runbooks", "docs/troubleshooting"] {
        let files = fs::read_dir(Path::new(ROOT).join(folder)).unwrap().map(|entry| entry.unwrap().path());
        paths.extend(files.filter(|path| path.extension().is_some_and(|extension| extension == "md")));
    }
    paths.into_iter().map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

/// Returns each substring between `open` and the next `close`.
fn between<'a>(text: &'a str, open: &str, close: &str) -> Vec<&'a str> {
    text.split(open).skip(1).filter_map(|rest| rest.split_once(close)).map(|(inside, _)| inside).collect()
}

/// Returns the inline code spans of Markdown text that has no code blocks.
fn code_spans(prose: &str) -> impl Iterator<Item = &str> {
    prose.split('`').skip(1).step_by(2)
}

/// Returns Markdown text without its fenced code blocks.
fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

/// Returns the link anchor of each heading in a Markdown page.
fn anchors(text: &str) -> Vec<String> {
    let headings = text.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    headings
        .map(|heading| {
            let slug = heading
                .to_lowercase()
                .chars()
                .filter(|c| c.is_alphanumeric() || " -_".contains(*c))
                .collect::<String>();
            slug.replace(' ', "-")
        })
        .collect()
}

/// Fails on any error, or if fewer than `minimum` items were checked: an empty search proves nothing.
fn assert_no_errors(checked: usize, minimum: usize, errors: &[String]) {
    assert!(checked >= minimum, "only {checked} were found, expected at least {minimum}");
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

type Pages = [(PathBuf, String)];

#[test]
fn links_resolve() {
    check_links(&pages());
}

#[test]
fn files_that_are_named_exist() {
    check_file_names(&pages());
}

#[test]
fn commands_parse() {
    check_commands(&pages());
}

#[test]
fn the_settings_table_matches_the_source() {
    check_settings(&settings_source(), &settings_page());
}

#[test]
fn each_check_fails_on_empty_input_and_on_a_planted_mistake() {
    fn failure(check: impl FnOnce() + UnwindSafe) -> String {
        *panic::catch_unwind(check).expect_err("the check passed").downcast::<String>().unwrap()
    }
    let checks = [
        (check_links as fn(&Pages), "[a](no-such-page.md) ", "broken link no-such-page.md"),
        (check_file_names, "`sds/src/no_such_file.rs` ", "missing file sds/src/no_such_file.rs"),
        (check_commands, "`pflex no-such-command` ", "pflex no-such-command"),
    ];
    for (check, mistake, message) in checks {
        assert!(failure(|| check(&[])).starts_with("only 0 were found"));
        let page = (Path::new(ROOT).join("README.md"), mistake.repeat(MIN_CHECKED));
        assert!(failure(|| check(&[page])).contains(message));
    }
    assert!(failure(|| check_settings("", &settings_page())).starts_with("only 0 were found"));
    assert!(failure(|| check_settings(&settings_source(), "")).contains("has no row"));
}

fn check_links(pages: &Pages) {
    let mut anchors_of = HashMap::new();
    let mut errors = Vec::new();
    let mut checked = 0;
    for (page, text) in pages {
        for link in between(&prose(text), "](", ")") {
            if link.contains("://") {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let resolves = target.exists()
                && (anchor.is_empty()
                    || anchors_of
                        .entry(target)
                        .or_insert_with_key(|target: &PathBuf| anchors(&fs::read_to_string(target).unwrap()))
                        .iter()
                        .any(|name| name == anchor));
            checked += 1;
            if !resolves {
                errors.push(format!("{}: broken link {link}", page.display()));
            }
        }
    }
    assert_no_errors(checked, MIN_CHECKED, &errors);
}

fn check_file_names(pages: &Pages) {
    let mut errors = Vec::new();
    let mut checked = 0;
    for (page, text) in pages {
        for name in code_spans(&prose(text)).filter(|name| name.contains('/') && name.ends_with(".rs")) {
            checked += 1;
            if !PATH_ROOTS.iter().any(|from| Path::new(ROOT).join(from).join(name).exists()) {
                errors.push(format!("{}: missing file {name}", page.display()));
            }
        }
    }
    assert_no_errors(checked, MIN_CHECKED, &errors);
}

/// Appends `--help` to each command, so that its arguments are parsed but it does not run.
fn check_commands(pages: &Pages) {
    let mut errors = Vec::new();
    let mut tried = 0;
    let mut seen = HashSet::new();
    for (page, text) in pages {
        let blocks: String = text.split("```").skip(1).step_by(2).collect();
        let typed = blocks.lines().filter_map(|line| line.strip_prefix("$ pflex "));
        let prose = prose(text);
        let spans = between(&prose, "`pflex ", "`").into_iter().filter(|span| !span.contains(['|', '<', '.']));
        for line in typed.chain(spans) {
            let line = line.split(" #").next().unwrap_or_default().trim();
            tried += 1;
            if !seen.insert(line.to_owned()) {
                continue;
            }
            let words = line.split_whitespace().take_while(|word| *word != "|");
            let output = Command::new(env!("CARGO_BIN_EXE_pflex")).args(words).arg("--help").output().unwrap();
            if !output.status.success() {
                let why = String::from_utf8_lossy(&output.stderr);
                errors.push(format!("{}: pflex {line}: {}", page.display(), why.lines().next().unwrap_or_default()));
            }
        }
    }
    assert_no_errors(tried, MIN_CHECKED, &errors);
}

fn settings_source() -> String {
    fs::read_to_string(Path::new(ROOT).join("mdm-raft/core/src/state/model/cluster/settings.rs")).unwrap()
}

fn settings_page() -> String {
    fs::read_to_string(Path::new(ROOT).join("docs/reference/settings.md")).unwrap().replace(',', "")
}

fn check_settings(source: &str, page: &str) {
    let mut errors = Vec::new();
    let mut found = 0;
    // A setting's definition looks like this: `RebuildDelay = "rebuild.delay_ms", 600_000, 0..=604_800_000,`
    for line in source.lines().filter(|line| line.starts_with("    ") && line.contains("..=") && line.contains(" = \""))
    {
        let (key, numbers) = line.split_once('"').unwrap().1.split_once("\", ").unwrap();
        let numbers = numbers.replace('_', "");
        let (default, bounds) = numbers.trim_end_matches(',').split_once(", ").unwrap();
        let row = format!("| `{key}` | {default} | {} |", bounds.replace("..=", " to "));
        if !page.contains(&row) {
            errors.push(format!("docs/reference/settings.md has no row {row}"));
        }
        found += 1;
    }
    assert_no_errors(found, 11, &errors);
}
