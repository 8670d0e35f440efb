//! The kernels for x86-64: AVX2 and SSSE3.
#![allow(unsafe_code, reason = "vector instructions")]

use std::arch::x86_64::*;

use super::vector::{Simd, whole_vectors};
use super::{Kernel, Row};

pub(super) fn avx2() -> Option<Kernel> {
    #[target_feature(enable = "avx2")]
    fn run(inputs: &[&[u8]], rows: &mut [Row<'_>]) -> usize {
        whole_vectors(Avx2, inputs, rows)
    }
    // SAFETY: the kernel is returned only if the processor has AVX2.
    let kernel = Kernel { name: "AVX2", whole_vectors: |inputs, rows| unsafe { run(inputs, rows) } };
    is_x86_feature_detected!("avx2").then_some(kernel)
}

pub(super) fn ssse3() -> Option<Kernel> {
    #[target_feature(enable = "ssse3")]
    fn run(inputs: &[&[u8]], rows: &mut [Row<'_>]) -> usize {
        whole_vectors(Ssse3, inputs, rows)
    }
    // SAFETY: the kernel is returned only if the processor has SSSE3.
    let kernel = Kernel { name: "SSSE3", whole_vectors: |inputs, rows| unsafe { run(inputs, rows) } };
    is_x86_feature_detected!("ssse3").then_some(kernel)
}

/// Constructed only in [`avx2`], where the instructions are enabled.
#[derive(Clone, Copy)]
struct Avx2;

impl Simd<32> for Avx2 {
    type Vector = __m256i;

    #[inline(always)]
    fn load(self, bytes: &[u8; 32]) -> __m256i {
        // SAFETY: `self` proves AVX2; the load reads the 32 bytes, at any alignment.
        unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
    }

    #[inline(always)]
    fn store(self, vector: __m256i, bytes: &mut [u8; 32]) {
        // SAFETY: `self` proves AVX2; the store writes the 32 bytes, at any alignment.
        unsafe { _mm256_storeu_si256(bytes.as_mut_ptr().cast(), vector) }
    }

    #[inline(always)]
    fn xor(self, a: __m256i, b: __m256i) -> __m256i {
        // SAFETY: `self` proves AVX2.
        unsafe { _mm256_xor_si256(a, b) }
    }

    #[inline(always)]
    fn multiply(self, vector: __m256i, [low, high]: &[[u8; 16]; 2]) -> __m256i {
        // SAFETY: `self` proves AVX2; each load reads the 16 bytes of a table, at any alignment.
        unsafe {
            let low = _mm256_broadcastsi128_si256(_mm_loadu_si128(low.as_ptr().cast()));
            let high = _mm256_broadcastsi128_si256(_mm_loadu_si128(high.as_ptr().cast()));
            let mask = _mm256_set1_epi8(0xf);
            let low = _mm256_shuffle_epi8(low, _mm256_and_si256(vector, mask));
            let high = _mm256_shuffle_epi8(high, _mm256_and_si256(_mm256_srli_epi16::<4>(vector), mask));
            self.xor(low, high)
        }
    }
}

/// Constructed only in [`ssse3`], where the instructions are enabled.
#[derive(Clone, Copy)]
struct Ssse3;

impl Simd<16> for Ssse3 {
    type Vector = __m128i;

    #[inline(always)]
    fn load(self, bytes: &[u8; 16]) -> __m128i {
        // SAFETY: `self` proves SSSE3; the load reads the 16 bytes, at any alignment.
        unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) }
    }

    #[inline(always)]
    fn store(self, vector: __m128i, bytes: &mut [u8; 16]) {
        // SAFETY: `self` proves SSSE3; the store writes the 16 bytes, at any alignment.
        unsafe { _mm_storeu_si128(bytes.as_mut_ptr().cast(), vector) }
    }

    #[inline(always)]
    fn xor(self, a: __m128i, b: __m128i) -> __m128i {
        // SAFETY: `self` proves SSSE3.
        unsafe { _mm_xor_si128(a, b) }
    }

    #[inline(always)]
    fn multiply(self, vector: __m128i, [low, high]: &[[u8; 16]; 2]) -> __m128i {
        // SAFETY: `self` proves SSSE3.
        unsafe {
            let mask = _mm_set1_epi8(0xf);
            let low = _mm_shuffle_epi8(self.load(low), _mm_and_si128(vector, mask));
            let high = _mm_shuffle_epi8(self.load(high), _mm_and_si128(_mm_srli_epi16::<4>(vector), mask));
            self.xor(low, high)
        }
    }
}
