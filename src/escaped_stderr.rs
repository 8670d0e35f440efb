//! Replaces `eprintln!` throughout this crate with a version that escapes control characters.
//!
//! Errors, warnings and progress quote paths, labels and other text that users chose. Escaping here covers all of them.

macro_rules! eprintln {
    () => {
        std::eprintln!()
    };
    ($($format:tt)+) => {
        std::eprintln!("{}", pflex_common::display::escape::lines(&format!($($format)+)))
    };
}
