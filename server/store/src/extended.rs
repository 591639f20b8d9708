//! Adds numbers for `INCRBYFLOAT` as Valkey does on x86, where a `long double` has 64 significant
//! bits. For example, 128 plus 0.1 is 128.10000000000000001.
//!
//! Replicas on any architecture must agree, so we compute with exact integers, and round where
//! Valkey does: after parsing, after adding, and when printing.

use crate::number::{FRACTION_DIGITS, FloatError, parse_float};
use num_bigint::{BigInt, BigUint, Sign};

const SIGNIFICAND_BITS: u64 = 64;
/// Finite numbers are below 2 to this power.
const BITS_MAX: i64 = 16_384;
/// A number whose first digit has a power of ten outside this range overflows or becomes 0.
const DECIMAL_POWERS: std::ops::RangeInclusive<i64> = -4_951..=4_932;

/// The number `significand` × 2^`exponent`.
struct Extended {
    significand: BigInt,
    exponent: i64,
}

/// Returns the sum without trailing zeros, and adds the number of decimal places that the operands
/// span to `digits`, as a measure of the work.
pub(crate) fn add(a: &[u8], b: &[u8], digits: &mut u64) -> Result<String, FloatError> {
    let operands = (Extended::parse(a, digits)?, Extended::parse(b, digits)?);
    let (Some(a), Some(b)) = operands else { return Err(FloatError::NotFinite) };
    let exponent = a.exponent.min(b.exponent);
    let aligned = |it: Extended| it.significand << (it.exponent - exponent);
    let sum = Extended::rounded(aligned(a) + aligned(b), exponent);
    Ok(sum.ok_or(FloatError::NotFinite)?.format())
}

/// Divides by 2^`bits`, and rounds to the nearest integer, or to the even one in a tie.
fn shift_rounding(number: &BigUint, bits: u64) -> BigUint {
    let is_half_or_more = bits > 0 && number.bit(bits - 1);
    let is_tie = number.trailing_zeros() == bits.checked_sub(1);
    (number >> bits) + u8::from(is_half_or_more && (!is_tie || number.bit(bits)))
}

fn power_of_ten(power: u64) -> BigUint {
    BigUint::from(10u8).pow(power as u32)
}

impl Extended {
    /// Returns `None` on overflow.
    fn rounded(exact: BigInt, exponent: i64) -> Option<Self> {
        let (sign, magnitude) = exact.into_parts();
        let excess = magnitude.bits().saturating_sub(SIGNIFICAND_BITS);
        let significand = BigInt::from_biguint(sign, shift_rounding(&magnitude, excess));
        let exponent = exponent + excess as i64;
        (significand.bits() as i64 + exponent <= BITS_MAX).then_some(Self { significand, exponent })
    }

    /// Returns `None` for infinity.
    fn parse(text: &[u8], spanned: &mut u64) -> Result<Option<Self>, FloatError> {
        let (text, approximation) = parse_float(text)?;
        if text.contains(['i', 'I']) {
            return Ok(None);
        }
        let (mantissa, power) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let digits = mantissa.bytes().filter(u8::is_ascii_digit).map(|digit| digit - b'0');
        let digits: Vec<u8> = digits.skip_while(|digit| *digit == 0).collect();
        if digits.is_empty() {
            return Ok(Some(Self { significand: BigInt::ZERO, exponent: 0 }));
        }

        let fraction_len = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let power: i32 = power.parse().map_err(|_| FloatError::NotANumber)?;
        let power = i64::from(power) - fraction_len as i64;
        if !DECIMAL_POWERS.contains(&(power + digits.len() as i64 - 1)) {
            return Err(FloatError::NotANumber);
        }
        *spanned += digits.len() as u64 + power.unsigned_abs();

        let digits = BigUint::from_radix_be(&digits, 10).ok_or(FloatError::NotANumber)?;
        let scale = power_of_ten(power.unsigned_abs());
        let (magnitude, exponent) = if power >= 0 {
            (digits * scale, 0)
        } else {
            // The quotient gets spare bits, and one more that tells whether it is exact.
            let shift = scale.bits() + SIGNIFICAND_BITS + 2;
            let dividend = digits << shift;
            let quotient = &dividend / &scale;
            let is_inexact = &quotient * scale != dividend;
            ((quotient << 1u8) + u8::from(is_inexact), -(shift as i64) - 1)
        };
        let sign = if approximation.is_sign_negative() { Sign::Minus } else { Sign::Plus };
        let number = Self::rounded(BigInt::from_biguint(sign, magnitude), exponent);
        number.map(Some).ok_or(FloatError::NotANumber)
    }

    /// Prints the number as `%.17Lf` does, but without trailing zeros.
    fn format(&self) -> String {
        let scaled = self.significand.magnitude() * power_of_ten(FRACTION_DIGITS as u64);
        let scaled = match u64::try_from(self.exponent) {
            Ok(bits) => scaled << bits,
            Err(_) => shift_rounding(&scaled, self.exponent.unsigned_abs()),
        };
        let is_negative = self.significand.sign() == Sign::Minus && scaled != BigUint::ZERO;
        let digits = format!("{scaled:0>width$}", width = FRACTION_DIGITS + 1);
        let (whole, fraction) = digits.split_at(digits.len() - FRACTION_DIGITS);
        let text = format!("{}{whole}.{fraction}", if is_negative { "-" } else { "" });
        text.trim_end_matches('0').trim_end_matches('.').into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(a: &str, b: &str) -> Result<String, FloatError> {
        add(a.as_bytes(), b.as_bytes(), &mut 0)
    }

    /// The sums are replies of Valkey 9.1 on x86-64.
    #[test]
    fn sums_are_rounded_as_in_valkey() {
        for (a, b, expected) in [
            ("10.5", "0.1", "10.6"),
            ("128", "0.1", "128.10000000000000001"),
            ("1000.1", "0.1", "1000.19999999999999996"),
            ("9223372036854775807", "-1.25", "9223372036854775806"),
            ("5.0e3", "+2.E2", "5200"),
            ("0", "-1e-30", "0"),
            ("-.5", "0e99999999999", "-0.5"),
        ] {
            assert_eq!(sum(a, b).as_deref(), Ok(expected));
        }
        assert!(sum("1e400", "0").unwrap().starts_with("1000000000000000000028188068394758651458"));
    }

    #[test]
    fn numbers_out_of_range_are_rejected() {
        for bad in ["", " 1", "nan", "1e", "2e4932", "1e-5000", "1e99999999999"] {
            assert_eq!(sum("1", bad), Err(FloatError::NotANumber), "{bad}");
        }
        assert_eq!(sum("-inf", "1"), Err(FloatError::NotFinite));
        assert_eq!(sum("1e4932", "1e4932"), Err(FloatError::NotFinite));
    }
}
