//! Sizes in messages.

/// Formats a size with a binary unit, as `df -h` does.
#[doc(hidden)]
#[must_use]
pub fn format_bytes(bytes: u64) -> String {
    let exponent = (bytes.max(1).ilog2() / 10).min(5);
    let number = bytes as f64 / (1u64 << (10 * exponent)) as f64;
    let unit = ["B", "K", "M", "G", "T", "P"][exponent as usize];
    format!("{number:.*}{unit}", usize::from(number < 10.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes_as_df_does() {
        assert_eq!(
            [512 << 20, 15 << 29, 2 << 40].map(format_bytes),
            ["512M", "7.5G", "2.0T"]
        );
    }
}
