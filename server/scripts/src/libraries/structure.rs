//! The `struct` library, which packs values like C structures on a 64-bit, little-endian host.

use super::{Arguments, Function, message_pack::VALUES_MAX};
use crate::conversion::{number, truncate};
use mlua::{Error, MultiValue, Result, Value};

pub(super) const FUNCTIONS: &[(&str, Function)] =
    &[("pack", pack), ("unpack", unpack), ("size", size)];

const INTEGER_BYTES_MAX: usize = 32;

/// The rest of a format, and the settings that its options so far have made.
struct Format<'a> {
    arguments: &'a Arguments<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

/// A value, or the padding byte `x`. The size of a string is 0 unless it is fixed.
struct Field {
    letter: u8,
    size: usize,
    /// The number of bytes before it that align it.
    padding: usize,
}

impl<'a> Format<'a> {
    fn new(arguments: &'a Arguments<'a>, rest: &'a [u8]) -> Self {
        Self { arguments, rest, is_big_endian: false, alignment: 1 }
    }

    fn number_or(&mut self, default: usize) -> Result<usize> {
        let length = self.rest.iter().take_while(|it| it.is_ascii_digit()).count();
        let digits = self.rest.split_off(..length).unwrap_or_default();
        if digits.is_empty() {
            return Ok(default);
        }
        let number = String::from_utf8_lossy(digits).parse::<i32>();
        number.map(|it| it as usize).map_err(|_| Error::runtime("integral size overflow"))
    }

    /// Returns the next field, which follows `offset` bytes.
    fn next(&mut self, offset: usize) -> Result<Option<Field>> {
        while let Some(&letter) = self.rest.split_off_first() {
            let size = match letter {
                b's' => 0,
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'd' | b'l' | b'L' | b'T' => 8,
                b'c' => self.number_or(1)?,
                b'i' | b'I' => self.number_or(4)?,
                _ => {
                    self.set(letter)?;
                    continue;
                }
            };
            if letter != b'c' && size > INTEGER_BYTES_MAX {
                return Err(Error::runtime(format!(
                    "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                )));
            }
            let mask = if letter == b'c' { 0 } else { size.clamp(1, self.alignment) - 1 };
            let padding = (mask + 1 - (offset & mask)) & mask;
            return Ok(Some(Field { letter, size, padding }));
        }
        Ok(None)
    }

    fn set(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'=' | b'>' => self.is_big_endian = option == b'>',
            b'!' => self.alignment = self.number_or(8)?,
            _ => {
                let reason = format!("invalid format option '{}'", char::from(option));
                return Err(self.arguments.bad(1, &reason));
            }
        }
        match self.alignment {
            bytes if bytes.is_power_of_two() => Ok(()),
            bytes => Err(Error::runtime(format!("alignment {bytes} is not a power of 2"))),
        }
    }

    /// Converts a number's bytes from or to little endian.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

fn pack(arguments: &Arguments<'_>) -> Result<MultiValue> {
    let format = arguments.string(1)?.as_bytes();
    let mut format = Format::new(arguments, &format);
    let mut out = Vec::new();
    let mut position = 1;
    while let Some(Field { letter, size, padding }) = format.next(out.len())? {
        let start = out.len() + padding;
        out.resize(start, 0);
        position += usize::from(letter != b'x');
        match letter {
            b'x' => out.push(0),
            b'c' | b's' => {
                let text = arguments.string(position)?.as_bytes();
                let text = text.get(..if size == 0 { text.len() } else { size });
                out.extend(text.ok_or_else(|| arguments.bad(position, "string too short"))?);
                out.extend((letter == b's').then_some(0));
            }
            _ => {
                let bits = match arguments.number(position)? {
                    number if letter == b'f' => (number as f32).to_bits().into(),
                    number if letter == b'd' => number.to_bits(),
                    number if number < 0.0 => truncate(number).cast_unsigned(),
                    number => number as u128 as u64,
                };
                out.extend(bits.to_le_bytes());
                out.resize(start + size, 0);
                format.reorder(&mut out[start..]);
            }
        }
        arguments.limits.check_length(out.len())?;
    }
    arguments.returns_bytes(&out)
}

/// Returns the values, and then the position after them.
fn unpack(arguments: &Arguments<'_>) -> Result<MultiValue> {
    let (format, data) = (arguments.string(1)?.as_bytes(), arguments.string(2)?.as_bytes());
    let mut format = Format::new(arguments, &format);
    let offset = usize::try_from(i64::from(arguments.int_or(3, 1)?) - 1);
    let mut offset = offset.map_err(|_| arguments.bad(3, "offset must be 1 or greater"))?;
    let mut values = MultiValue::new();
    while let Some(Field { letter, mut size, padding }) = format.next(offset)? {
        if values.len() == VALUES_MAX {
            return Err(Error::runtime("too many results"));
        }
        offset += padding;
        let too_short = || arguments.bad(2, "data string too short");
        let rest = data.get(offset..).ok_or_else(too_short)?;
        if letter == b's' {
            let end = rest.iter().position(|byte| *byte == 0);
            size = end.ok_or_else(|| Error::runtime("unfinished string in data"))?;
        } else if letter == b'c' && size == 0 {
            let length = values.pop_back().as_ref().and_then(number);
            let length =
                length.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?;
            size = truncate(length) as usize;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        offset += size + usize::from(letter == b's');
        match letter {
            b'x' => {}
            b'c' | b's' => values.push_back(Value::String(arguments.lua.create_string(bytes)?)),
            _ => values.push_back(Value::Number(read_number(&format, letter, bytes))),
        }
    }
    values.push_back(Value::Number(offset as f64 + 1.0));
    Ok(values)
}

fn read_number(format: &Format<'_>, letter: u8, bytes: &[u8]) -> f64 {
    let mut buffer = [0; INTEGER_BYTES_MAX];
    buffer[..bytes.len()].copy_from_slice(bytes);
    format.reorder(&mut buffer[..bytes.len()]);
    let bits = u64::from_le_bytes(buffer.as_chunks().0[0]);
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    match letter {
        b'f' => f32::from_bits(bits as u32).into(),
        b'd' => f64::from_bits(bits),
        _ if letter.is_ascii_uppercase() => bits as f64,
        _ => ((bits << unused).cast_signed() >> unused) as f64,
    }
}

fn size(arguments: &Arguments<'_>) -> Result<MultiValue> {
    let format = arguments.string(1)?.as_bytes();
    let mut format = Format::new(arguments, &format);
    let mut total = 0;
    while let Some(Field { letter, size, padding }) = format.next(total)? {
        match (letter, size) {
            (b's', _) => return Err(arguments.bad(1, "option 's' has no fixed size")),
            (b'c', 0) => return Err(arguments.bad(1, "option 'c0' has no fixed size")),
            _ => total += padding + size,
        }
    }
    arguments.returns(total)
}
