//! The boot ID, which lets us detect that the machine has rebooted.

use crate::error::OpenError;
use std::{fs, io};

/// Identifies one boot of a machine. Data with [`crate::Durability::ProcessCrash`] only lasts until
/// the next boot. The ID is zero for backends that survive a reboot, and for those that do not even
/// outlive the process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Boot(pub u128);

impl Boot {
    /// The random ID that the kernel chose for this boot (random(4), `boot_id`).
    ///
    /// # Errors
    /// [`OpenError::NoBoot`] if the kernel does not provide it.
    pub fn current() -> Result<Self, OpenError> {
        let path = "/proc/sys/kernel/random/boot_id";
        let unavailable = |source| OpenError::NoBoot { path: path.into(), source };
        let text = fs::read_to_string(path).map_err(unavailable)?;
        let digits: String = text.trim().chars().filter(|digit| *digit != '-').collect();
        match u128::from_str_radix(&digits, 16) {
            Ok(number) if number != 0 => Ok(Self(number)),
            _ => Err(unavailable(io::ErrorKind::InvalidData.into())),
        }
    }
}
