//! Exact decimal numbers for selectors and labels. Floats could not distinguish long serial numbers.

/// Maximum digits after the decimal point, which leaves 26 before it.
const MAX_DECIMALS: usize = 12;

/// A fixed-point number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Number(i128);

impl Number {
    /// Parses numbers such as `16`, `-0.5` or `007`. Units, exponents and separators are not allowed.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        if !whole.ends_with(|last: char| last.is_ascii_digit()) || !(1..=MAX_DECIMALS).contains(&fraction.len()) {
            return None;
        }
        format!("{whole}{fraction:0<MAX_DECIMALS$}").parse().ok().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_ordered_exactly() {
        let ascending = ["-1", "-0.5", "0", "4.20", "4.3", "007", "16", "89310410106543789301", "89310410106543789302"];
        assert!(ascending.map(|text| Number::parse(text).unwrap()).is_sorted_by(|a, b| a < b));
        for text in ["", "-", ".5", "1.", "1.2.3", "1.-2", "1e3", "nan", "8GB", &"9".repeat(27)] {
            assert_eq!(Number::parse(text), None, "{text}");
        }
    }
}
