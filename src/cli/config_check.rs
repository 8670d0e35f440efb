//! `pflex config check`: validates configuration files and prints one compiler-style line per problem.

use std::path::PathBuf;

use clap::Subcommand;

use crate::{
    args::options::Options,
    base::{
        error::{Exit, Failure},
        role::Role,
        text_file,
    },
    daemon::config_check::check,
    output::{self, Document, Format, Record},
};

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Validate a daemon's configuration without starting the daemon.
    #[command(after_help = "An error is something the daemon would reject; the exit status is then 2. A warning is\n\
                      something that looks wrong on this host, such as a missing disk. The daemon's environment\n\
                      variables and --set flags are not considered.\n\n\
                      Example:\n  pflex config check /etc/pflex/sds.toml")]
    Check {
        /// The configuration files.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// The daemon that they configure [default: inferred from each file's name or keys].
        #[arg(long, value_enum)]
        role: Option<Role>,
        /// Treat warnings as errors.
        #[arg(long)]
        strict: bool,
    },
}

pub(super) fn run(verb: Verb, options: &Options) -> Result<Exit, Failure> {
    let Verb::Check { files, role, strict } = verb;
    let mut exit = Exit::Done;
    let mut lines = String::new();
    let mut rows = Vec::new();
    for path in &files {
        let (role, problems) = check(path, &text_file::read("configuration", path)?, role);
        let file = path.display().to_string();
        for problem in &problems {
            let severity = if problem.is_warning { "warning" } else { "error" };
            let location = problem.line.map_or_else(|| file.clone(), |line| format!("{file}:{line}"));
            lines += &format!("{location}: {severity}: {problem}\n");
            let row =
                Record::new(location).hidden("file", &file).hidden("line", problem.line).hidden("key", &problem.key);
            rows.push(row.hidden("severity", severity).hidden("message", &problem.message));
        }
        match role.filter(|_| problems.iter().all(|problem| problem.is_warning && !strict)) {
            Some(role) => lines += &format!("{file}: valid for `pflex {role}`\n"),
            None => exit = Exit::Usage,
        }
    }
    match options.output {
        None | Some(Format::Table | Format::Wide) => output::write_out(&lines)?,
        Some(format) => output::print(&Document::List("problems", rows), format)?,
    }
    Ok(exit)
}
