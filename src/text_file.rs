//! Reads the files that people write: configurations, contexts and secrets.
//!
//! Editors add byte-order marks, PowerShell writes UTF-16, and lines end in LF, CRLF or CR. All of it is undone here.

use std::{fs::File, io::Read as _, path::Path};

use crate::error::{Exit, Failure};

/// Far more than any configuration has. A disk that is named by mistake is not read to its end.
const MOST_BYTES: u64 = 4 << 20;

/// The text of a file, with LF line ends. `what` names its kind in an error: "configuration".
pub(crate) fn read(what: &str, path: &Path) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MOST_BYTES).read_to_end(&mut bytes));
    let length = read.map_err(|error| Failure::io(format!("read {what} {}", path.display()), error))?;
    let text = if length as u64 == MOST_BYTES { Err("it has 4 MiB or more".to_owned()) } else { decode(&bytes) };
    text.map_err(|why| Failure::new(Exit::Usage, format!("{what} {}: {why}", path.display())))
}

/// A secret that is given as itself, or so that it appears in no process list: as `file:PATH`, or as `-` for standard input.
pub(crate) fn secret(given: &str) -> Result<String, Failure> {
    match given.strip_prefix("file:") {
        Some(path) => Ok(read("secret", Path::new(path))?.trim().to_owned()),
        None if given == "-" => {
            let text = std::io::read_to_string(std::io::stdin().take(MOST_BYTES));
            Ok(text.map_err(|error| Failure::io("read a secret from standard input", error))?.trim().to_owned())
        }
        None => Ok(given.trim().to_owned()),
    }
}

/// Other encodings are refused: a wrong guess would change a path.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => str::from_utf8(bytes).map(ToOwned::to_owned).map_err(|error| {
            let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            format!("line {line} is not UTF-8; save the file as UTF-8")
        })?,
    };
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>());
    text.ok().filter(|_| rest.is_empty()).ok_or_else(|| "it is neither UTF-8 nor UTF-16; save it as UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_line_ends_and_utf16_make_no_difference() {
        let text = "a = \"/srv/größe\"\nb = 2\n";
        for written in [text.to_owned(), format!("\u{feff}{}", text.replace('\n', "\r\n")), text.replace('\n', "\r")] {
            let little: Vec<u8> = written.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = written.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [written.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).unwrap(), text);
            }
        }
        assert!(decode(b"a = 1\n# gr\xf6\xdfe\n").unwrap_err().starts_with("line 2 "));
    }

    #[test]
    fn a_secret_comes_from_a_file_of_bounded_size() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "\u{feff}key\r\n").unwrap();
        assert_eq!(secret(&format!("file:{}", file.path().display())).unwrap(), "key");
        assert_eq!(secret("file:/dev/zero").unwrap_err().exit(), Exit::Usage);
    }
}
