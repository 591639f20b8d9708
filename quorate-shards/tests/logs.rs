//! Tests that log lines say which shard they are about.

use parking_lot::Mutex;
use quorate::{BytesMut, Context, Replica, StateMachine};
use quorate_shards::Host;
use std::io::{self, Write};

static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Output;

impl Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LINES.lock().push(String::from_utf8_lossy(line).into());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Talkative;

impl StateMachine for Talkative {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        tracing::info!("applying");
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

#[test]
fn span_names_the_shard() {
    tracing_subscriber::fmt().with_writer(|| Output).with_target(false).with_ansi(false).init();
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let builder = Replica::builder(9).member(9, "127.0.0.1:0").directory(directory.path());
    let host = Host::start(builder).unwrap();
    for shard in [901, 902] {
        let handle = host.open(shard, Talkative).inspect(quorate_rig::init).unwrap();
        handle.propose(b"").wait().unwrap();
        for event in ["elected leader", "applying"] {
            let expected = format!("replica{{id=9 shard={shard}}}: {event}");
            assert!(LINES.lock().iter().any(|line| line.contains(&expected)), "no {expected}");
        }
    }
}
