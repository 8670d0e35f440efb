//! A column of integers, stored with the fewest bytes per value that its largest value needs.

use pflex_proto::codec::{CodecError, Reader, Wire as _};

/// A column grows by this many values at a time. Doubling would waste a third of the index's memory.
const GROWTH: usize = 32;

/// A list of integers. Its owner keeps the length, which a constant column does not record.
#[derive(Clone, Debug, Default)]
pub(super) struct Column {
    /// Bytes per value: 1, 2, 4 or 8; or 0 while all values equal `constant`.
    width: usize,
    constant: u64,
    bytes: Vec<u8>,
}

impl Column {
    #[inline]
    pub(super) fn get(&self, at: usize) -> u64 {
        match self.width {
            0 => self.constant,
            1 => self.bytes[at].into(),
            2 => u16::from_le_bytes(self.bytes.as_chunks().0[at]).into(),
            4 => u32::from_le_bytes(self.bytes.as_chunks().0[at]).into(),
            _ => u64::from_le_bytes(self.bytes.as_chunks().0[at]),
        }
    }

    pub(super) fn set(&mut self, at: usize, value: u64, len: usize) {
        if self.get(at) != value {
            self.widen(value, len);
            self.bytes[at * self.width..][..self.width].copy_from_slice(&value.to_le_bytes()[..self.width]);
        }
    }

    /// Inserts a value into a column that has `len` values.
    pub(super) fn insert(&mut self, at: usize, value: u64, len: usize) {
        if self.width == 0 && (len == 0 || value == self.constant) {
            self.constant = value;
            return;
        }
        self.widen(value, len);
        if self.bytes.capacity() - self.bytes.len() < self.width {
            self.bytes.reserve_exact(GROWTH * self.width);
        }
        self.bytes.extend_from_slice(&value.to_le_bytes()[..self.width]);
        self.bytes[at * self.width..].rotate_right(self.width);
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.bytes.drain(at * self.width..(at + 1) * self.width);
        if self.bytes.capacity() - self.bytes.len() > 2 * GROWTH * self.width {
            self.bytes.shrink_to_fit();
        }
    }

    /// Removes the values from `at` on, and returns them.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let bytes = self.bytes.split_off(at * self.width);
        self.bytes.shrink_to_fit();
        Self { bytes, ..*self }
    }

    /// Returns the position of the first value at or after `from` that is within `low..=high`.
    pub(super) fn find(&self, from: usize, len: usize, low: u64, high: u64) -> Option<usize> {
        let narrow = |max: u64| (low <= max).then_some(high.min(max));
        let rest = &self.bytes[from * self.width..];
        let found = match self.width {
            0 => (from < len && (low..=high).contains(&self.constant)).then_some(0),
            1 => {
                let wanted = low as u8..=narrow(u8::MAX.into())? as u8;
                position(rest, |value| wanted.contains(value))
            }
            2 => {
                let wanted = low as u16..=narrow(u16::MAX.into())? as u16;
                position(rest.as_chunks().0, |value| wanted.contains(&u16::from_le_bytes(*value)))
            }
            4 => {
                let wanted = low as u32..=narrow(u32::MAX.into())? as u32;
                position(rest.as_chunks().0, |value| wanted.contains(&u32::from_le_bytes(*value)))
            }
            _ => (from..len).position(|at| (low..=high).contains(&self.get(at))),
        };
        found.map(|at| from + at)
    }

    pub(super) const fn heap_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Encodes the width as a u8, then the constant as a u64 or else the values, little-endian.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.width as u8);
        if self.width == 0 {
            self.constant.encode(out);
        }
        out.extend_from_slice(&self.bytes);
    }

    pub(super) fn decode(reader: &mut Reader<'_>, len: usize) -> Result<Self, CodecError> {
        match reader.get::<u8>()?.into() {
            0 => Ok(Self { constant: reader.get()?, ..Self::default() }),
            width @ (1 | 2 | 4 | 8) => Ok(Self { width, constant: 0, bytes: reader.take(len * width)?.to_vec() }),
            other => Err(CodecError::BadTag { what: "column width", value: other as u64 }),
        }
    }

    /// Makes the column wide enough to store `value` beside its present values.
    fn widen(&mut self, value: u64, len: usize) {
        let largest = if self.width == 0 { value.max(self.constant) } else { value };
        let width = (8 - largest.leading_zeros() as usize / 8).next_power_of_two();
        if width > self.width {
            let mut bytes = Vec::with_capacity((len + 1) * width);
            (0..len).for_each(|at| bytes.extend_from_slice(&self.get(at).to_le_bytes()[..width]));
            self.width = width;
            self.bytes = bytes;
        }
    }
}

/// Like [`Iterator::position`], but first tests whole blocks without branching, which the compiler vectorises.
fn position<T>(values: &[T], is_wanted: impl Fn(&T) -> bool) -> Option<usize> {
    const BLOCK: usize = 32;
    let has_none = |block: &&[T; BLOCK]| !block.iter().fold(false, |any, value| any | is_wanted(value));
    let skipped = values.as_chunks().0.iter().take_while(has_none).count() * BLOCK;
    values[skipped..].iter().position(is_wanted).map(|at| skipped + at)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_column_behaves_like_a_vector(
            bits in 0..=64_u32,
            steps in prop::collection::vec((0..8_u8, any::<usize>(), any::<u64>(), 0..8_u32), 1..200),
        ) {
            let mut column = Column::default();
            let mut model = Vec::new();
            for (step, at, value, shift) in steps {
                let value = value.checked_shr(64 - bits + shift).unwrap_or(0);
                let len = model.len();
                match step {
                    0 if len > 0 => {
                        column.remove(at % len);
                        model.remove(at % len);
                    }
                    1 if len > 0 => {
                        column.set(at % len, value, len);
                        model[at % len] = value;
                    }
                    _ => {
                        column.insert(at % (len + 1), value, len);
                        model.insert(at % (len + 1), value);
                    }
                }
                let from = at % (model.len() + 1);
                for high in [value, u64::MAX] {
                    let expected = (from..model.len()).find(|at| (value..=high).contains(&model[*at]));
                    prop_assert_eq!(column.find(from, model.len(), value, high), expected);
                }
            }
            let mut encoded = Vec::new();
            column.encode(&mut encoded);
            let mut low = Column::decode(&mut Reader::new(&encoded), model.len()).unwrap();
            let half = model.len() / 2;
            let high = low.split_off(half);
            let values = (0..half).map(|at| low.get(at)).chain((0..model.len() - half).map(|at| high.get(at)));
            prop_assert_eq!(values.collect::<Vec<_>>(), model);
        }
    }
}
