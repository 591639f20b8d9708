//! Parses and formats numbers the way Redis does, with strict integers and decimal fractions.
//!
//! The results end up in stored values and replies, so they must be identical on every
//! architecture. Nothing here depends on the C library, or on the `long double` type that Redis
//! uses.

use core::fmt::NumBuffer;
use std::fmt::Write as _;

/// Fractional digits of `INCRBYFLOAT`, as in Redis' `%.17Lf`.
pub(crate) const FRACTION_DIGITS: usize = 17;
/// 1 in fixed point: 10^17.
const ONE: i128 = 100_000_000_000_000_000;
/// Bound of fixed-point numbers: 10^20. The sum of two cannot overflow.
const FIXED_LIMIT: i128 = ONE * 100_000_000_000_000_000_000;
/// No printed `f64` is longer.
const NUMBER_BYTES_MAX: usize = 32;
/// The longest text accepted as a float, as in Redis.
const MAX_FLOAT_TEXT_BYTES: usize = 5 * 1024;

/// Parses an integer as Redis does: no spaces, no plus sign, no leading zeros, no `-0`.
#[inline]
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text.split_first()? {
        (b'-', rest) => (true, rest),
        _ => (false, text),
    };
    match digits {
        [b'0'] if !negative => return Some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }

    let mut magnitude = 0u64;
    for &digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        // Nineteen digits stay below 10^19, which a u64 holds.
        magnitude = magnitude * 10 + u64::from(digit - b'0');
    }

    if negative { 0i64.checked_sub_unsigned(magnitude) } else { i64::try_from(magnitude).ok() }
}

/// Parses a score. Accepts `inf`, but rejects NaN and finite numbers outside the range of `f64`.
pub(crate) fn parse_double(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok().filter(|text| text.len() < MAX_FLOAT_TEXT_BYTES)?;
    let number: f64 = text.parse().ok()?;
    // Rust parses an overflow such as `1e999` as infinity. Only `inf` and `infinity` have an `i`.
    (number.is_finite() || text.contains(['i', 'I'])).then_some(number)
}

/// A printed number, which needs no allocation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Printed {
    bytes: [u8; NUMBER_BYTES_MAX],
    len: usize,
}

impl Printed {
    /// The text.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    #[inline]
    pub(crate) fn of(text: &str) -> Self {
        let mut printed = Self::default();
        printed.push(text.bytes());
        printed
    }

    /// Lays out digits, of which the first stands for 10^`exponent`, with the point or zeros that
    /// they need.
    #[inline]
    pub(crate) fn positional(is_negative: bool, digits: &str, exponent: i32) -> Self {
        let mut printed = Self::of(if is_negative { "-" } else { "" });
        let zeros = |count| std::iter::repeat_n(b'0', count);
        let mut digits = digits.bytes();
        if let Ok(last) = usize::try_from(exponent) {
            printed.push((0..=last).map(|_| digits.next().unwrap_or(b'0')));
            printed.push((digits.len() > 0).then_some(b'.'));
        } else {
            printed.push(*b"0.");
            printed.push(zeros((-exponent - 1) as usize));
        }
        printed.push(digits);
        printed
    }

    /// The same in scientific notation, with at least `width` digits in the exponent.
    pub(crate) fn scientific(is_negative: bool, digits: &str, exponent: i32, width: usize) -> Self {
        let mut printed = Self::positional(is_negative, digits, 0);
        printed.push(format!("e{exponent:+0width$}", width = width + 1).bytes());
        printed
    }

    #[inline]
    fn push(&mut self, text: impl IntoIterator<Item = u8>) {
        for byte in text {
            self.bytes[self.len] = byte;
            self.len += 1;
        }
    }
}

/// Prints a number as C's `%.Ng` with N = `digits`, from 1 to 17, on every architecture.
pub fn format_double(number: f64, digits: usize) -> Printed {
    // Integers with few enough digits are common, and much faster to print. -0 keeps its sign.
    let integer = number as i64;
    let is_exact = (integer as f64).to_bits() == number.to_bits();
    if is_exact && integer.unsigned_abs() < 10u64.pow(digits.min(17) as u32) {
        return Printed::of(integer.format_into(&mut NumBuffer::new()));
    }
    let scientific = format!("{number:.*e}", digits - 1);
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return Printed::of(&scientific.to_ascii_lowercase());
    };
    let exponent = exponent.parse::<i32>().unwrap_or(0);
    let mantissa = mantissa.replace(['-', '.'], "");
    let significant = &mantissa[..mantissa.trim_end_matches('0').len().max(1)];
    if (-4..digits as i32).contains(&exponent) {
        Printed::positional(number.is_sign_negative(), significant, exponent)
    } else {
        Printed::scientific(number.is_sign_negative(), significant, exponent, 2)
    }
}

/// An invalid operand or sum of `INCRBYFLOAT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloatError {
    /// An operand is not a number.
    NotANumber,
    /// The sum is infinite or undefined.
    NotFinite,
}

/// Checks an operand of `INCRBYFLOAT`, and returns it as text and as the nearest `f64`.
///
/// Accepts a sign, digits with an optional point and exponent, `inf` and `infinity`. Hexadecimal
/// floats, which Redis accepts, are rejected.
pub(crate) fn parse_float(text: &[u8]) -> Result<(&str, f64), FloatError> {
    let text = std::str::from_utf8(text).ok().filter(|text| text.len() < MAX_FLOAT_TEXT_BYTES);
    let parsed = text.and_then(|text| Some((text, text.parse::<f64>().ok()?)));
    parsed.filter(|(_, float)| !float.is_nan()).ok_or(FloatError::NotANumber)
}

