//! Structured data from the random input of a fuzzer. The fuzz targets of all crates use it.
//!
//! The crate `arbitrary` does not fit. It reads lengths from the end of an input, so a file in `fuzz/seeds` would no longer be a plain
//! sequence of steps. Each released method below would also remain, as a wrapper of the same length.

/// Converts the random input of a fuzzer to structured data. Any input is valid, and similar inputs yield similar data.
#[derive(Debug, Clone)]
pub struct Unstructured<'a>(&'a [u8]);

impl<'a> Unstructured<'a> {
    /// Starts at the beginning of an input.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Whether the input is used up. All further values are zero or empty.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the next byte.
    pub fn byte(&mut self) -> u8 {
        match self.0.split_first() {
            Some((first, rest)) => {
                self.0 = rest;
                *first
            }
            None => 0,
        }
    }

    /// Selects an element of a slice.
    ///
    /// # Panics
    /// If the slice is empty.
    pub fn choose<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::from(self.byte()) % all.len()]
    }

    /// Returns a number. Most are small or limits of integer types.
    pub fn number(&mut self) -> u64 {
        const EDGES: [u64; 8] = [
            u64::MAX,
            u64::MAX - 1,
            i64::MAX as u64,
            u32::MAX as u64,
            1 << 32,
            u16::MAX as u64,
            1 << 16,
            256,
        ];
        match self.byte() {
            small @ ..=0xEF => small.into(),
            edge @ ..=0xF7 => EDGES[usize::from(edge - 0xF0)],
            _ => u64::from_be_bytes(std::array::from_fn(|_| self.byte())),
        }
    }

    /// Returns a sequence of at most 127 bytes with a length byte, or at most 32,767 bytes with two length bytes.
    pub fn bytes(&mut self) -> &'a [u8] {
        let length = match self.byte() {
            short @ ..=0x7F => usize::from(short),
            long => usize::from(long & 0x7F) << 8 | usize::from(self.byte()),
        };
        let (piece, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        piece
    }

    /// Returns the valid UTF-8 at the beginning of the next sequence of [`bytes`](Self::bytes).
    pub fn text(&mut self) -> &'a str {
        let piece = self.bytes();
        piece.utf8_chunks().next().map_or("", |chunk| chunk.valid())
    }

    /// Iterates over the remaining sequences of [`bytes`](Self::bytes).
    pub fn chunks(mut self) -> impl Iterator<Item = &'a [u8]> {
        std::iter::from_fn(move || (!self.is_empty()).then(|| self.bytes()))
    }

    /// Returns the lowest bit of the next byte.
    pub fn bool(&mut self) -> bool {
        self.byte() % 2 == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_any_input() {
        let mut input = Unstructured::new(&[3, b'a', 0xFF, b'b', 0xF0, 7, 0x81, 0, 1]);
        assert_eq!((input.text(), input.number()), ("a", u64::MAX));
        assert_eq!(input.choose(&["x", "y"]), "y");
        assert_eq!(input.bytes(), [1]);
        assert!(input.is_empty());
        assert_eq!((input.byte(), input.number(), input.text()), (0, 0, ""));
        let pieces: Vec<&[u8]> = Unstructured::new(&[1, 9, 0, 2, 7]).chunks().collect();
        assert_eq!(pieces, [&[9][..], &[], &[7]]);
    }
}
