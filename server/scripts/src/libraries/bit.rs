//! The `bit` library, with the rules of LuaBitOp: fractions are rounded, results are signed 32-bit
//! integers, and only five bits of a shift count matter.

use super::{Arguments, Function};
use mlua::{MultiValue, Result};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("tobit", |it| signed(it, bits(it, 1)?)),
    ("bnot", |it| signed(it, !bits(it, 1)?)),
    ("bswap", |it| signed(it, bits(it, 1)?.swap_bytes())),
    ("band", |it| fold(it, |one, other| one & other)),
    ("bor", |it| fold(it, |one, other| one | other)),
    ("bxor", |it| fold(it, |one, other| one ^ other)),
    ("lshift", |it| shift(it, u32::wrapping_shl)),
    ("rshift", |it| shift(it, u32::wrapping_shr)),
    ("arshift", |it| shift(it, |bits, count| bits.cast_signed().wrapping_shr(count) as u32)),
    ("rol", |it| shift(it, u32::rotate_left)),
    ("ror", |it| shift(it, u32::rotate_right)),
    ("tohex", to_hex),
];

/// Adding this leaves the rounded integer in the low bits of the mantissa.
const ROUNDER: f64 = (3u64 << 51) as f64;

fn bits(arguments: &Arguments<'_>, position: usize) -> Result<u32> {
    Ok((arguments.number(position)? + ROUNDER).to_bits() as u32)
}

fn signed(arguments: &Arguments<'_>, bits: u32) -> Result<MultiValue> {
    arguments.returns(bits.cast_signed())
}

fn fold(arguments: &Arguments<'_>, combine: fn(u32, u32) -> u32) -> Result<MultiValue> {
    let mut result = bits(arguments, 1)?;
    for position in (2..=arguments.values.len()).rev() {
        result = combine(result, bits(arguments, position)?);
    }
    signed(arguments, result)
}

fn shift(arguments: &Arguments<'_>, shift: fn(u32, u32) -> u32) -> Result<MultiValue> {
    signed(arguments, shift(bits(arguments, 1)?, bits(arguments, 2)?))
}

/// A negative number of digits selects upper case.
fn to_hex(arguments: &Arguments<'_>) -> Result<MultiValue> {
    let value = bits(arguments, 1)?;
    let is_given = arguments.values.get(1).is_some_and(|it| !it.is_nil());
    let digits = if is_given { bits(arguments, 2)?.cast_signed() } else { 8 };
    let text = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    arguments.returns(&text[8 - digits.unsigned_abs().min(8) as usize..])
}
