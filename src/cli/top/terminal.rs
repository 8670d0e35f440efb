//! The terminal in full-screen mode: alternate screen, unbuffered keys, and restoration on drop.

use std::io::{self, IsTerminal as _, Read as _};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::sync::mpsc;

use super::text::Size;
use crate::{base::error::Failure, output};

/// Switches to the alternate screen, hides the cursor and turns line wrapping off.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
/// For terminals that report no size, such as serial consoles.
const DEFAULT_SIZE: Size = Size { width: 80, height: 24 };

/// Whether keys can be read and the screen can be redrawn.
pub(super) fn is_available() -> bool {
    io::stdin().is_terminal()
        && io::stdout().is_terminal()
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

pub(super) struct Terminal {
    original: Termios,
    input: mpsc::Receiver<Vec<u8>>,
}

impl Terminal {
    pub(super) fn enter() -> Result<Self, Failure> {
        let failure = |error: io::Error| Failure::io("set up the terminal", error);
        let original = tcgetattr(io::stdin()).map_err(|error| failure(error.into()))?;
        let mut raw = original.clone();
        // Without ISIG, Ctrl-C arrives as a key, and Ctrl-Z cannot hand the shell a terminal in this mode.
        raw.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG);
        raw.special_codes[SpecialCodeIndex::VMIN] = 1;
        raw.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).map_err(|error| failure(error.into()))?;
        let (send, input) = mpsc::channel(1);
        let terminal = Self { original, input };
        // A thread, because making stdin non-blocking would also affect stdout and the shell, which share the file.
        std::thread::Builder::new().spawn(move || read_input(&send)).map_err(failure)?;
        output::write_styled(ENTER)?;
        Ok(terminal)
    }

    pub(super) fn size(&self) -> Size {
        match tcgetwinsize(io::stdout()) {
            Ok(size) if size.ws_col > 0 && size.ws_row > 0 => {
                Size { width: size.ws_col.into(), height: size.ws_row.into() }
            }
            Ok(_) | Err(_) => DEFAULT_SIZE,
        }
    }

    pub(super) fn draw(&self, lines: &[String]) -> Result<(), Failure> {
        output::write_styled(&format!("\x1b[H{}", lines.join("\r\n")))
    }

    /// The next bytes typed; `None` once the terminal is closed.
    pub(super) async fn input(&mut self) -> Option<Vec<u8>> {
        self.input.recv().await
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Both fail only if the terminal is gone.
        let _ = output::write_styled(LEAVE);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.original);
    }
}

fn read_input(send: &mpsc::Sender<Vec<u8>>) {
    let mut buffer = [0; 256];
    loop {
        match io::stdin().read(&mut buffer) {
            Ok(length @ 1..) if send.blocking_send(buffer[..length].to_vec()).is_ok() => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(_) | Err(_) => return,
        }
    }
}
