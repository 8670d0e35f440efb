//! Wraps [`pflex_common::input::text_file`], converting its errors to command-line failures.

use std::{io, path::Path};

use pflex_common::input::text_file;
pub(crate) use pflex_common::input::text_file::decode;

use crate::base::error::{Exit, Failure};

/// The text of a file, with LF line ends. `what` names its kind in an error: "configuration".
pub(crate) fn read(what: &str, path: &Path) -> Result<String, Failure> {
    let text = text_file::read(path).map_err(|error| failure(&format!("{what} {}", path.display()), error))?;
    Ok(text.to_string())
}

/// Like [`read`], with `-` for standard input.
pub(crate) fn read_or_stdin(what: &str, path: &Path) -> Result<String, Failure> {
    if path != Path::new("-") {
        return read(what, path);
    }
    let text = text_file::read_from(io::stdin());
    Ok(text.map_err(|error| failure(&format!("{what} on standard input"), error))?.to_string())
}

/// Reads a secret given literally, as `file:PATH`, or as `-` for standard input. The last two keep it out of process
/// lists.
pub(crate) fn secret(given: &str) -> Result<String, Failure> {
    match given.strip_prefix("file:") {
        Some(path) => Ok(read("secret", Path::new(path))?.trim().to_owned()),
        None if given == "-" => {
            let text = text_file::read_from(io::stdin()).map_err(|error| failure("secret on standard input", error))?;
            Ok(text.trim().to_owned())
        }
        // Strip a byte-order mark, which a secret given as `$(cat FILE)` may start with.
        None => Ok(given.trim_start_matches('\u{feff}').trim().to_owned()),
    }
}

/// Reads a secret from a file, or from standard input if the path is `-`.
pub(crate) fn secret_file(what: &str, path: &Path) -> Result<String, Failure> {
    if path == Path::new("-") { secret("-") } else { Ok(read(what, path)?.trim().to_owned()) }
}

fn failure(what: &str, error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::InvalidData {
        Failure::new(Exit::Usage, format!("{what}: {error}"))
    } else {
        Failure::io(format!("read {what}"), error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_comes_from_a_file_of_bounded_size() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "\u{feff}key\r\n").unwrap();
        assert_eq!(secret(&format!("file:{}", file.path().display())).unwrap(), "key");
        assert_eq!(secret("\u{feff}key\r").unwrap(), "key");
        assert_eq!(secret("file:/dev/zero").unwrap_err().exit(), Exit::Usage);
    }
}
