//! The verbs that users of rbd and kubectl type. They are added to the whole command tree, so that a new command has
//! them too.

use clap::Command;

/// Adds `ls` to every `list`, and `rm` to every `delete` and `remove`, which also stand for each other. So do `add`
/// and `create`, unless a command has both.
pub(crate) fn add(command: Command) -> Command {
    let has_both = ["add", "create"].iter().all(|name| command.find_subcommand(name).is_some());
    command.mut_subcommands(|verb| {
        add(match verb.get_name() {
            "list" => verb.visible_alias("ls"),
            "delete" => verb.visible_alias("rm").alias("remove"),
            "remove" => verb.visible_alias("rm").alias("delete"),
            "add" if !has_both => verb.alias("create"),
            "create" if !has_both => verb.alias("add"),
            _ => verb,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the aliases below `command`, and returns how many it checked.
    fn check(command: &Command) -> usize {
        let mut checked = 0;
        for verb in command.get_subcommands() {
            let aliases: &[&str] = match verb.get_name() {
                "list" => &["ls"],
                "delete" | "remove" => &["rm", "delete", "remove"],
                "add" | "create" => &["add", "create"],
                _ => &[],
            };
            for alias in aliases {
                let found = command.find_subcommand(alias).map(Command::get_name);
                assert_eq!(found, Some(verb.get_name()), "{} {alias}", command.get_name());
            }
            checked += aliases.len() + check(verb);
        }
        checked
    }

    #[test]
    fn every_common_verb_has_its_aliases() {
        let checked = check(&crate::cli::command());
        assert!(checked >= 50, "only {checked} aliases were checked");
    }
}