/// Adds two numbers for `INCRBYFLOAT` in application version 1. The result has no trailing zeros.
///
/// Numbers below 10^20 are added exactly, in fixed point with 17 decimals, and larger ones as
/// `f64`.
pub fn add_decimals(a: &[u8], b: &[u8]) -> Result<String, FloatError> {
    let a = Decimal::parse(a)?;
    let b = Decimal::parse(b)?;
    if let (Some(x), Some(y)) = (a.fixed, b.fixed) {
        return Ok(format_fixed(x + y));
    }

    let sum = a.float + b.float;
    if !sum.is_finite() {
        return Err(FloatError::NotFinite);
    }
    let text = format!("{sum:.17}");
    let trimmed = text.trim_end_matches('0').trim_end_matches('.');
    Ok(if trimmed == "-0" { "0".to_owned() } else { trimmed.to_owned() })
}

struct Decimal {
    float: f64,
    /// The number in units of 10^-17, if it is in range.
    fixed: Option<i128>,
}

impl Decimal {
    fn parse(text: &[u8]) -> Result<Decimal, FloatError> {
        let (text, float) = parse_float(text)?;
        let infinite_by_name = text.bytes().any(|b| matches!(b, b'i' | b'I'));
        if float.is_infinite() && !infinite_by_name {
            return Err(FloatError::NotANumber);
        }
        Ok(Decimal { float, fixed: parse_fixed(text) })
    }
}

/// Parses a number that `f64` accepts into fixed point. Rounds half away from zero.
fn parse_fixed(text: &str) -> Option<i128> {
    let (negative, text) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    let (mantissa, exponent) = match text.find(['e', 'E']) {
        Some(at) => (&text[..at], text[at + 1..].parse::<i32>().ok()?),
        None => (text, 0),
    };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

    // Decimal exponent of the first digit, in units of 10^-17.
    let mut power = i64::from(exponent) + whole.len() as i64 - 1 + FRACTION_DIGITS as i64;
    let mut fixed = 0i128;
    for digit in whole.bytes().chain(fraction.bytes()) {
        let value = i128::from(digit.checked_sub(b'0').filter(|value| *value < 10)?);
        if power >= 0 {
            if value != 0 {
                fixed += value.checked_mul(10i128.checked_pow(u32::try_from(power).ok()?)?)?;
            }
        } else if power == -1 && value >= 5 {
            fixed += 1;
        }
        if fixed >= FIXED_LIMIT {
            return None;
        }
        power -= 1;
    }

    Some(if negative { -fixed } else { fixed })
}

fn format_fixed(value: i128) -> String {
    let whole = value.unsigned_abs() / ONE as u128;
    let fraction = value.unsigned_abs() % ONE as u128;

    let mut text = String::new();
    let sign = if value < 0 { "-" } else { "" };
    // Writing into a String cannot fail.
    let _ = write!(text, "{sign}{whole}");
    if fraction != 0 {
        let _ = write!(text, ".{fraction:017}");
        text.truncate(text.trim_end_matches('0').len());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_strict() {
        assert_eq!(parse_integer(b"0"), Some(0));
        assert_eq!(parse_integer(b"-9223372036854775808"), Some(i64::MIN));
        assert_eq!(parse_integer(b"9223372036854775807"), Some(i64::MAX));
        for bad in ["", "-", "-0", "+1", "01", " 1", "1 ", "1.0", "9223372036854775808", "1a"] {
            assert_eq!(parse_integer(bad.as_bytes()), None, "{bad}");
        }
        assert_eq!(parse_integer(b"-9223372036854775809"), None);
    }

    #[track_caller]
    fn sum(a: &str, b: &str) -> String {
        add_decimals(a.as_bytes(), b.as_bytes()).expect("two numbers")
    }

    #[test]
    fn decimals_are_added_exactly() {
        assert_eq!(sum("10.5", "0.1"), "10.6");
        assert_eq!(sum("0.1", "0.2"), "0.3");
        assert_eq!(sum("5.0e3", "2.0e2"), "5200");
        assert_eq!(sum("3", "-3"), "0");
        assert_eq!(sum("-0.5", "0.25"), "-0.25");
        assert_eq!(sum("1e-17", "0"), "0.00000000000000001");
        assert_eq!(sum("5e-18", "0"), "0.00000000000000001");
        assert_eq!(sum("4e-18", "0"), "0");
        assert_eq!(sum(".5", "1."), "1.5");
        assert_eq!(sum("1e300", "1"), format!("{:.0}", 1e300));
        assert_eq!(sum("1e19", "1e19"), "20000000000000000000");
    }

    #[test]
    fn invalid_numbers_are_rejected() {
        for bad in ["", " 1", "1 ", "abc", "1e", "nan", "0x10", "1e999", "--1"] {
            assert_eq!(add_decimals(bad.as_bytes(), b"1"), Err(FloatError::NotANumber), "{bad}");
        }
        assert_eq!(add_decimals(b"inf", b"1"), Err(FloatError::NotFinite));
        assert_eq!(add_decimals(b"1e308", b"1.7e308"), Err(FloatError::NotFinite));
    }
}
