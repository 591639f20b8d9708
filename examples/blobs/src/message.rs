//! Small control messages on a socket.

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{Read, Write};

pub fn write(mut socket: impl Write, message: &impl Serialize) -> Result<()> {
    let bytes = postcard::to_stdvec(message)?;
    let length = u16::try_from(bytes.len()).context("the message is too long")?;
    Ok(socket.write_all(&[&length.to_le_bytes(), &bytes[..]].concat())?)
}

pub fn read<T: DeserializeOwned>(mut socket: impl Read) -> Result<T> {
    let mut length = [0; 2];
    socket.read_exact(&mut length).context("the other side did not answer")?;
    let mut bytes = vec![0; u16::from_le_bytes(length).into()];
    socket.read_exact(&mut bytes)?;
    Ok(postcard::from_bytes(&bytes)?)
}
