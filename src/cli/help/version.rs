//! `pflex version`: the release of this program, and how it was built. It contacts no cluster.

use crate::{
    base::error::Failure,
    output::{self, Document, Format, Record},
};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const IS_QUICK: bool = cfg!(feature = "quick-build");
const BUILD: &str = match (IS_QUICK, cfg!(debug_assertions)) {
    (true, _) => "quick",
    (false, true) => "debug",
    (false, false) => "full",
};
/// What follows the program's name, also in `pflex --version`.
pub(crate) const TEXT: &str = if IS_QUICK { concat!(env!("CARGO_PKG_VERSION"), " (quick build)") } else { VERSION };

pub(crate) fn run(format: Format) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Wide => output::write_out(&format!("pflex {TEXT}\n")),
        Format::Json | Format::Yaml | Format::Csv | Format::Name => {
            let record = Record::new(VERSION).column("version", "VERSION", VERSION).column("build", "BUILD", BUILD);
            output::print(&Document::One(record), format)
        }
    }
}
