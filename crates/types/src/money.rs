//! Exact decimal amounts.

use std::fmt;
use std::iter::Sum;
use std::str::FromStr;

use crate::Rejection;

const PLACES: usize = 6;
const ONE: u128 = 1_000_000;
/// Enough for any currency, and small enough that no product of a price overflows.
const WHOLE_DIGITS_MAX: usize = 12;

/// A non-negative amount with six decimal places, without a currency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Money(u128);

impl Money {
    /// The amount 1.
    pub const ONE: Self = Self(ONE);

    /// Multiplies by a fraction whose denominator is not 0, and rounds half up.
    #[must_use]
    pub fn times(self, numerator: u128, denominator: u128) -> Self {
        Self(self.0.saturating_mul(numerator).saturating_add(denominator / 2) / denominator)
    }

    /// The amount of this many millionths.
    #[must_use]
    pub fn from_millionths(millionths: u128) -> Self {
        Self(millionths)
    }

    /// The difference, or 0 if `other` is greater.
    #[must_use]
    pub fn saturating_sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

/// Whether one amount of a price is 0 and the other is not. Such a price is free, because both apply.
#[must_use]
pub fn is_free_by_accident(hourly: &str, monthly: &str) -> bool {
    let [hourly, monthly] =
        [hourly, monthly].map(|text| text.parse().ok().map(|it: Money| it.0 == 0));
    hourly.zip(monthly).is_some_and(|(hourly, monthly)| hourly != monthly)
}

impl Sum for Money {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        Self(amounts.fold(0, |sum, amount| sum.saturating_add(amount.0)))
    }
}

impl FromStr for Money {
    type Err = Rejection;

    /// A comma is refused, because `1,200` means different amounts in different countries.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let text = text.trim();
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        let digits = || whole.bytes().chain(fraction.bytes());
        let significant = fraction.trim_end_matches('0');
        let is_valid = digits().next().is_some()
            && digits().all(|digit| digit.is_ascii_digit())
            && whole.len() <= WHOLE_DIGITS_MAX
            && significant.len() <= PLACES;
        if !is_valid {
            let accepted = format!(
                "an amount such as 0.0065, without a currency, with at most {WHOLE_DIGITS_MAX} \
                 digits before the point and {PLACES} after it"
            );
            return Err(Rejection::new(text, accepted));
        }
        let padded = digits().chain([b'0'; PLACES]).take(whole.len() + PLACES);
        Ok(Self(padded.fold(0, |number, digit| number * 10 + u128::from(digit - b'0'))))
    }
}

/// Prints at least two decimal places, and no further zeros.
impl fmt::Display for Money {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fraction = format!("{:06}", self.0 % ONE);
        write!(f, "{}.{:0<2}", self.0 / ONE, fraction.trim_end_matches('0'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_exact() {
        let money = |text: &str| text.parse::<Money>().unwrap();
        for (text, canonical) in [("5", "5.00"), (" .5 ", "0.50"), ("0.0065000000", "0.0065")] {
            assert_eq!(money(text).to_string(), canonical);
        }
        assert_eq!([money("0.1"), money("0.2")].into_iter().sum::<Money>(), money("0.3"));
        assert_eq!(money("0.000001").times(1, 2), money("0.000001"));
        assert_eq!(money("1").times(1, 3), money("0.333333"));
        for bad in ["", ".", "-1", "+1", "1,5", "1e3", "5 EUR", "0.0000001", "1234567890123"] {
            assert!(bad.parse::<Money>().is_err(), "{bad}");
        }
    }
}
