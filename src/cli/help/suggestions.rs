//! What users of other storage systems mean by words that pflex lacks. The parser suggests only similar spellings.

use clap::Command;

/// Commands and flags by their other names. One is suggested only where it exists.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("sds", &["server", "servers", "osd"]),
    ("sdc", &["client", "clients"]),
    ("device", &["disk", "disks", "drive"]),
    ("volume", &["image", "lun"]),
    ("show", &["info", "get", "describe", "inspect", "status"]),
    ("restore", &["rollback", "revert"]),
    ("resize", &["extend", "expand", "grow"]),
    ("--copies", &["--replicas", "--replica", "--replication"]),
    ("--yes", &["--assume-yes", "--no-confirm"]),
];

/// Returns the advice for a word that `command`, whose path is `path`, does not know.
pub(super) fn advice(command: &Command, path: &str, word: &str) -> Option<String> {
    let fixed = match (path, word) {
        ("pflex", "console" | "dashboard" | "ui") => {
            "`pflex up` prints a new login link for a local cluster; a host serves its console at \
             https://127.0.0.1:5000"
        }
        ("pflex", "log" | "logs") => {
            "the daemons' logs are in `journalctl -u 'pflex-*'`, or after `pflex up` in \
             ~/.local/share/pflex/local/*/log; `pflex event list` has the cluster's events"
        }
        (_, "--json" | "--yaml" | "--csv" | "--wide") => return Some(format!("did you mean `-o {}`?", &word[2..])),
        _ => {
            let (wanted, _) = SYNONYMS.iter().find(|(_, others)| others.contains(&word))?;
            return match wanted.strip_prefix("--") {
                Some(flag) => command
                    .get_arguments()
                    .any(|arg| arg.get_long() == Some(flag))
                    .then(|| format!("did you mean `{wanted}`?")),
                None => command.find_subcommand(wanted).map(|_| format!("did you mean `{path} {wanted}`?")),
            };
        }
    };
    Some(fixed.to_owned())
}
