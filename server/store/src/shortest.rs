//! Prints a floating-point number as Valkey prints a score, with few digits.
//!
//! The digits come from Grisu2 (Florian Loitsch, "Printing Floating-Point Numbers Quickly and
//! Accurately with Integers", 2010). They always read back as the same number, but are not always
//! the shortest that do. Rust's own formatting and the `dtoa` crate therefore print some numbers
//! differently than Valkey. Replicas also compare these digits, so no upgrade may change them.

use crate::number::Printed;
use core::fmt::NumBuffer;

/// The exponent of the first of `POWERS`, and the distance between two of them.
const FIRST_POWER: i32 = -348;
const POWER_STEP: i32 = 8;
/// Powers of ten, each rounded to a 64-bit significand, with their binary exponents.
static POWERS: [(u64, i32); 87] = {
    let mut powers = [(0, 0); 87];
    let mut index = 0;
    while index < powers.len() {
        powers[index] = power_of_ten(FIRST_POWER + POWER_STEP * index as i32);
        index += 1;
    }
    powers
};

const fn power_of_ten(mut power: i32) -> (u64, i32) {
    // Computing with 124 bits keeps the error far below the 64 that we return.
    let (mut significand, mut exponent) = (1u128 << 123, -123);
    while power != 0 {
        let next = if power > 0 { significand * 10 } else { (significand << 4) / 10 };
        let excess = 4 - next.leading_zeros() as i32;
        significand = next >> excess;
        exponent += if power > 0 { excess } else { excess - 4 };
        power -= power.signum();
    }
    (((significand + (1 << 59)) >> 60) as u64, exponent + 60)
}

/// Prints a number as Valkey prints a score.
pub fn format_shortest(number: f64) -> Printed {
    let integer = number as i64;
    if (integer as f64).to_bits() == number.to_bits() && integer.unsigned_abs() <= 1 << 62 {
        return Printed::of(integer.format_into(&mut NumBuffer::new()));
    }
    if number == 0.0 || !number.is_finite() {
        return Printed::of(&number.to_string().to_ascii_lowercase());
    }

    let (digits, scale) = grisu2(number.abs());
    let mut buffer = NumBuffer::new();
    let digits = digits.format_into(&mut buffer);
    // The first digit stands for 10^`exponent`.
    let exponent = digits.len() as i32 + scale - 1;
    if (-6..8).contains(&scale) || (scale < 0 && exponent.abs() < 4) {
        Printed::positional(number < 0.0, digits, exponent)
    } else {
        Printed::scientific(number < 0.0, digits, exponent, 1)
    }
}

/// Returns `(digits, scale)` such that `digits` × 10^`scale` reads back as this positive number.
fn grisu2(number: f64) -> (u64, i32) {
    const HIDDEN_BIT: u64 = 1 << 52;
    let (significand, exponent) = match (number.to_bits() % HIDDEN_BIT, number.to_bits() >> 52) {
        (fraction, 0) => (fraction, -1074),
        (fraction, biased) => (fraction + HIDDEN_BIT, biased as i32 - 1075),
    };

    // Everything between the midpoints to the neighbouring numbers reads back as this number.
    let shift = significand.leading_zeros();
    let (middle, exponent) = (significand << shift, exponent - shift as i32);
    let above = 1 << (shift - 1);
    let below = if significand == HIDDEN_BIT { above / 2 } else { above };

    // Scale all three to fixed-point numbers with 32 to 60 fractional bits.
    let estimate = (f64::from(-exponent - 87) * std::f64::consts::LOG10_2) as i32;
    let mut index = ((estimate - FIRST_POWER) / POWER_STEP) as usize;
    let fraction_bits = loop {
        match -(exponent + POWERS[index].1 + 64) {
            ..32 => index -= 1,
            61.. => index += 1,
            bits => break bits,
        }
    };
    let power = u128::from(POWERS[index].0);
    let scaled = |it: u64| ((u128::from(it) * power + (1 << 63)) >> 64) as u64;
    let mut rest = scaled(middle + above) - 1;
    let mut width = rest - (scaled(middle - below) + 1);
    let mut distance = rest - scaled(middle);

    // Take as few digits of the upper bound as are within the interval. The last digit counts
    // multiples of `unit`.
    let mut scale = -(FIRST_POWER + POWER_STEP * index as i32);
    let mut unit = 1 << fraction_bits;
    let mut digits = rest >> fraction_bits;
    rest &= unit - 1;
    if rest <= width {
        while digits >= 10 && rest + digits % 10 * unit <= width {
            (rest, unit) = (rest + digits % 10 * unit, 10 * unit);
            (digits, scale) = (digits / 10, scale + 1);
        }
    } else {
        while rest >= width {
            (rest, width, distance) = (10 * rest, 10 * width, 10 * distance);
            (digits, scale) = (10 * digits + (rest >> fraction_bits), scale - 1);
            rest &= unit - 1;
        }
    }

    // Then move the last digit towards the number.
    while rest < distance && unit <= width - rest && unit < 2 * (distance - rest) {
        (digits, rest) = (digits - 1, rest + unit);
    }
    (digits, scale)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The texts are replies of Valkey 9.1.
    #[test]
    fn numbers_print_as_in_valkey() {
        let texts = "0 -0 1.1 -0.3333333333333333 0.00001 1.5e-6 1.2345678912345e-5 1e+19 1.5e+300 \
                     4611686018427387904 9223372036854776000 123456789012345680000 inf -inf nan \
                     1234567890123456.5 62.349000000000004 3.1554436208840472e-30 5e-324";
        for text in texts.split(' ') {
            assert_eq!(format_shortest(text.parse().unwrap()).as_bytes(), text.as_bytes());
        }
    }

    proptest! {
        #[test]
        fn every_number_reads_back(number in any::<f64>()) {
            let printed = format_shortest(number);
            prop_assert_eq!(str::from_utf8(printed.as_bytes()).unwrap().parse(), Ok(number));
        }
    }
}
