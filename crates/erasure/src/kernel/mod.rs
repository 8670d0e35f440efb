//! The inner loop: sums of products of byte slices, with the best vector instructions that the processor has.

#[cfg(target_arch = "aarch64")]
mod arm64;
#[cfg(test)]
mod tests;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod vector;
#[cfg(target_arch = "x86_64")]
mod x86_64;

use crate::field::multiply;
use crate::scheme::Scheme;

/// Returns the name of the instructions that the codec uses on this processor.
pub fn instruction_set() -> &'static str {
    Kernel::best().name
}

/// An output, and the factor of each input in it.
pub(crate) struct Row<'a> {
    pub(crate) coefficients: [u8; Scheme::MAX_DATA_SHARDS],
    pub(crate) output: &'a mut [u8],
}

/// The loop for one instruction set.
#[derive(Clone, Copy)]
pub(crate) struct Kernel {
    name: &'static str,
    /// Computes as much of the outputs as fills whole vectors, and returns that length.
    whole_vectors: fn(&[&[u8]], &mut [Row<'_>]) -> usize,
}

impl Kernel {
    const PORTABLE: Self = Self { name: "portable", whole_vectors: |_, _| 0 };

    /// The standard library caches the processor's features, so this is cheap enough for every call.
    pub(crate) fn best() -> Self {
        Self::vectorised().next().unwrap_or(Self::PORTABLE)
    }

    /// Sets each row's output to the sum of the inputs times its coefficients. All slices have the same length.
    pub(crate) fn apply(self, inputs: &[&[u8]], rows: &mut [Row<'_>]) {
        let done = (self.whole_vectors)(inputs, rows);
        for at in done..inputs[0].len() {
            for row in &mut *rows {
                let products = inputs.iter().zip(row.coefficients).map(|(input, factor)| multiply(factor, input[at]));
                row.output[at] = products.fold(0, |sum, product| sum ^ product);
            }
        }
    }

    /// Returns the vector kernels that this processor supports, fastest first.
    fn vectorised() -> impl Iterator<Item = Self> {
        let kernels: [Option<Self>; _] = [
            #[cfg(target_arch = "x86_64")]
            x86_64::avx2(),
            #[cfg(target_arch = "x86_64")]
            x86_64::ssse3(),
            #[cfg(target_arch = "aarch64")]
            arm64::neon(),
        ];
        kernels.into_iter().flatten()
    }
}
