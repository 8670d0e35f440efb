//! `pflex man-pages DIR`: generates a manual page for every command from its help text.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::Command;
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

use crate::base::error::Failure;

#[derive(clap::Args, Debug)]
#[command(after_help = "Example:\n  pflex man-pages ~/.local/share/man/man1")]
pub(crate) struct Args {
    /// The output directory; created if it does not exist.
    dir: PathBuf,
}

pub(crate) fn run(args: &Args, program: Command) -> Result<(), Failure> {
    // `help` repeats the command tree below every command, which would add hundreds of empty pages.
    let mut program = program.disable_help_subcommand(true);
    program.build();
    let written = fs::create_dir_all(&args.dir).and_then(|()| write(&program, &args.dir));
    written.map_err(|error| Failure::io(format!("write manual pages to {}", args.dir.display()), error))
}

fn write(command: &Command, dir: &Path) -> io::Result<()> {
    // `after_help` is rendered separately, because the generator would merge the examples into one paragraph.
    let man = Man::new(command.clone().after_help(None::<&str>)).source(concat!("pflex ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page)?;
    notes(&command.get_after_help().map(ToString::to_string).unwrap_or_default()).to_writer(&mut page)?;
    fs::write(dir.join(man.get_filename()), page)?;
    command.get_subcommands().filter(|verb| !verb.is_hide_set()).try_for_each(|verb| write(verb, dir))
}

/// Renders a command's `after_help` text as the USAGE section of its manual page; indented lines keep their layout.
fn notes(help: &str) -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["USAGE"]);
    for line in help.lines() {
        match line {
            "" => roff.control("PP", []),
            _ if line.starts_with(' ') => roff.control("nf", []).text([roman(line)]).control("fi", []),
            _ => roff.text([roman(line)]),
        };
    }
    roff
}
