//! Finds the fallbacks for daemons of the previous release that have expired. CONTRIBUTING.md describes their mark.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// A comment that begins with this is a mark. It continues with `after MAJOR.MINOR: REASON`.
const MARK: &str = "// Expires ";
/// The scan must find at least this many sources, so that it cannot pass vacuously.
const MIN_SOURCES: usize = 500;

/// A major and a minor version.
type Version = (u32, u32);

/// Returns the Rust sources below `folder`, without those of builds and hidden folders.
pub(super) fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type().unwrap().is_dir() && name != "target" && !name.starts_with('.') {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}

/// Returns the last version that needs a fallback, given the text after [`MARK`]; `None` if that is malformed.
fn last_version(text: &str) -> Option<Version> {
    let (version, reason) = text.strip_prefix("after ")?.split_once(": ")?;
    let (major, minor) = version.split_once('.').filter(|_| !reason.trim().is_empty())?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Describes each mark below `root` that is malformed, or has expired in version `now`.
fn problems(root: &Path, now: Version) -> Vec<String> {
    let mut problems = Vec::new();
    for path in sources(root) {
        for (number, line) in (1..).zip(fs::read_to_string(&path).unwrap().lines()) {
            let Some(text) = line.trim_start().strip_prefix(MARK) else { continue };
            let problem = match last_version(text) {
                Some(last) if last >= now => continue,
                Some(_) => "the fallback has expired; delete it and its tests",
                None => "the mark is malformed; write `// Expires after MAJOR.MINOR: REASON`",
            };
            problems.push(format!("{}:{number}: {problem}", path.strip_prefix(root).unwrap().display()));
        }
    }
    problems
}

#[test]
fn no_fallback_has_expired() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let now = (env!("CARGO_PKG_VERSION_MAJOR").parse().unwrap(), env!("CARGO_PKG_VERSION_MINOR").parse().unwrap());
    assert!(sources(root).len() >= MIN_SOURCES);
    let problems = problems(root, now);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn expired_and_malformed_marks_are_found() {
    let root = tempfile::tempdir().unwrap();
    let marks = ["after 0.9: old", "after 0.10: current", "after 1.0: later", "after 0.10.0: patch", "after 0.10:"];
    fs::create_dir(root.path().join("src")).unwrap();
    fs::write(root.path().join("src/lib.rs"), marks.map(|text| format!("    {MARK}{text}\n")).concat()).unwrap();
    let problems = problems(root.path(), (0, 10));
    assert_eq!(
        problems.iter().map(|problem| problem.split_once(';').unwrap().0).collect::<Vec<_>>(),
        [
            "src/lib.rs:1: the fallback has expired",
            "src/lib.rs:4: the mark is malformed",
            "src/lib.rs:5: the mark is malformed"
        ]
    );
}
