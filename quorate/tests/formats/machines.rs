//! The state machines whose files are recorded. Each keeps a journal with one line per command.
//!
//! Recorded files depend on these types and replies, so only ever adapt them to a changed API.

use quorate::durable::{DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile, Syncer};
use quorate::{BytesMut, CheckpointView, Context, StateMachine};
use std::fs;
use std::io::{self, Cursor, Read};
use std::path::PathBuf;

/// The journal's line for a command. It includes the context, which a replay has to reproduce.
fn line(context: &Context, command: &str) -> String {
    format!("{} {} {}\n", context.slot.0, context.time_ms, command.trim_end())
}

#[derive(Default)]
pub(super) struct Raw(String);

impl StateMachine for Raw {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.0 += &line(context, &String::from_utf8_lossy(command));
        reply.extend_from_slice(self.0.len().to_string().as_bytes());
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(self.0.as_bytes());
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let text = self.0.clone();
        Some(CheckpointView::new(move |out| out.write_all(text.as_bytes())))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        self.0 = io::read_to_string(image)?;
        Ok(())
    }
}

/// Its database is one file, with the length of the position, the position and the journal.
pub(super) struct OnDisk {
    file: PathBuf,
    journal: Raw,
}

impl OnDisk {
    pub(super) fn new(file: PathBuf) -> Self {
        Self { file, journal: Raw::default() }
    }

    fn replace_file(&self, bytes: &[u8]) -> io::Result<()> {
        let unfinished = self.file.with_extension("new");
        fs::write(&unfinished, bytes)?;
        fs::rename(unfinished, &self.file)
    }
}

struct Database(Vec<u8>);

impl Snapshot for Database {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        Ok(vec![SnapshotFile::new("database", Cursor::new(self.0.clone()))])
    }
}

impl DurableStateMachine for OnDisk {
    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        if !self.file.exists() {
            return Ok(None);
        }
        let bytes = fs::read(&self.file)?;
        let (length, rest) = bytes.split_first_chunk().unwrap();
        let (position, journal) = rest.split_at(u32::from_le_bytes(*length) as usize);
        self.journal = Raw(io::read_to_string(journal)?);
        Ok(Some(position.into()))
    }

    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        self.journal.apply(context, command, reply);
        Ok(())
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        self.journal.query(context, query, reply);
        Ok(())
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        let length = (position.len() as u32).to_le_bytes();
        self.replace_file(&[&length, position, self.journal.0.as_bytes()].concat())
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Database(fs::read(&self.file)?)))
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        let mut bytes = Vec::new();
        files.next_file()?;
        files.read_to_end(&mut bytes)?;
        self.replace_file(&bytes)?;
        self.position().map(drop)
    }

    fn syncer(&self) -> Option<Syncer> {
        None
    }
}

/// The first release of a typed state machine.
pub(super) mod first {
    use quorate::{TypedContext, TypedStateMachine};
    use serde::{Deserialize, Serialize};

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(crate) struct Journal {
        pub(super) lines: Vec<String>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    pub(crate) enum Command {
        Append(String),
    }

    impl TypedStateMachine for Journal {
        type Command = Command;
        type Reply = usize;
        type Query = ();
        type Answer = String;

        fn apply(&mut self, context: &TypedContext<Self>, Command::Append(text): Command) -> usize {
            self.lines.push(super::line(context, &text));
            self.lines.len()
        }

        fn query(&self, _: &TypedContext<Self>, (): ()) -> String {
            self.lines.concat()
        }
    }
}

/// The second release, which adds a command and a field.
pub(super) mod second {
    use super::first;
    use quorate::typed::decode;
    use quorate::{TypedContext, TypedStateMachine};
    use serde::{Deserialize, Serialize};
    use std::io;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(crate) struct Journal {
        stamps: u64,
        lines: Vec<String>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    pub(crate) enum Command {
        Append(String),
        Stamp,
    }

    impl TypedStateMachine for Journal {
        type Command = Command;
        type Reply = usize;
        type Query = ();
        type Answer = String;

        const VERSIONS: std::ops::RangeInclusive<u32> = 1..=2;

        fn apply(&mut self, context: &TypedContext<Self>, command: Command) -> usize {
            let text = match command {
                Command::Append(text) => text,
                Command::Stamp => {
                    self.stamps += 1;
                    format!("stamp {}", self.stamps)
                }
            };
            self.lines.push(super::line(context, &text));
            self.lines.len()
        }

        fn query(&self, _: &TypedContext<Self>, (): ()) -> String {
            self.lines.concat()
        }

        fn version_of(command: &Command) -> u32 {
            match command {
                Command::Append(_) => 1,
                Command::Stamp => 2,
            }
        }

        fn to_checkpoint(self, version: u32) -> io::Result<Vec<u8>> {
            match version {
                1 => quorate::typed::encode(&first::Journal { lines: self.lines }),
                _ => quorate::typed::encode(&self),
            }
        }

        fn from_checkpoint(image: &[u8], version: u32) -> io::Result<Self> {
            match version {
                1 => Ok(Self { stamps: 0, lines: decode::<first::Journal>(image)?.lines }),
                _ => decode(image),
            }
        }
    }
}
