//! Arithmetic in GF(2^8), modulo the polynomial of the format. Addition is XOR.

use crate::format::POLYNOMIAL;

/// For each factor, its products with every low nibble and with every high nibble. A byte's product is the sum of those
/// of its nibbles, and 16 entries are what one shuffle instruction looks up.
pub(crate) static NIBBLE_PRODUCTS: [[[u8; 16]; 2]; 256] = {
    let mut products = [[[0; 16]; 2]; 256];
    let mut entry = 0;
    while entry < 256 * 16 {
        let factor = entry / 16;
        let nibble = entry % 16;
        products[factor][0][nibble] = shift_and_add(factor as u8, nibble as u8);
        products[factor][1][nibble] = shift_and_add(factor as u8, (nibble as u8) << 4);
        entry += 1;
    }
    products
};

#[inline]
pub(crate) fn multiply(factor: u8, byte: u8) -> u8 {
    let [low, high] = &NIBBLE_PRODUCTS[usize::from(factor)];
    low[usize::from(byte & 0xf)] ^ high[usize::from(byte >> 4)]
}

/// Returns 1/`byte`, which is `byte`^254 = `byte`^(2 + 4 + ... + 128) for any byte but zero.
pub(crate) fn inverse(byte: u8) -> u8 {
    let mut power = byte;
    let mut product = 1;
    for _ in 1..8 {
        power = multiply(power, power);
        product = multiply(product, power);
    }
    product
}

const fn shift_and_add(mut a: u8, mut b: u8) -> u8 {
    let mut product = 0;
    while b != 0 {
        product ^= a * (b & 1);
        a = (a << 1) ^ ((a >> 7) * POLYNOMIAL as u8);
        b >>= 1;
    }
    product
}
