//! The documents against what there is: links lead somewhere, named files exist, commands can be typed, and the table of
//! settings is the source's. What a document says beyond that is for people to check.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{
    fs,
    panic::{self, UnwindSafe},
    path::{Path, PathBuf},
    process::Command,
};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// A file is named from the root, or from the crate that its section is about.
const NAMED_FROM: &[&str] = &["", "mdm-raft/src", "sds/src", "sdc/src"];
/// The documents have more links, more file names and more commands than this.
const MINIMUM: usize = 51;

/// Every page: where it is, and its text.
fn pages() -> Vec<(PathBuf, String)> {
    let mut paths: Vec<_> =
        ["README.md", "CONTRIBUTING.md", "deploy/README.md"].map(|name| Path::new(ROOT).join(name)).into();
    for folder in ["docs", "docs/dev", "docs/runbooks"] {
        let files = fs::read_dir(Path::new(ROOT).join(folder)).unwrap().map(|entry| entry.unwrap().path());
        paths.extend(files.filter(|path| path.extension().is_some_and(|extension| extension == "md")));
    }
    paths.into_iter().map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

/// What stands between `open` and `close`, each time.
fn between<'a>(text: &'a str, open: &str, close: &str) -> Vec<&'a str> {
    text.split(open).skip(1).filter_map(|rest| rest.split_once(close)).map(|(inside, _)| inside).collect()
}

/// The inline code spans of a text without code blocks.
fn code_spans(prose: &str) -> impl Iterator<Item = &str> {
    prose.split('`').skip(1).step_by(2)
}

/// The text without its blocks of code.
fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

/// The names that headings can be linked by.
fn anchors(text: &str) -> Vec<String> {
    let headings = text.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    headings
        .map(|heading| {
            let kept = heading
                .to_lowercase()
                .chars()
                .filter(|c| c.is_alphanumeric() || " -_".contains(*c))
                .collect::<String>();
            kept.replace(' ', "-")
        })
        .collect()
}

/// Fails if anything is wrong, or if fewer than `minimum` things were checked: a search that finds nothing proves nothing.
fn assert_all_right(checked: usize, minimum: usize, wrong: &[String]) {
    assert!(checked >= minimum, "only {checked} were found, expected at least {minimum}");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

type Pages = [(PathBuf, String)];

#[test]
fn links_lead_somewhere() {
    check_links(&pages());
}

#[test]
fn files_that_are_named_exist() {
    check_file_names(&pages());
}

#[test]
fn commands_can_be_typed() {
    check_commands(&pages());
}

#[test]
fn the_table_of_settings_is_the_sources() {
    check_settings(&settings_source(), &settings_page());
}

#[test]
fn each_check_fails_on_empty_input_and_on_a_planted_mistake() {
    fn failure(check: impl FnOnce() + UnwindSafe) -> String {
        *panic::catch_unwind(check).expect_err("the check passed").downcast::<String>().unwrap()
    }
    let checks = [
        (check_links as fn(&Pages), "[a](no-such-page.md) ", "nothing is at no-such-page.md"),
        (check_file_names, "`sds/src/no_such_file.rs` ", "there is no sds/src/no_such_file.rs"),
        (check_commands, "`pflex no-such-command` ", "pflex no-such-command"),
    ];
    for (check, mistake, message) in checks {
        assert!(failure(|| check(&[])).starts_with("only 0 were found"));
        let page = (Path::new(ROOT).join("README.md"), mistake.repeat(MINIMUM));
        assert!(failure(|| check(&[page])).contains(message));
    }
    assert!(failure(|| check_settings("", &settings_page())).starts_with("only 0 were found"));
    assert!(failure(|| check_settings(&settings_source(), "")).contains("has no row"));
}

fn check_links(pages: &Pages) {
    let (mut wrong, mut checked) = (Vec::new(), 0);
    for (page, text) in pages {
        for link in between(&prose(text), "](", ")") {
            if link.contains("://") {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let there = target.exists()
                && (anchor.is_empty()
                    || anchors(&fs::read_to_string(&target).unwrap()).iter().any(|name| name == anchor));
            checked += 1;
            if !there {
                wrong.push(format!("{}: nothing is at {link}", page.display()));
            }
        }
    }
    assert_all_right(checked, MINIMUM, &wrong);
}

fn check_file_names(pages: &Pages) {
    let (mut wrong, mut checked) = (Vec::new(), 0);
    for (page, text) in pages {
        for name in code_spans(&prose(text)).filter(|name| name.contains('/') && name.ends_with(".rs")) {
            checked += 1;
            if !NAMED_FROM.iter().any(|from| Path::new(ROOT).join(from).join(name).exists()) {
                wrong.push(format!("{}: there is no {name}", page.display()));
            }
        }
    }
    assert_all_right(checked, MINIMUM, &wrong);
}

/// With `--help` at its end a command does nothing, but what stands before that is parsed.
fn check_commands(pages: &Pages) {
    let (mut wrong, mut tried) = (Vec::new(), 0);
    for (page, text) in pages {
        let blocks: String = text.split("```").skip(1).step_by(2).collect();
        let typed = blocks.lines().filter_map(|line| line.strip_prefix("$ pflex "));
        let prose = prose(text);
        let spans = between(&prose, "`pflex ", "`").into_iter().filter(|span| !span.contains(['|', '<', '.']));
        for line in typed.chain(spans) {
            let line = line.split(" #").next().unwrap_or_default().trim();
            let words = line.split_whitespace().take_while(|word| *word != "|");
            let output = Command::new(env!("CARGO_BIN_EXE_pflex")).args(words).arg("--help").output().unwrap();
            tried += 1;
            if !output.status.success() {
                let why = String::from_utf8_lossy(&output.stderr);
                wrong.push(format!("{}: pflex {line}: {}", page.display(), why.lines().next().unwrap_or_default()));
            }
        }
    }
    assert_all_right(tried, MINIMUM, &wrong);
}

fn settings_source() -> String {
    fs::read_to_string(Path::new(ROOT).join("mdm-raft/src/state/model/cluster/settings.rs")).unwrap()
}

fn settings_page() -> String {
    fs::read_to_string(Path::new(ROOT).join("docs/settings.md")).unwrap().replace(',', "")
}

fn check_settings(source: &str, page: &str) {
    let (mut wrong, mut found) = (Vec::new(), 0);
    // RebuildDelay = "rebuild.delay_ms", 600_000, 0..=604_800_000,
    for line in source.lines().filter(|line| line.starts_with("    ") && line.contains("..=") && line.contains(" = \""))
    {
        let (key, numbers) = line.split_once('"').unwrap().1.split_once("\", ").unwrap();
        let numbers = numbers.replace('_', "");
        let (default, bounds) = numbers.trim_end_matches(',').split_once(", ").unwrap();
        let row = format!("| `{key}` | {default} | {} |", bounds.replace("..=", " to "));
        if !page.contains(&row) {
            wrong.push(format!("docs/settings.md has no row {row}"));
        }
        found += 1;
    }
    assert_all_right(found, 11, &wrong);
}
