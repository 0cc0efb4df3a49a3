//! Human-readable sizes.

use std::fmt;

/// A size in decimal units: `999 B`, `1.5 MB`, `25 kB`.
#[derive(Clone, Copy, Debug)]
pub struct HumanBytes(pub u64);

impl fmt::Display for HumanBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
        if self.0 < 10 {
            return write!(f, "{} B", self.0);
        }
        let exponent = (self.0.ilog10() / 3) as usize;
        let value = self.0 as f64 / 1000f64.powi(exponent as i32);
        let rounded = (value * 10.0 + 0.5).floor() / 10.0;
        let unit = UNITS.get(exponent).copied().unwrap_or("EB");
        if rounded < 10.0 {
            write!(f, "{rounded:.1} {unit}")
        } else {
            write!(f, "{rounded:.0} {unit}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_print_as_in_go_humanize() {
        for (bytes, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (99, "99 B"),
            (1_000, "1.0 kB"),
            (20_480, "20 kB"),
            (2_147_483_648, "2.1 GB"),
            (999_999, "1000 kB"),
            (u64::MAX, "18 EB"),
        ] {
            assert_eq!(HumanBytes(bytes).to_string(), text);
        }
    }
}
