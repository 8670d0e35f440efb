//! Reads the files that people write: configurations, secrets and certificates.
//!
//! Editors add byte-order marks, PowerShell writes UTF-16, and lines end in LF, CRLF or CR. All of it is undone here.
//! The contents may be secret, so they are wiped when dropped and never quoted in an error.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use zeroize::Zeroizing;

/// The file size limit: far more than any configuration has. A disk that is named by mistake is not read to its end.
const MAX_BYTES: usize = 4 << 20;
/// The initial read buffer is large enough for any key, so that no reallocation leaves a copy of a secret in memory.
const INITIAL_BYTES: usize = 16 << 10;

/// The text of a file, with LF line ends.
///
/// # Errors
/// Those of the file, or [`io::ErrorKind::InvalidData`] if it is too large or not text.
pub fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    read_from(File::open(path)?)
}

/// Like [`read`], for standard input or an open file.
///
/// # Errors
/// As for [`read`].
pub fn read_from(source: impl Read) -> io::Result<Zeroizing<String>> {
    decode(&read_bounded(source)?).map(Zeroizing::new).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

/// A token or key from a file, without the white space around it.
///
/// # Errors
/// As for [`read`].
pub fn read_secret(path: &Path) -> io::Result<Zeroizing<String>> {
    Ok(Zeroizing::new(read(path)?.trim().to_owned()))
}

/// A PEM file. One that does not decode is returned unchanged: comments around its blocks may be in any encoding.
///
/// # Errors
/// Those of the file, or [`io::ErrorKind::InvalidData`] if it is too large.
pub fn read_pem(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let bytes = read_bounded(File::open(path)?)?;
    // Files joined with `cat` have a byte-order mark before each block.
    let without_marks = |text: String| Zeroizing::new(Zeroizing::new(text).replace('\u{feff}', "").into_bytes());
    Ok(decode(&bytes).map_or(bytes, without_marks))
}

/// Decodes UTF-8 or UTF-16, drops the byte-order mark and turns all line ends into LF.
///
/// # Errors
/// Other encodings are refused: a wrong guess would change a path or a password.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = Zeroizing::new(match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => str::from_utf8(bytes).map(ToOwned::to_owned).map_err(|error| {
            let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            format!("line {line} is not UTF-8; save the file as UTF-8")
        })?,
    });
    Ok(Zeroizing::new(text.trim_start_matches('\u{feff}').replace("\r\n", "\n")).replace('\r', "\n"))
}

fn read_bounded(source: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(INITIAL_BYTES));
    if source.take(MAX_BYTES as u64).read_to_end(&mut bytes)? == MAX_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is too large (4 MiB or more)"));
    }
    Ok(bytes)
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text = char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>();
    text.ok()
        .filter(|_| rest.is_empty())
        .ok_or_else(|| "the file is neither UTF-8 nor UTF-16; save it as UTF-8".to_owned())
}

/// Every way in which an editor may save `text`, whose lines end in LF. For the tests of whatever reads such a file.
pub fn encodings(text: &str) -> Vec<Vec<u8>> {
    let variants = [text.to_owned(), format!("\u{feff}{}", text.replace('\n', "\r\n")), text.replace('\n', "\r")];
    let encode = |text: String| {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), text.as_bytes().to_vec()]
    };
    variants.into_iter().flat_map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_line_ends_and_utf16_make_no_difference() {
        let text = "a = \"/srv/größe\"\nb = 2\n";
        let decoded: Vec<String> = encodings(text).iter().map(|bytes| decode(bytes).unwrap()).collect();
        assert_eq!(decoded, [text; 9]);
        assert!(decode(b"a = 1\n# gr\xf6\xdfe\n").unwrap_err().starts_with("line 2 "));
    }

    #[test]
    fn a_secret_is_trimmed_and_bounded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "\u{feff} key\r\n\r\n").unwrap();
        assert_eq!(*read_secret(file.path()).unwrap(), "key");
        assert_eq!(read_from(io::repeat(b'a')).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn pem_files_may_be_concatenated_or_have_latin1_comments() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "\u{feff}a\r\n\u{feff}b\r\n").unwrap();
        assert_eq!(*read_pem(file.path()).unwrap(), b"a\nb\n");
        std::fs::write(file.path(), b"# gr\xf6\xdfe\n").unwrap();
        assert_eq!(*read_pem(file.path()).unwrap(), b"# gr\xf6\xdfe\n");
    }
}
