//! `pflex config check`: what is wrong with configuration files, one line for each problem, as compilers print them.

use std::path::PathBuf;

use clap::Subcommand;

use crate::{
    daemon::{Role, check::check},
    error::{Exit, Failure},
    options::Options,
    output::{self, Document, Format, Record},
    text_file,
};

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Find the mistakes in a daemon's configuration, without starting it.
    #[command(
        after_help = "An error is what the daemon would refuse; the exit status is then 2. A warning is what looks wrong \
        on this host,\nsuch as a disk that is not there. Variables and --set flags of the daemon are not considered.\n\n\
        Example:\n  pflex config check /etc/pflex/sds.toml"
    )]
    Check {
        /// The configurations.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// The daemon that they are for [default: by each file's name, or its keys].
        #[arg(long, value_enum)]
        role: Option<Role>,
        /// Treat warnings as errors.
        #[arg(long)]
        strict: bool,
    },
}

pub(super) fn run(verb: Verb, options: &Options) -> Result<Exit, Failure> {
    let Verb::Check { files, role, strict } = verb;
    let (mut exit, mut lines, mut rows) = (Exit::Done, String::new(), Vec::new());
    for path in &files {
        let (role, problems) = check(path, &text_file::read("configuration", path)?, role);
        let file = path.display().to_string();
        for problem in &problems {
            let severity = if problem.is_warning { "warning" } else { "error" };
            let place = problem.line.map_or_else(|| file.clone(), |line| format!("{file}:{line}"));
            lines += &format!("{place}: {severity}: {problem}\n");
            let row = Record::new(place).hidden("file", &file).hidden("line", problem.line).hidden("key", &problem.key);
            rows.push(row.hidden("severity", severity).hidden("message", &problem.what));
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
