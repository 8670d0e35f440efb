//! `pflex completions SHELL`: prints the script with which a shell calls this program to complete commands, flags,
//! values and object names (see [`super::name_completion`]).

use clap::ValueEnum;
use clap_complete::env::Shells;

use crate::{
    base::error::{Exit, Failure},
    output,
};

/// The environment variable that a shell sets to request completions.
pub(crate) const VARIABLE: &str = "COMPLETE";

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  source <(pflex completions bash)\n  \
                        pflex completions fish > ~/.config/fish/completions/pflex.fish\n\n\
                        Names of volumes, pools, servers and so on are asked from the cluster, for half a second at most.")]
pub(crate) struct Args {
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Shell {
    Bash,
    Elvish,
    Fish,
    Powershell,
    Zsh,
}

pub(crate) fn run(args: Args) -> Result<(), Failure> {
    let shell = args.shell.to_possible_value().expect("no shell is skipped");
    let shells = Shells::builtins();
    let completer = shells
        .completer(shell.get_name())
        .ok_or_else(|| Failure::new(Exit::Usage, format!("there are no completions for {}", shell.get_name())))?;
    let mut script = Vec::new();
    completer
        .write_registration(VARIABLE, "pflex", "pflex", "pflex", &mut script)
        .map_err(|error| Failure::io("generate the completion script", error))?;
    output::write_out(&String::from_utf8_lossy(&script))
}
