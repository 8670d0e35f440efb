//! Checks a daemon's configuration without starting it.
//!
//! The check uses the daemon's own parser, so the two cannot disagree. [`key_lines`] finds line numbers,
//! [`problem_messages`] formats errors, and [`warnings`] reports valid settings that look wrong on this host.

mod key_lines;
mod problem_messages;
mod warnings;

use std::{fmt, path::Path};

use pflex_mdm::daemon::{MdmConfig, MdmConfigFile};
use serde::de::DeserializeOwned;
use toml::Table;

use super::{Role, Settings, config_keys};
pub(super) use key_lines::KeyLines;
pub(crate) use problem_messages::Problem;
pub(super) use problem_messages::deserialize_table;
pub(crate) use warnings::unreachable_name;

/// Returns all problems in `text`, the content of `path`, and the role, which is guessed if none is given.
pub(crate) fn check(path: &Path, text: &str, role: Option<Role>) -> (Option<Role>, Vec<Problem>) {
    let table = match text.parse::<Table>() {
        Ok(table) => table,
        Err(error) => return (role, vec![Problem::syntax(text, &error)]),
    };
    let Some(role) = role.or_else(|| guess_role(path, &table)) else {
        let what = "cannot tell which daemon this file is for; give --role mdm, sds, sdc or mgmt";
        return (None, vec![Problem::at(&KeyLines::default(), "", what)]);
    };
    let settings = match Settings::from_text(role.as_str(), path, text).and_then(Settings::take_common_keys) {
        Ok(settings) => settings,
        Err(problem) => return (Some(role), vec![problem]),
    };
    let mut problems = match role {
        Role::Mdm => errors(&settings, |file: MdmConfigFile| MdmConfig::try_from(file)),
        Role::Sds => errors(&settings, pflex_sds::daemon::ConfigFile::validate),
        Role::Sdc => errors(&settings, pflex_sdc::daemon::ConfigFile::validate),
        Role::Mgmt => errors(&settings, pflex_mgmt::ConfigFile::validate),
    };
    problems.extend(warnings::collect(&settings));
    problems.sort_by_key(|problem| problem.line);
    (Some(role), problems)
}

fn errors<T: DeserializeOwned, C, E: fmt::Display>(
    settings: &Settings,
    validate: impl FnOnce(T) -> Result<C, E>,
) -> Vec<Problem> {
    match deserialize_table(&settings.table, &settings.source).map(validate) {
        Ok(Ok(_)) => Vec::new(),
        Ok(Err(error)) => vec![Problem::from_validation(&settings.source, error)],
        Err(problems) => problems,
    }
}

