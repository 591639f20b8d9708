//! Checks that the simulation finds bugs planted in a durable state machine.

use quorate::durable::{DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile};
use quorate::{BytesMut, Context};
use quorate_test::{Rng, Simulation};
use std::fs::{self, File};
use std::io::{self, Cursor, Read, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    None,
    ApplyWritesThrough,
    DropWritesTheTransaction,
    PositionInItsOwnFile,
    CommitOverwritesInPlace,
    CommitOmitsAKey,
    CommitOmitsThePosition,
    CommitTruncatesThePosition,
    CommitIsOnlyBuffered,
    CommitDiscardsAChange,
    TotalOnlyInMemory,
    QueryMissesTheTransaction,
    QueryChangesTheState,
    InvalidCommandIsAnError,
    SnapshotFileChanges,
    SnapshotIsFrozenLate,
    SnapshotLacksThePosition,
    SnapshotFailsAfterACrash,
    InstallMerges,
    InstallKeepsTheTransaction,
    InstallIsOnlyInMemory,
    InstallOverwritesInPlace,
    InstallRemovesFirst,
    InstallIgnoresAFailedRead,
    ReadsTheClock,
    ReadsAVariable,
}

const KEYS: usize = 32;
/// The values of the keys, and the number of commands.
type Data = [u8; KEYS + 1];
const TOTAL: usize = KEYS;

/// Counters in one file: 8 bytes that differ between replicas, the data, and the position.
struct Counters {
    bug: Bug,
    directory: PathBuf,
    committed: Data,
    position: Vec<u8>,
    /// The open transaction: indexes into the data, with their new values.
    changes: Vec<(usize, u8)>,
}

fn encode(data: &Data, position: &[u8]) -> Vec<u8> {
    [&u64::from(std::process::id()).to_le_bytes()[..], data, position].concat()
}

fn decode(file: &[u8]) -> io::Result<(Data, Vec<u8>)> {
    let parts = file.get(8..).and_then(<[u8]>::split_first_chunk);
    let (data, position) = parts.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((*data, position.to_vec()))
}

/// Replaces a file atomically.
fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(path.parent().unwrap())?.sync_all()
}

impl Counters {
    fn open(directory: &Path, bug: Bug) -> io::Result<Self> {
        let (mut committed, mut position) = match fs::read(directory.join("state")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => ([0; _], Vec::new()),
            file => decode(&file?)?,
        };
        match bug {
            Bug::TotalOnlyInMemory => committed[TOTAL] = 0,
            Bug::PositionInItsOwnFile => {
                position = fs::read(directory.join("position")).unwrap_or_default();
            }
            _ => {}
        }
        Ok(Self { bug, directory: directory.into(), committed, position, changes: Vec::new() })
    }

    fn file(&self) -> PathBuf {
        self.directory.join("state")
    }

    fn current(&self) -> Data {
        let mut data = self.committed;
        for &(index, value) in &self.changes {
            data[index] = value;
        }
        data
    }

    fn write_transaction(&self) -> io::Result<()> {
        replace(&self.file(), &encode(&self.current(), &self.position))
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        match self.bug {
            Bug::DropWritesTheTransaction => self.write_transaction().unwrap(),
            Bug::CommitIsOnlyBuffered => {
                replace(&self.file(), &encode(&self.committed, &self.position)).unwrap();
            }
            _ => {}
        }
    }
}

