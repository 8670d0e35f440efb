//! How a request names an object by its id: `id:7` in place of the name.
//!
//! Ids are never reused, so such a request cannot hit another object that has taken over a name. No name contains a
//! colon.

const PREFIX: &str = "id:";

/// Returns `id:N`, which a request uses in place of an object's name.
pub fn by_id(id: impl Into<u64>) -> String {
    format!("{PREFIX}{}", id.into())
}

/// Parses an object reference of the form `id:N`; `None` if the text is a name.
pub fn id_of(reference: &str) -> Option<u64> {
    reference.strip_prefix(PREFIX)?.parse().ok()
}

impl crate::pb::EntityKind {
    /// Returns the name of this kind of cluster object, for messages and the command line.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "object",
            Self::Domain => "domain",
            Self::Pool => "pool",
            Self::Sds => "sds",
            Self::Device => "device",
            Self::Sdc => "sdc",
            Self::Volume => "volume",
            Self::FaultSet => "fault-set",
            Self::Schedule => "schedule",
        }
    }
}
