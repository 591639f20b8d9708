//! `math.random` and `math.randomseed`. As in Valkey, a seed gives the sequence of `lrand48`.

use super::{Arguments, Function};
use mlua::{Error, MultiValue, Result};
use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;

pub(super) const FUNCTIONS: &[(&str, Function)] = &[("random", random), ("randomseed", seed)];

/// The generator's state, or `None` until the current script uses it. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Random(Rc<Cell<Option<u64>>>);

impl Random {
    /// Keeps one script's seed from determining the numbers of the next.
    pub(crate) fn reset(&self) {
        self.0.set(None);
    }

    fn next_fraction(&self) -> f64 {
        let state = self.0.get().unwrap_or_else(|| RandomState::new().hash_one(()));
        let state = state.wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) % (1 << 48);
        self.0.set(Some(state));
        f64::from((state >> 17) as i32 % i32::MAX) / f64::from(i32::MAX)
    }
}

fn seed(arguments: &Arguments<'_>) -> Result<MultiValue> {
    let seed = arguments.int(1)?.cast_unsigned();
    arguments.random.0.set(Some(u64::from(seed) << 16 | 0x330E));
    arguments.returns(())
}

fn random(arguments: &Arguments<'_>) -> Result<MultiValue> {
    let fraction = arguments.random.next_fraction();
    let (low, high) = match arguments.values.len() {
        0 => return arguments.returns(fraction),
        1 => (1, arguments.int(1)?),
        2 => (arguments.int(1)?, arguments.int(2)?),
        _ => return Err(Error::runtime("wrong number of arguments")),
    };
    if low > high {
        return Err(arguments.bad(arguments.values.len(), "interval is empty"));
    }
    let (low, high) = (f64::from(low), f64::from(high));
    arguments.returns((fraction * (high - low + 1.0)).floor() + low)
}
