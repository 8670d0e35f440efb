//! Groups the commands of `pflex --help` by task, and makes commands that are easily confused point to one another.

use std::fmt::Write as _;

use clap::Command;

/// Everyday commands come first.
const GROUPS: &[(&str, &[&str])] = &[
    ("Everyday", &["up", "down", "status", "volume", "snapshot", "top"]),
    ("Set up a cluster", &["setup", "node", "cluster", "mdm", "sds", "device", "sdc", "host", "gateway", "mgmt"]),
    ("Organise storage", &["pool", "domain", "fault-set", "label", "settings"]),
    ("Keep the configuration in a file", &["export", "diff", "apply"]),
    ("Protect data", &["schedule", "backup", "replication", "peer"]),
    (
        "Diagnose",
        &[
            "why",
            "health",
            "event",
            "alert",
            "dashboards",
            "topology",
            "rebuild",
            "pg",
            "links",
            "limits",
            "bench",
            "log-level",
            "support-bundle",
        ],
    ),
    ("Control access", &["context", "login", "logout", "whoami", "user", "key", "project", "token"]),
    ("Other", &["attachd", "config", "completions", "man-pages", "version"]),
];

/// Sets of commands with similar names, each with what sets it apart.
const NEIGHBOURS: &[&[(&str, &str)]] = &[
    &[
        ("pflex status", "the whole cluster on one screen"),
        ("pflex health", "one row for each component"),
        ("pflex cluster status", "the MDMs' members, leader and term, as JSON"),
    ],
    &[("pflex node", "the hosts that run pflex"), ("pflex host", "the hosts that attach volumes over NVMe/TCP")],
    &[("pflex export", "the cluster's configuration"), ("pflex volume export", "the data of a snapshot")],
    &[("pflex backup", "the data of volumes"), ("pflex cluster backup", "the MDMs' metadata, in a file")],
    &[
        ("pflex token", "the IO tokens that clients get automatically"),
        ("pflex key", "API keys for programs"),
        ("pflex cluster join-token", "single-use tokens with which a process joins"),
    ],
];

pub(crate) fn add(program: Command) -> Command {
    let width = program.get_subcommands().map(|it| it.get_name().len()).max().unwrap_or_default();
    // The examples come before the long list of commands. Manual pages keep them with the other notes.
    let notes = program.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (examples, rest) = notes.split_once("\n\n").unwrap_or((&notes, ""));
    let mut template = format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{examples}\n");
    for (task, names) in GROUPS {
        let _ = writeln!(template, "\n{task}:");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {:width$}  {about}", command.get_name());
        }
    }
    name_neighbours(program.help_template(template + "\nOptions:\n{options}\n\n" + rest), "pflex")
}

fn name_neighbours(mut command: Command, path: &str) -> Command {
    if let Some(set) = NEIGHBOURS.iter().find(|set| set.iter().any(|(own, _)| *own == path)) {
        let mut help = command.get_after_help().map(ToString::to_string).unwrap_or_default() + "\n\nSee also:";
        for (other, about) in set.iter().filter(|(other, _)| *other != path) {
            let _ = write!(help, "\n  {other}: {about}");
        }
        command = command.after_help(help);
    }
    command.mut_subcommands(|verb| {
        let path = format!("{path} {}", verb.get_name());
        name_neighbours(verb, &path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let mut program = crate::cli::command();
        let mut commands: Vec<_> = program.get_subcommands().map(|it| it.get_name().to_owned()).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped);
        let help = program.render_long_help().to_string();
        assert!(
            help.contains("\nEveryday:\n  up ") && help.contains("--timeout") && help.contains("Exit status"),
            "{help}"
        );
        assert!(help.rfind("Examples:").unwrap() < help.find("Everyday:").unwrap(), "{help}");
    }

    #[test]
    fn neighbours_name_one_another() {
        let program = crate::cli::command();
        for set in NEIGHBOURS {
            for (path, _) in *set {
                let command = path.split(' ').skip(1).try_fold(&program, |parent, name| parent.find_subcommand(name));
                let help = command.and_then(Command::get_after_help).expect(path).to_string();
                assert!(set.iter().all(|(other, _)| help.contains(other)), "{path}: {help}");
            }
        }
    }
}
