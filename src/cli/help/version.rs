//! `pflex version`: the release of this program. It contacts no cluster.

use crate::{
    error::Failure,
    output::{self, Document, Format, Record},
};

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) fn run(format: Format) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Wide => output::write_out(&format!("pflex {VERSION}\n")),
        Format::Json | Format::Yaml | Format::Csv | Format::Name => {
            output::print(&Document::One(Record::new(VERSION).column("version", "VERSION", VERSION)), format)
        }
    }
}
