//! Replaces `eprintln!` throughout this crate with a version that escapes control characters.
//!
//! Errors, warnings and progress quote paths, labels and other text that users chose. Escaping here covers all of them.
//! A failed write is ignored, so that a closed pipe (`2>&1 | head`) does not abort a command halfway.

macro_rules! eprintln {
    () => {
        eprintln!("")
    };
    ($($format:tt)+) => {{
        let line = format!("{}\n", pflex_common::display::escape::lines(&format!($($format)+)));
        drop(std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()))
    }};
}
