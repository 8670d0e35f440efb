//! Every kernel that this processor supports, against a reference that shares no code or table with them.

use std::array;

use super::{Kernel, Row};

/// Multiplies polynomials, and then takes the remainder.
fn reference_product(a: u8, b: u8) -> u8 {
    let product = (0..8).filter(|bit| b >> bit & 1 == 1).fold(0, |sum, bit| sum ^ (u16::from(a) << bit));
    (8..16).rev().fold(product, |rest, bit| if rest >> bit & 1 == 1 { rest ^ (0x11d << (bit - 8)) } else { rest }) as u8
}

/// Puts the outputs at `offset` in larger buffers, to notice a write beside them.
fn check_all_kernels(inputs: &[&[u8]], matrix: &[[u8; 8]], offset: usize) {
    let length = inputs[0].len();
    let blank = vec![vec![0xa5; offset + length + 32]; matrix.len()];
    let mut expected = blank.clone();
    for (buffer, factors) in expected.iter_mut().zip(matrix) {
        for (at, byte) in buffer[offset..][..length].iter_mut().enumerate() {
            *byte = inputs.iter().zip(factors).fold(0, |sum, (input, by)| sum ^ reference_product(input[at], *by));
        }
    }
    for kernel in Kernel::vectorised().chain([Kernel::PORTABLE]) {
        let mut buffers = blank.clone();
        let mut rows: Vec<_> = (buffers.iter_mut().zip(matrix))
            .map(|(buffer, &coefficients)| Row { coefficients, output: &mut buffer[offset..][..length] })
            .collect();
        if kernel.name != Kernel::PORTABLE.name {
            let done = (kernel.whole_vectors)(inputs, &mut rows);
            assert!(length - done < 32, "{} left {} bytes to the portable loop", kernel.name, length - done);
        }
        kernel.apply(inputs, &mut rows);
        assert_eq!(buffers, expected, "{}: {} inputs of {length} bytes, {matrix:?}", kernel.name, inputs.len());
    }
}

#[test]
fn every_kernel_multiplies_every_pair_of_bytes() {
    println!("kernels: {:?}", Kernel::vectorised().map(|kernel| kernel.name).collect::<Vec<_>>());
    let bytes: Vec<u8> = (0..=255).collect();
    for factor in 0..=255 {
        check_all_kernels(&[&bytes, &[0; 256]], &[[factor; 8]], 0);
    }
}

#[test]
fn every_kernel_handles_every_shape_length_and_alignment() {
    let mut state = 1u32;
    let mut random = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    };
    let data: [[u8; 200]; 8] = array::from_fn(|_| array::from_fn(|_| random()));
    for k in [2, 4, 8] {
        for length in 0..=130 {
            let inputs: Vec<_> = data[..k].iter().map(|input| &input[usize::from(random() % 64)..][..length]).collect();
            let [a, b] = array::from_fn(|_| array::from_fn(|_| random()));
            let mut almost_xor = [1; 8];
            almost_xor[k - 1] = 2;
            for matrix in [&[a][..], &[a, b], &[[1; 8]], &[[1; 8], b], &[a, [1; 8]], &[almost_xor]] {
                check_all_kernels(&inputs, matrix, usize::from(random() % 64));
            }
        }
    }
}
