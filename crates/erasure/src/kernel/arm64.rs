//! The kernel for arm64: NEON.
#![allow(unsafe_code, reason = "vector instructions")]

use std::arch::aarch64::*;

use super::vector::{Simd, whole_vectors};
use super::{Kernel, Row};

pub(super) fn neon() -> Option<Kernel> {
    #[target_feature(enable = "neon")]
    fn run(inputs: &[&[u8]], rows: &mut [Row<'_>]) -> usize {
        whole_vectors(Neon, inputs, rows)
    }
    // SAFETY: the kernel is returned only if the processor has NEON.
    let kernel = Kernel { name: "NEON", whole_vectors: |inputs, rows| unsafe { run(inputs, rows) } };
    std::arch::is_aarch64_feature_detected!("neon").then_some(kernel)
}

/// Constructed only in [`neon`], where the instructions are enabled.
#[derive(Clone, Copy)]
struct Neon;

impl Simd<16> for Neon {
    type Vector = uint8x16_t;

    #[inline(always)]
    fn load(self, bytes: &[u8; 16]) -> uint8x16_t {
        // SAFETY: `self` proves NEON; the load reads the 16 bytes, at any alignment.
        unsafe { vld1q_u8(bytes.as_ptr()) }
    }

    #[inline(always)]
    fn store(self, vector: uint8x16_t, bytes: &mut [u8; 16]) {
        // SAFETY: `self` proves NEON; the store writes the 16 bytes, at any alignment.
        unsafe { vst1q_u8(bytes.as_mut_ptr(), vector) }
    }

    #[inline(always)]
    fn xor(self, a: uint8x16_t, b: uint8x16_t) -> uint8x16_t {
        // SAFETY: `self` proves NEON.
        unsafe { veorq_u8(a, b) }
    }

    #[inline(always)]
    fn multiply(self, vector: uint8x16_t, [low, high]: &[[u8; 16]; 2]) -> uint8x16_t {
        // SAFETY: `self` proves NEON.
        unsafe {
            let low = vqtbl1q_u8(self.load(low), vandq_u8(vector, vdupq_n_u8(0xf)));
            let high = vqtbl1q_u8(self.load(high), vshrq_n_u8::<4>(vector));
            self.xor(low, high)
        }
    }
}