impl DurableStateMachine for Counters {
    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        Ok((!self.position.is_empty()).then(|| self.position.clone()))
    }

    /// A command is an amount and a key. The amount zero resets the counter.
    fn apply(&mut self, context: &Context, command: &[u8], _: &mut BytesMut) -> io::Result<()> {
        let key = usize::from(command[1]);
        if key >= KEYS {
            let is_error = self.bug == Bug::InvalidCommandIsAnError;
            return if is_error { Err(io::Error::other("no such key")) } else { Ok(()) };
        }

        let is_doubled = match self.bug {
            Bug::ReadsTheClock => {
                UNIX_EPOCH.elapsed().unwrap().as_millis() > u128::from(context.time_ms + 60_000)
            }
            Bug::ReadsAVariable => std::env::var_os("COUNTERS_DOUBLE").is_some(),
            _ => false,
        };
        let amount = command[0] << u8::from(is_doubled);
        let data = self.current();
        self.changes.retain(|(index, _)| ![key, TOTAL].contains(index));
        self.changes.push((TOTAL, data[TOTAL].wrapping_add(1)));
        self.changes.push((key, if amount == 0 { 0 } else { data[key].wrapping_add(amount) }));

        if self.bug == Bug::ApplyWritesThrough { self.write_transaction() } else { Ok(()) }
    }

    fn query(&self, _: &Context, query: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        let misses = self.bug == Bug::QueryMissesTheTransaction;
        let data = if misses { self.committed } else { self.current() };
        reply.extend_from_slice(&[data[usize::from(query[0])], data[TOTAL]]);

        if self.bug == Bug::QueryChangesTheState {
            let mut log =
                File::options().append(true).create(true).open(self.directory.join("log"))?;
            log.write_all(query)?;
            reply.extend_from_slice(&log.metadata()?.len().to_le_bytes());
        }
        Ok(())
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        if self.bug == Bug::CommitDiscardsAChange {
            self.changes.pop();
        }
        self.committed = self.current();
        self.changes.clear();
        self.position = position.to_vec();

        let mut data = self.committed;
        let mut stored = position;
        match self.bug {
            Bug::CommitOmitsAKey => data[KEYS - 1] = 0,
            Bug::CommitOmitsThePosition => stored = &[],
            Bug::CommitTruncatesThePosition => stored = &position[..position.len().min(65_535)],
            Bug::CommitIsOnlyBuffered => return Ok(()),
            Bug::PositionInItsOwnFile => replace(&self.directory.join("position"), position)?,
            Bug::CommitOverwritesInPlace => {
                let mut file = File::create(self.file())?;
                file.write_all(&encode(&data, &[]))?;
                file.sync_data()?;
                return file.write_all(position);
            }
            _ => {}
        }
        replace(&self.file(), &encode(&data, stored))?;
        if self.bug == Bug::SnapshotFileChanges {
            fs::copy(self.file(), self.directory.join("export"))?;
        }
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        let export = self.directory.join("export");
        match self.bug {
            Bug::SnapshotFileChanges => return Ok(Box::new(Opened(File::open(export)?))),
            Bug::SnapshotIsFrozenLate => return Ok(Box::new(Late(self.file()))),
            Bug::SnapshotFailsAfterACrash => drop(File::create_new(&export)?),
            _ => drop(File::create(&export)?),
        }
        let lacks = self.bug == Bug::SnapshotLacksThePosition;
        fs::write(&export, encode(&self.committed, if lacks { &[] } else { &self.position }))?;
        Ok(Box::new(Exported(export)))
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        let mut received = Vec::new();
        files.next_file()?;
        match self.bug {
            Bug::InstallOverwritesInPlace => {
                io::copy(files, &mut File::create(self.file())?)?;
                received = fs::read(self.file())?;
            }
            Bug::InstallIgnoresAFailedRead => drop(files.read_to_end(&mut received)),
            _ => drop(files.read_to_end(&mut received)?),
        }

        let (mut data, position) = decode(&received)?;
        if self.bug == Bug::InstallMerges {
            for (new, old) in data.iter_mut().zip(self.committed).filter(|(new, _)| **new == 0) {
                *new = old;
            }
        }
        if self.bug == Bug::InstallRemovesFirst && fs::exists(self.file())? {
            fs::remove_file(self.file())?;
        }
        if self.bug != Bug::InstallIsOnlyInMemory {
            replace(&self.file(), &encode(&data, &position))?;
        }
        if self.bug != Bug::InstallKeepsTheTransaction {
            self.changes.clear();
        }
        self.committed = data;
        self.position = position;
        Ok(())
    }

    fn syncer(&self) -> Option<quorate::durable::Syncer> {
        None
    }
}

/// A separate file that is deleted along with the snapshot.
struct Exported(PathBuf);

impl Snapshot for Exported {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        Ok(vec![SnapshotFile::new("state", File::open(&self.0)?)])
    }
}

impl Drop for Exported {
    fn drop(&mut self) {
        fs::remove_file(&self.0).unwrap();
    }
}

