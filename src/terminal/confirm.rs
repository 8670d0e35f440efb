//! Confirmation of irreversible operations: the user must type the object's name. Scripts pass `--yes`; without a
//! terminal and without `--yes` the command fails. `--dry-run` exits as the command would with `--yes`.

use std::io::{self, BufRead, IsTerminal as _, Write as _};

use pflex_common::display::escape;

use crate::base::error::{Exit, Failure};

/// Flags of destructive commands.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct ConfirmArgs {
    /// Do not ask for confirmation.
    #[arg(long)]
    pub(crate) yes: bool,
    /// Run all checks and show what would happen, without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// Returns whether to go on with a change on this host. The caller has run its checks. `action` describes the
/// change ("remove volume demo and its data"), and `name` must be typed.
pub(crate) fn confirm_local(args: ConfirmArgs, action: &str, name: &str) -> Result<bool, Failure> {
    if args.dry_run {
        eprintln!("would {action}; nothing was done");
        return Ok(false);
    }
    if args.yes {
        return Ok(true);
    }
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Failure::new(
            Exit::Usage,
            format!("confirmation is required to {action}, but there is no terminal"),
        )
        .remedy("confirm with --yes"));
    }
    eprint!("{}", escape::lines(&format!("This will {action}. Type {name} to confirm: ")));
    io::stderr().flush().map_err(|error| Failure::io("ask", error))?;
    read_confirmation(name, &mut io::stdin().lock())
}

/// Asks a yes/no question at the terminal; the default is no.
pub(crate) fn ask_yes_no(question: &str) -> Result<bool, Failure> {
    eprint!("{} [y/N] ", escape::lines(question));
    io::stderr().flush().map_err(|error| Failure::io("ask", error))?;
    let mut line = String::new();
    io::stdin()
        .lock()
        .read_line(&mut line)
        .map_err(|error| Failure::io("read the answer to the confirmation prompt", error))?;
    Ok(matches!(line.trim(), "y" | "Y" | "yes"))
}

fn read_confirmation(name: &str, input: &mut impl BufRead) -> Result<bool, Failure> {
    let mut line = String::new();
    input.read_line(&mut line).map_err(|error| Failure::io("read the answer to the confirmation prompt", error))?;
    if line.trim() == name {
        return Ok(true);
    }
    Err(Failure::new(Exit::Failed, format!("the confirmation does not match {name}; nothing was done")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_name_confirms() {
        assert!(read_confirmation("demo", &mut "demo\n".as_bytes()).unwrap());
        for no in ["", "y\n", "Demo\n", "demo2\n"] {
            assert!(read_confirmation("demo", &mut no.as_bytes()).is_err(), "{no:?}");
        }
    }

    #[test]
    fn scripts_are_not_prompted_and_a_dry_run_does_not_proceed() {
        assert!(confirm_local(ConfirmArgs { yes: true, dry_run: false }, "remove volume demo", "demo").unwrap());
        assert!(!confirm_local(ConfirmArgs { yes: true, dry_run: true }, "remove volume demo", "demo").unwrap());
    }
}
