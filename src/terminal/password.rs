//! Reads passwords from a terminal with echo off, or from stdin. Never from arguments, which every user of the host can
//! see.

use std::{
    io::{self, BufRead, IsTerminal as _, Read as _, Write as _},
    sync::{Mutex, PoisonError},
};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::base::{
    error::{Exit, Failure},
    text_file::decode,
};

/// Maximum length of a password line, in case a disk is redirected to stdin by mistake.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Flags that select where a password is read from.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct PasswordArgs {
    /// Read the password from one line of stdin.
    #[arg(long)]
    pub(crate) password_stdin: bool,
}

impl PasswordArgs {
    /// Reads the password of the user `account` from the terminal or from stdin.
    pub(crate) fn read(self, account: &str) -> Result<String, Failure> {
        if self.password_stdin { line() } else { read_hidden(&format!("Password of {account}: ")) }
    }

    /// Reads a new password; at a terminal it must be typed twice.
    pub(crate) fn read_new(self, account: &str) -> Result<String, Failure> {
        if self.password_stdin {
            return line();
        }
        let password = read_hidden(&format!("New password of {account}: "))?;
        if read_hidden("Repeat the password: ")? == password {
            return Ok(password);
        }
        Err(Failure::new(Exit::Usage, "the passwords do not match; nothing was done"))
    }
}

fn line() -> Result<String, Failure> {
    /// Remembers stdin's encoding: `user passwd` reads two lines, and only the first has a byte-order mark.
    static LINES: Mutex<Lines> = Mutex::new(Lines { utf16_mark: None });
    LINES.lock().unwrap_or_else(PoisonError::into_inner).next(&mut io::stdin().lock())
}

/// Splits UTF-8 or UTF-16 into lines. It never reads ahead, because the writer may keep the pipe open.
#[derive(Default)]
struct Lines {
    utf16_mark: Option<[u8; 2]>,
}

impl Lines {
    /// Reads one password line. Spaces are part of the password; the byte-order mark and the line end are not.
    fn next(&mut self, input: &mut impl BufRead) -> Result<String, Failure> {
        let bytes = self.next_bytes(input).map_err(|error| Failure::io("read the password", error))?;
        let text = decode(&bytes).map_err(|why| Failure::new(Exit::Usage, format!("read the password: {why}")))?;
        Ok(text.trim_end_matches('\n').to_owned())
    }

    fn next_bytes(&mut self, input: &mut impl BufRead) -> io::Result<Vec<u8>> {
        self.utf16_mark = self.utf16_mark.or(match input.fill_buf()? {
            [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => Some([0xff, 0xfe]),
            [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => Some([0xfe, 0xff]),
            _ => None,
        });
        let (mut line, line_feed): (_, &[u8]) = match self.utf16_mark {
            Some(mark @ [0xff, _]) => (mark.to_vec(), b"\n\0"),
            Some(mark) => (mark.to_vec(), b"\0\n"),
            None => (Vec::new(), b"\n"),
        };
        while !line.ends_with(line_feed) && input.take(line_feed.len() as u64).read_to_end(&mut line)? > 0 {
            if line.len() > MAX_LINE_BYTES {
                return Err(io::Error::other("the line is longer than 64 KiB, too long for a password"));
            }
        }
        Ok(line)
    }
}

fn read_hidden(prompt: &str) -> Result<String, Failure> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(Failure::new(Exit::Usage, "cannot prompt for a password without a terminal")
            .remedy("give --password-stdin"));
    }
    eprint!("{prompt}");
    io::stderr().flush().map_err(|error| Failure::io("ask for the password", error))?;
    let terminal = |error: rustix::io::Errno| Failure::io("turn off terminal echo", error.into());
    let with_echo = tcgetattr(&stdin).map_err(terminal)?;
    let mut hidden = with_echo.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    tcsetattr(&stdin, OptionalActions::Flush, &hidden).map_err(terminal)?;
    let line = line();
    tcsetattr(&stdin, OptionalActions::Flush, &with_echo).map_err(terminal)?;
    eprintln!();
    line
}

#[cfg(test)]
mod tests {
    use pflex_common::input::text_file::encodings;

    use super::*;

    #[test]
    fn passwords_are_read_as_editors_save_them() {
        let first_line = |bytes: &Vec<u8>| Lines::default().next(&mut bytes.as_slice()).unwrap();
        assert_eq!(encodings(" größe \n").iter().map(first_line).collect::<Vec<_>>(), [" größe "; 9]);
    }

    #[test]
    fn the_second_line_has_the_encoding_of_the_first() {
        let two_lines = |bytes: &Vec<u8>| {
            let mut lines = Lines::default();
            let mut input = bytes.as_slice();
            [lines.next(&mut input).unwrap(), lines.next(&mut input).unwrap()]
        };
        // U+4E0A has a byte that looks like a line feed. The first six encodings end lines with LF or CRLF.
        let read: Vec<_> = encodings("old\n上海\n")[..6].iter().map(two_lines).collect();
        assert_eq!(read, [["old", "上海"]; 6]);
    }
}
