//! The state machine of a witness (rule W2).

use crate::state::state_machine::{CheckpointView, Context, StateMachine};
use bytes::BytesMut;
use std::io::{self, Read};

/// End of a witness's checkpoint, in place of a state. The configurations precede it.
const IMAGE: &[u8] = b"quorate witness\n";

/// A state machine without state.
#[derive(Debug, Default)]
pub(crate) struct WitnessMachine;

struct View;

impl CheckpointView for View {
    fn next_piece(&mut self, out: &mut BytesMut) -> bool {
        out.extend_from_slice(IMAGE);
        false
    }
}

impl StateMachine for WitnessMachine {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        unreachable!("a witness stores no commands")
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {
        unreachable!("a witness rejects queries")
    }

    fn checkpoint(&self) -> Option<Box<dyn CheckpointView>> {
        Some(Box::new(View))
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut found = Vec::new();
        image.take(IMAGE.len() as u64 + 1).read_to_end(&mut found)?;
        if found == IMAGE {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "it contains a state, so this directory is not a witness's. Start the replica without \
             `witness`, or with an empty directory",
        ))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;

    // Rule W2.
    #[test]
    fn a_witness_restores_only_its_own_image() {
        let mut image = BytesMut::new();
        assert!(!WitnessMachine.checkpoint().unwrap().next_piece(&mut image));
        WitnessMachine.restore(&mut &image[..]).unwrap();

        let others = [&b""[..], b"quorate witness", b"quorate witness\n ", b"some other state"];
        for other in others {
            let error = WitnessMachine.restore(&mut &other[..]).unwrap_err();
            assert!(error.to_string().contains("not a witness's"), "{error}");
        }
    }
}
