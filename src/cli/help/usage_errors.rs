//! Formats clap's usage errors as one line, like all other errors: the problem, then where to find help. Help and
//! version texts are printed unchanged.

use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};

use super::suggestions;
use crate::base::error::{Exit, one_line};

pub(crate) fn report(error: &clap::Error) -> ExitCode {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // Ignore a failure to print the help text, such as a closed pipe.
            drop(error.print());
            ExitCode::SUCCESS
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            drop(error.print());
            ExitCode::from(Exit::Usage as u8)
        }
        _ => {
            eprintln!("{}", describe(error));
            ExitCode::from(Exit::Usage as u8)
        }
    }
}

fn describe(error: &clap::Error) -> String {
    let unknown = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        _ => None,
    };
    line(&error.render().to_string(), unknown.map(ToString::to_string).as_deref())
}

/// Joins clap's error and tips into one line. Of the usage paragraph, only the command path is kept, for the `--help`
/// hint. Advice for the `unknown` word replaces the tips.
fn line(rendered: &str, unknown: Option<&str>) -> String {
    let mut message = Vec::new();
    let mut tips = Vec::new();
    let mut path = "pflex".to_owned();
    for paragraph in rendered.split("\n\n") {
        let text = one_line(paragraph);
        if let Some(usage) = text.strip_prefix("Usage: ") {
            let words = usage.split(' ').take_while(|word| word.starts_with(|c: char| c.is_ascii_lowercase()));
            path = words.collect::<Vec<_>>().join(" ");
        } else if text.starts_with("For more information") {
        } else if let Some(tip) = text.strip_prefix("tip: ") {
            tips.push(tip.replace(" tip: ", "; "));
        } else {
            message.push(text);
        }
    }
    let advice = unknown.and_then(|word| {
        let program = crate::cli::command();
        let command = path.split(' ').skip(1).try_fold(&program, |parent, name| parent.find_subcommand(name))?;
        suggestions::advice(command, &path, word)
    });
    message.extend(advice.map_or(tips, |advice| vec![advice]));
    message.push(format!("see `{path} --help`"));
    message.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paragraphs_become_one_line() {
        let rendered = "error: the following required arguments were not provided:\n  --size <SIZE>\n\n\
                        Usage: pflex volume create --size <SIZE> <NAME>\n\nFor more information, try '--help'.\n";
        assert_eq!(
            line(rendered, None),
            "error: the following required arguments were not provided: --size <SIZE>; see `pflex volume create --help`"
        );
    }

    #[test]
    fn the_words_of_other_systems_lead_to_ours() {
        let error = |typed: &str| {
            let words = ["pflex"].into_iter().chain(typed.split(' '));
            describe(&crate::cli::command().try_get_matches_from(words).unwrap_err())
        };
        for (typed, advice) in [
            ("server list", "`pflex sds`"),
            ("client list", "`pflex sdc`"),
            ("disk list", "`pflex device`"),
            ("console", "login link"),
            ("logs", "journalctl"),
            ("pool create p --replicas 3", "`--copies`"),
            ("volume info db", "`pflex volume show`"),
            ("snapshot rollback db@a", "`pflex snapshot restore`"),
            ("volume list --json", "`-o json`"),
        ] {
            let line = error(typed);
            assert!(line.contains(advice) && !line.contains("similar") && !line.contains("-- --"), "{typed}: {line}");
        }
        assert!(!error("volume list --replicas 3").contains("--copies"), "that command has no such flag");
    }

    #[test]
    fn tips_are_kept() {
        let rendered = "error: unrecognized subcommand 'volum'\n\n  tip: a similar subcommand exists: 'volume'\n\n\
                        Usage: pflex [OPTIONS] <COMMAND>\n\nFor more information, try '--help'.\n";
        assert_eq!(
            line(rendered, None),
            "error: unrecognized subcommand 'volum'; a similar subcommand exists: 'volume'; see `pflex --help`"
        );
    }
}
