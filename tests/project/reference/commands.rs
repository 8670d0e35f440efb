//! The page of commands, from the definitions that also make `--help`.

use clap::{Arg, Command};

use super::{escaped, table};

const HEAD: &str = "\
# Commands

Every command, as its `--help` describes it. [Sizes, times and text](input.md) has the syntax of values.
`make reference` generates this page from the source.
";

#[test]
fn the_page_is_up_to_date() {
    let mut program = pflex_cli::command().disable_help_subcommand(true);
    program.build();
    // `status` has no flag of its own that selects a cluster.
    let status = program.find_subcommand("status").unwrap();
    let common: Vec<_> = status.get_arguments().filter(|arg| arg.is_global_set()).map(argument_row).collect();

    let mut commands: Vec<_> = subcommands(&program).collect();
    commands.sort_by_key(|command| command.get_name());
    let index = commands.iter().map(|it| [format!("[{0}](#pflex-{0})", it.get_name()), text(it.get_about())]);
    let mut page = HEAD.to_owned() + &table(["command", "purpose"], index);
    page += "\n## Common flags\n\n`--mdm` and `--context` apply to the commands that call a cluster.\n";
    page += &table(["flag", "meaning"], common.clone());
    page += &notes(&program);
    page.extend(commands.iter().map(|command| section(command, "pflex", &common)));
    super::check_page("commands.md", &page);
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|verb| !verb.is_hide_set())
}

fn section(command: &Command, parent: &str, common: &[[String; 2]]) -> String {
    let path = format!("{parent} {}", command.get_name());
    let level = if parent == "pflex" { "##" } else { "###" };
    let about = escaped(&text(command.get_long_about().or(command.get_about())));
    let mut page = format!("\n{level} {path}\n\n{about}\n");
    let shown = command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help");
    let rows: Vec<_> = shown.map(argument_row).filter(|row| !common.contains(row)).collect();
    if !rows.is_empty() {
        page += &format!("\n```\n{}\n```\n", command.clone().render_usage());
    }
    page += &table(["argument", "meaning"], rows);
    page += &notes(command);
    page.extend(subcommands(command).map(|verb| section(verb, &path, common)));
    page
}

fn argument_row(arg: &Arg) -> [String; 2] {
    let short = arg.get_short().filter(|_| arg.get_long().is_some()).map(|it| format!("-{it}, ")).unwrap_or_default();
    let mut facts = vec![text(arg.get_long_help().or(arg.get_help()))];
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values().into_iter().filter(|it| !it.is_hide_set());
        let values: Vec<_> = values.map(|it| format!("`{}`", it.get_name())).collect();
        let defaults: Vec<_> = arg.get_default_values().iter().map(|it| format!("`{}`", it.display())).collect();
        if !values.is_empty() && !arg.is_hide_possible_values_set() {
            facts.push(format!("[values: {}]", values.join(", ")));
        }
        if !defaults.is_empty() && !arg.is_hide_default_value_set() {
            facts.push(format!("[default: {}]", defaults.join(", ")));
        }
    }
    facts.extend(arg.get_env().filter(|_| !arg.is_hide_env_set()).map(|it| format!("[variable: {}]", it.display())));
    [format!("`{short}{arg}`"), facts.join(" ")]
}

/// Renders the examples and remarks that follow a command's help, with their layout.
fn notes(command: &Command) -> String {
    let notes = command.get_after_long_help().or(command.get_after_help());
    notes.map(|notes| format!("\n```\n{notes}\n```\n")).unwrap_or_default()
}

fn text(help: Option<&clap::builder::StyledStr>) -> String {
    help.map(ToString::to_string).unwrap_or_default()
}
