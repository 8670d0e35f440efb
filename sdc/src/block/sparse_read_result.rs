//! The result of a read: data buffers as they were received, and holes that take no memory.

use std::sync::LazyLock;

use bytes::Bytes;

/// A shared zero buffer for expanding holes. A larger hole uses several slices of it.
static ZEROS: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(vec![0; 1 << 20]));

/// A part of a read's result: data or a hole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// A part of a read's result that holds stored bytes.
    Data(Bytes),
    /// A part of a read's result that is this many zero bytes, which are not stored.
    Hole(usize),
}

impl Piece {
    /// Returns the length in bytes of this data or hole piece of a read's result.
    pub const fn len(&self) -> usize {
        match self {
            Self::Data(bytes) => bytes.len(),
            Self::Hole(length) => *length,
        }
    }

    /// Whether this data or hole piece of a read's result has no bytes.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The data of a read, kept in pieces so that a read across several chunks needs no copy into one buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Payload {
    /// The first piece of the read's result. Most reads have only one, and so need no vector allocation.
    pub first: Piece,
    /// The data and hole pieces of the read's result after the first, in order.
    pub rest: Vec<Piece>,
}

impl Default for Payload {
    fn default() -> Self {
        Bytes::new().into()
    }
}

impl Payload {
    /// Builds a read's result from its data and hole pieces, in order.
    pub fn of(pieces: impl IntoIterator<Item = Piece>) -> Self {
        let mut pieces = pieces.into_iter();
        let first = pieces.next().unwrap_or(Piece::Data(Bytes::new()));
        Self { first, rest: pieces.collect() }
    }

    /// Returns the length in bytes of the read's result, holes included.
    pub fn len(&self) -> usize {
        self.first.len() + self.rest.iter().map(Piece::len).sum::<usize>()
    }

    /// Whether the read's result has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether any piece of the read's result is a hole.
    pub fn has_holes(&self) -> bool {
        std::iter::once(&self.first).chain(&self.rest).any(|piece| matches!(piece, Piece::Hole(_)))
    }

    /// Returns the data and hole pieces of the read's result, in order.
    pub fn into_pieces(self) -> impl Iterator<Item = Piece> {
        std::iter::once(self.first).chain(self.rest)
    }

    /// Returns the bytes of the read's result in order, with holes expanded to zeros.
    pub fn pieces(self) -> impl Iterator<Item = Bytes> {
        self.into_pieces().flat_map(|piece| {
            let (data, mut zeros) = match piece {
                Piece::Data(bytes) => (Some(bytes), 0),
                Piece::Hole(length) => (None, length),
            };
            let holes = std::iter::from_fn(move || {
                let length = zeros.min(ZEROS.len());
                zeros -= length;
                (length > 0).then(|| ZEROS.slice(..length))
            });
            data.into_iter().chain(holes)
        })
    }
}

impl From<Bytes> for Payload {
    fn from(first: Bytes) -> Self {
        Self { first: Piece::Data(first), rest: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_is_zeros_of_its_length() {
        let payload = Payload::of([Piece::Hole(3 << 20), Piece::Data(Bytes::from_static(b"x")), Piece::Hole(2)]);
        assert_eq!((payload.len(), payload.has_holes()), ((3 << 20) + 3, true));
        let bytes: Vec<u8> = payload.pieces().flatten().collect();
        assert_eq!(bytes.len(), (3 << 20) + 3);
        assert!(bytes.iter().enumerate().all(|(at, byte)| (*byte == b'x') == (at == 3 << 20)));
    }
}