/// Guesses which daemon a configuration file is for: by the file name's prefix, or else by which daemon recognises the
/// most keys.
fn guess_role(path: &Path, table: &Table) -> Option<Role> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let known = |role| {
        let keys = match role {
            Role::Mdm => config_keys::field_names::<MdmConfigFile>(),
            Role::Sds => config_keys::field_names::<pflex_sds::daemon::ConfigFile>(),
            Role::Sdc => config_keys::field_names::<pflex_sdc::daemon::ConfigFile>(),
            Role::Mgmt => config_keys::field_names::<pflex_mgmt::ConfigFile>(),
        };
        keys.iter().filter(|key| table.contains_key(**key)).count()
    };
    let mut roles = Role::ALL;
    roles.sort_by_key(|role| known(*role));
    let [.., second, best] = roles;
    let by_keys = (known(best) > known(second)).then_some(best);
    roles.into_iter().find(|role| name.starts_with(role.as_str())).or(by_keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "name = \"a\"\nmdm = [\"node1:8001\", \"[fd00::1]:8001\"]\ndata_dir = \"/x\"\n";

    fn problem_lines(role: Role, rest: &str) -> Vec<String> {
        let (_, problems) = check(Path::new("f.toml"), &format!("{HEAD}{rest}"), Some(role));
        problems.iter().map(|problem| format!("{} {problem}", problem.line.unwrap_or_default())).collect()
    }

    #[test]
    fn a_problem_names_its_line_key_and_fix() {
        for (role, rest, place, advice) in [
            (Role::Sdc, "managment = \"[::1]:1\"", "4 `managment`", "did you mean `management`"),
            (Role::Sdc, "tls-mode = \"use\"", "4 `tls-mode`", "did you mean `tls_mode`"),
            (Role::Sdc, "\nio_deadline_s = \"60\"", "5 `io_deadline_s`", "without quotes"),
            (Role::Sdc, "io_deadline_s = 0\ndata_threads = 0", "4 `io_deadline_s`", "at least 1"),
            (Role::Sdc, "nbd = \"::1:8005\"", "4 `nbd`", "[fd00::1]:8001"),
            (Role::Sdc, "nbd: here", "4 `nbd`", "key = \"text\""),
            (Role::Sdc, "nbd = “a:1”", "4 `nbd`", "plain quotes"),
            (Role::Sdc, "name = \"b\"", "4 `name`", "each key once"),
            (Role::Sdc, "data_plane = \"half\"", "4 `data_plane`", "integrity"),
            (Role::Sdc, "control = \"[::1]:1\"\nnbd = \"[::1]:1\"", "5 `nbd`", "its own port"),
            (Role::Sds, "[device]\npath = \"/a\"", "4 `device`", "double brackets"),
            (Role::Sds, "device = [1]", "4 `device[0]`", "a section with keys of its own"),
            (Role::Sds, "[[device]]\npath = \"/a\"\n[[device]]\nsparse = true", "6 `device[1]`", "`path` is missing"),
            (Role::Sds, "[[device]]\npath = \"/a\"\n[[device]]\npath = \"/a\"", "7 `device[1].path`", "twice"),
            (Role::Sds, "[[device]]\npath = \"/a\"\nsize_bytes = 16", "6 `device[0].size_bytes`", "at least"),
            (Role::Sds, "[[device]]\npath = \"/a\"\ncontrol = \"a:1\"", "6 `device[0].control`", "above the first"),
        ] {
            let reported = problem_lines(role, rest);
            assert!(
                reported.len() == 1 && reported[0].starts_with(place) && reported[0].contains(advice),
                "{rest}: {reported:?}"
            );
        }
    }

    #[test]
    fn several_mistakes_are_reported_at_once() {
        let reported = problem_lines(Role::Sdc, "nbdd = 1\nfull_wait_s = -1\nnbd_own_user_only = \"yes\"");
        assert_eq!(reported.iter().map(|line| &line[..1]).collect::<Vec<_>>(), ["4", "5", "6"]);
    }

    #[test]
    fn sizes_may_have_units() {
        let text = format!("{HEAD}[[device]]\npath = \"/a\"\nsize_bytes = \"2 GiB\"");
        let file: pflex_sds::daemon::ConfigFile =
            Settings::from_text("sds", Path::new("f"), &text).unwrap().parse().unwrap();
        assert_eq!(file.device[0].size_bytes, 2 << 30);
    }

    /// Also checks each example configuration with all its commented-out settings enabled.
    #[test]
    fn the_examples_of_the_package_are_valid() {
        for (role, text) in [
            (Role::Mdm, include_str!("../../../deploy/mdm.toml")),
            (Role::Mdm, include_str!("../../../deploy/mdm-join.toml")),
            (Role::Sds, include_str!("../../../deploy/sds.toml")),
            (Role::Sdc, include_str!("../../../deploy/sdc.toml")),
            (Role::Mgmt, include_str!("../../../deploy/mgmt.toml")),
        ] {
            let is_setting = |line: &&str| line.parse::<Table>().is_ok();
            let all: Vec<_> =
                text.lines().map(|line| line.strip_prefix("# ").filter(is_setting).unwrap_or(line)).collect();
            for text in [text, &all.join("\n")] {
                let (guessed, problems) = check(Path::new("config.toml"), text, None);
                assert_eq!(guessed, Some(role));
                assert!(problems.iter().all(|problem| problem.is_warning), "{role}: {problems:?}");
            }
        }
    }
}
