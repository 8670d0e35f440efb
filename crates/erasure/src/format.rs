//! The format of parity shards. Stored data depends on it, so it never changes, whatever computes it.
//!
//! Bytes are elements of GF(2^8) modulo x^8 + x^4 + x^3 + x^2 + 1 (0x11d), bit i being the coefficient of x^i. With
//! `D[j]` a byte of the data shard at position j, the bytes at the same offset of the parity shards are:
//!
//! ```text
//! P = D[0] +   D[1] +   D[2] + ... +         D[k-1]      at position k
//! Q = D[0] + 2 D[1] + 4 D[2] + ... + 2^(k-1) D[k-1]      at position k+1, if m is 2
//! ```
//!
//! This is the matrix of ISA-L's `gf_gen_rs_matrix`, and `tests/isal_vectors.txt` has ISA-L's results. Offsets are
//! independent of one another, so any byte range can be coded alone. Headers and checksums are the caller's.

use crate::field::{inverse, multiply};
use crate::scheme::Scheme;

pub(crate) const POLYNOMIAL: u16 = 0x11d;

/// Returns the coefficients by which the shards at the k distinct positions `sources` add up to the one at `target`.
///
/// The format is two equations in k+2 shards; a scheme with m = 1 merely does not store Q. Two shards are not sources:
/// the target and one other. Cramer's rule eliminates the other. If that is Q, all coefficients are 1.
pub(crate) fn coefficients(sources: &[usize], target: usize) -> [u8; Scheme::MAX_DATA_SHARDS] {
    let k = sources.len();
    let other = (0..k + 2).find(|position| *position != target && !sources.contains(position));
    let [other_p, other_q] = column(k, other.expect("k sources and a target leave one of k+2 positions"));
    let determinant = |position| {
        let [p, q] = column(k, position);
        multiply(p, other_q) ^ multiply(q, other_p)
    };
    let scale = inverse(determinant(target));
    std::array::from_fn(|i| sources.get(i).map_or(0, |source| multiply(scale, determinant(*source))))
}

/// Returns a shard's coefficients in the equations of P and of Q. No column is a multiple of another.
fn column(k: usize, position: usize) -> [u8; 2] {
    match position.checked_sub(k) {
        None => [1, 1 << position], // 2^j needs no reduction while j < 8
        Some(0) => [1, 0],
        Some(_) => [0, 1],
    }
}
