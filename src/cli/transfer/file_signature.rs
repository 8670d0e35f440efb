//! Recognises a file's format by its first bytes, and says how such a file is imported.

use super::{Format, export_format::MAGIC};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Signature {
    Export,
    /// A virtual disk format, by its name in `qemu-img`.
    Image(&'static str),
    /// Compressed by this program.
    Compressed(&'static str),
}

impl Signature {
    /// `None` for anything else, which may be a raw image.
    pub(super) fn of(start: &[u8]) -> Option<Self> {
        let known: [(&[u8], Self); 9] = [
            (&MAGIC, Self::Export),
            (b"QFI\xfb", Self::Image("qcow2")),
            (b"KDMV", Self::Image("vmdk")),
            (b"vhdxfile", Self::Image("vhdx")),
            (b"conectix", Self::Image("vpc")),
            (b"\x28\xb5\x2f\xfd", Self::Compressed("zstd")),
            (b"\x1f\x8b\x08", Self::Compressed("gzip")),
            (b"\xfd7zXZ", Self::Compressed("xz")),
            (b"BZh9", Self::Compressed("bzip2")),
        ];
        known.into_iter().find_map(|(magic, signature)| start.starts_with(magic).then_some(signature))
    }

    /// How to import such a file as volume `name`, for a user who gave `format`.
    pub(super) fn advice(self, name: &str, format: Format) -> String {
        match (self, format) {
            (Self::Export, _) => "it is a pflex export, so leave out --format raw".to_owned(),
            (Self::Image(kind), _) => format!(
                "it is a {kind} image, so run `qemu-img convert -f {kind} -O raw FILE FILE.raw` and `pflex volume \
                 import {name} FILE.raw --format raw`"
            ),
            (Self::Compressed(program), Format::Pflex) => format!(
                "it is compressed, so use `{program} -dc FILE | pflex volume import {name}`, with --format raw for a \
                 raw image"
            ),
            (Self::Compressed(program), Format::Raw) => {
                format!("it is compressed, so use `{program} -dc FILE | pflex volume import {name} --format raw`")
            }
        }
    }
}
