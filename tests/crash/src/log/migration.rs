//! A workload that upgrades a directory as a replica does: it names the application in a side file,
//! and then migrates the log.

use super::LogSubject;
use super::model::{Mark, Model, Phase};
use super::run::{NODE, Run, entry};
use crate::explore::{Subject, record};
use crate::recorder::Event;
use bytes::Bytes;
use quorate_consensus::{Ballot, Slot};
use quorate_pmem_log::{Record, SideFile};
use std::ops::Range;

const SIDE_FILE: &str = "application";
/// The field of a segment's header that states its format.
const SEGMENT_FORMAT: Range<usize> = 8..12;

/// Writes a log in the first of `formats`, and migrates it to each of the others. Each migration
/// begins while records are on their way to the disk, and is followed by enough of them to start a
/// new segment.
///
/// # Errors
/// Fails if the log misbehaves without any crash.
pub fn migration(subject: &LogSubject, formats: &[u32]) -> Result<Vec<Event<Mark>>, String> {
    let (events, done) = record(subject.profile(), |recorder| {
        let mut run = Run::open(subject, recorder, &Model::default())?;
        let ballot = Ballot { round: 1, node: NODE };
        let append = |run: &mut Run<'_>, bytes| {
            let last = run.model.newest().0;
            run.append(Record::Entry(entry(last.next(), ballot, 0, bytes)), last)
        };

        for (index, &format) in formats.iter().enumerate() {
            if index == 0 {
                run.migrate(format)?;
                run.bootstrap(Bytes::from(vec![0x5a; 900]))?;
                run.append(Record::Promise(ballot), Slot::ZERO)?;
            } else {
                // The first file fits into a page, and its replacement doesn't.
                run.replace_side_file(vec![1; 700].into())?;
                run.replace_side_file(vec![2; 5000].into())?;
                append(&mut run, 100)?;
                run.migrate(format)?;
            }
            for _ in 0..3 {
                append(&mut run, subject.segment_bytes as usize / 3)?;
                run.wait()?;
            }
            run.reopen(false)?;
        }

        // Segments of the old formats become spares.
        run.trim(run.model.newest().2)?;
        run.reopen(true)
    });
    done.map(|()| events)
}

impl Run<'_> {
    fn migrate(&mut self, format: u32) -> Result<(), String> {
        self.mark(Mark::Migrate(format));
        self.mark(Mark::Phase(Phase::Migrating));
        self.log().migrate(format).map_err(|error| format!("the migration failed: {error}"))?;
        self.mark(Mark::Format(format));
        self.mark(Mark::Phase(Phase::Running));
        Ok(())
    }

    fn replace_side_file(&mut self, contents: Bytes) -> Result<(), String> {
        self.mark(Mark::ReplaceSideFile(contents.clone()));
        SideFile::create(self.recorder, SIDE_FILE, &contents)
            .map_err(|error| format!("the side file was not written: {error}"))?;
        self.mark(Mark::SideFile(Some(contents)));
        Ok(())
    }

    /// Repeats the step that a crash has interrupted, given the model from before the crash.
    pub(super) fn finish_migration(&mut self, interrupted: &Model) -> Result<(), String> {
        if let Some(Some(contents)) = &interrupted.side_file.next {
            self.replace_side_file(contents.clone())?;
        }
        interrupted.next_format().map_or(Ok(()), |format| self.migrate(format))
    }

    pub(super) fn check_side_file(&mut self) -> Result<(), String> {
        let opened = SideFile::open(self.recorder, SIDE_FILE)
            .map_err(|error| format!("cannot open the side file: {error}"))?;
        let found = opened.map(|(_, contents)| Bytes::from(contents));
        if !self.model.side_file.allows(&found) {
            let length = found.map(|contents| contents.len());
            return Err(format!("the side file has wrong contents, of length {length:?}"));
        }
        self.mark(Mark::SideFile(found));
        Ok(())
    }

    /// A release that reads the superblock's format must be able to read every segment.
    pub(super) fn check_segment_formats(&mut self) -> Result<(), String> {
        let (image, log_format) = (self.recorder.image(), self.log().format());
        for (name, area) in image.names.iter().filter(|(name, _)| name.starts_with("segment-")) {
            let field = image.areas[area].get(SEGMENT_FORMAT).and_then(|it| it.try_into().ok());
            let format = field.map_or(0, u32::from_le_bytes);
            if format > log_format {
                return Err(format!("{name} has format {format} in a log of format {log_format}"));
            }
        }
        Ok(())
    }
}