/// A file that commits overwrite.
struct Opened(File);

impl Snapshot for Opened {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        Ok(vec![SnapshotFile::new("state", self.0.try_clone()?)])
    }
}

/// Whatever the file holds when `files` is called.
struct Late(PathBuf);

impl Snapshot for Late {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        Ok(vec![SnapshotFile::new("state", Cursor::new(fs::read(&self.0)?))])
    }
}

fn simulation(bug: Bug) -> Simulation {
    let command = |random: &mut Rng, _: &[_]| vec![random.u8(..4), random.u8(..=KEYS as u8)];
    let query = |random: &mut Rng, _: &[_]| vec![random.u8(..KEYS as u8)];
    Simulation::durable(move |directory| Counters::open(directory, bug), command, query)
}

/// Asserts that each bug is found within ten seeds, with a message that contains the given text.
#[track_caller]
fn assert_found(bugs: &[(Bug, &str)]) {
    for &(bug, text) in bugs {
        let Err(violation) = simulation(bug).check(0..10) else { panic!("missed: {bug:?}") };
        println!("{bug:?}: {violation}");
        assert!(violation.problem.contains(text), "{bug:?}: {violation}");
    }
}

#[test]
fn a_correct_storage_passes_although_its_bytes_differ() {
    simulation(Bug::None).run(0..2);
}

#[test]
#[ignore = "very slow"]
fn long_a_correct_storage_passes_fifty_seeds() {
    simulation(Bug::None).run(0..50);
}

#[test]
#[ignore = "slow"]
fn bugs_in_commits_are_found() {
    let restart = "must contain everything up to the last commit";
    assert_found(&[
        (Bug::ApplyWritesThrough, restart),
        (Bug::DropWritesTheTransaction, "then a stop"),
        (Bug::PositionInItsOwnFile, "the data and the position atomically"),
        (Bug::CommitOverwritesInPlace, "the data and the position atomically"),
        (Bug::CommitOmitsAKey, restart),
        (Bug::CommitOmitsThePosition, "`position` returned `None`"),
        (Bug::CommitTruncatesThePosition, "`position` returned 65535 unrecognized bytes"),
        (Bug::CommitIsOnlyBuffered, restart),
        (Bug::CommitDiscardsAChange, "a commit must not change the state"),
        (Bug::TotalOnlyInMemory, restart),
    ]);
}

#[test]
fn bugs_in_commands_and_queries_are_found() {
    assert_found(&[
        (Bug::QueryMissesTheTransaction, "a query must see the open transaction"),
        (Bug::QueryChangesTheState, "not deterministic"),
        (
            Bug::InvalidCommandIsAnError,
            "`apply` failed, which would take a real replica out of service",
        ),
        (Bug::ReadsTheClock, "has read a clock"),
        (Bug::ReadsAVariable, "the environment variable COUNTERS_DOUBLE"),
    ]);
}

#[test]
fn bugs_in_snapshots_are_found() {
    assert_found(&[
        (Bug::SnapshotFileChanges, "snapshot's files change"),
        (Bug::SnapshotIsFrozenLate, "the state and the position of its commit"),
        (Bug::SnapshotLacksThePosition, "`position` returned `None`"),
        (Bug::SnapshotFailsAfterACrash, "4 snapshots in a row fail"),
    ]);
}

#[test]
fn bugs_in_install_are_found() {
    assert_found(&[
        (Bug::InstallMerges, "`install` must replace the whole state"),
        (Bug::InstallKeepsTheTransaction, "`install` must replace the whole state"),
        (Bug::InstallIsOnlyInMemory, "instead of the last committed position"),
        (Bug::InstallOverwritesInPlace, "failed read in the `install`"),
        (Bug::InstallRemovesFirst, "failed sync in the `install`"),
        (
            Bug::InstallIgnoresAFailedRead,
            "unrecognized bytes instead of the last committed position",
        ),
    ]);
}

#[test]
fn a_seed_repeats_its_violation() {
    let violation = simulation(Bug::PositionInItsOwnFile).check(0..10).unwrap_err();
    assert_eq!(simulation(Bug::PositionInItsOwnFile).check([violation.seed]), Err(violation));
}
