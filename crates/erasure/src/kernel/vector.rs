//! The vector loop, written once for all instruction sets.
//!
//! Everything here must be inlined into a caller that enables the instructions, or each of them becomes a function
//! call. For the same reason no closure uses a vector.

use std::array;

use super::Row;
use crate::field::NIBBLE_PRODUCTS;

/// Operations on vectors of `WIDTH` bytes. A value of the type proves that the processor has them.
pub(super) trait Simd<const WIDTH: usize>: Copy {
    type Vector: Copy;

    fn load(self, bytes: &[u8; WIDTH]) -> Self::Vector;
    fn store(self, vector: Self::Vector, bytes: &mut [u8; WIDTH]);
    fn xor(self, a: Self::Vector, b: Self::Vector) -> Self::Vector;
    /// Multiplies each byte by the factor whose entry of `NIBBLE_PRODUCTS` is `products`.
    fn multiply(self, vector: Self::Vector, products: &[[u8; 16]; 2]) -> Self::Vector;
}

/// Computes as much of the outputs as fills whole vectors, and returns that length.
#[inline(always)]
pub(super) fn whole_vectors<const WIDTH: usize>(
    simd: impl Simd<WIDTH>,
    inputs: &[&[u8]],
    rows: &mut [Row<'_>],
) -> usize {
    // With constant counts the inner loops are unrolled.
    match inputs.len() {
        2 => with_inputs::<WIDTH, 2>(simd, inputs, rows),
        4 => with_inputs::<WIDTH, 4>(simd, inputs, rows),
        8 => with_inputs::<WIDTH, 8>(simd, inputs, rows),
        _ => 0,
    }
}

#[inline(always)]
fn with_inputs<const WIDTH: usize, const K: usize>(
    simd: impl Simd<WIDTH>,
    inputs: &[&[u8]],
    rows: &mut [Row<'_>],
) -> usize {
    // P needs no multiplication, and neither does a shard that is reconstructed without Q.
    let first_is_xor = rows.first().is_some_and(|row| row.coefficients[..K] == [1; K]);
    match (rows, first_is_xor) {
        ([only], true) => pass::<WIDTH, K, 1, true>(simd, inputs, [only]),
        ([only], false) => pass::<WIDTH, K, 1, false>(simd, inputs, [only]),
        ([first, second], true) => pass::<WIDTH, K, 2, true>(simd, inputs, [first, second]),
        ([first, second], false) => pass::<WIDTH, K, 2, false>(simd, inputs, [first, second]),
        _ => 0,
    }
}

#[inline(always)]
#[allow(clippy::needless_range_loop, reason = "each index addresses several arrays")]
fn pass<const WIDTH: usize, const K: usize, const ROWS: usize, const FIRST_IS_XOR: bool>(
    simd: impl Simd<WIDTH>,
    inputs: &[&[u8]],
    rows: [&mut Row<'_>; ROWS],
) -> usize {
    let count = inputs[0].len() / WIDTH;
    let products: [[_; K]; ROWS] =
        array::from_fn(|row| array::from_fn(|i| NIBBLE_PRODUCTS[usize::from(rows[row].coefficients[i])]));
    let inputs: [_; K] = array::from_fn(|i| &inputs[i].as_chunks::<WIDTH>().0[..count]);
    let outputs = rows.map(|row| &mut row.output.as_chunks_mut::<WIDTH>().0[..count]);
    for at in 0..count {
        let mut sums = [simd.load(&[0; WIDTH]); ROWS];
        for i in 0..K {
            let vector = simd.load(&inputs[i][at]);
            for row in 0..ROWS {
                let term = if FIRST_IS_XOR && row == 0 { vector } else { simd.multiply(vector, &products[row][i]) };
                sums[row] = simd.xor(sums[row], term);
            }
        }
        for row in 0..ROWS {
            simd.store(sums[row], &mut outputs[row][at]);
        }
    }
    count * WIDTH
}
