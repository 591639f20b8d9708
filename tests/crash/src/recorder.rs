//! A storage backend that is backed by an [`Image`] and records every operation.

use crate::disk::Image;
use parking_lot::{Mutex, MutexGuard};
use quorate_pmem_log::{Area, Medium, Profile};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// An operation on a medium, or an annotation by the run.
#[derive(Clone, Debug)]
pub enum Event<M> {
    /// Annotation: what the run is doing.
    Mark(M),
    /// [`Area::write`].
    Write {
        /// The area's number.
        area: u32,
        /// Start of the range.
        offset: u64,
        /// The bytes written.
        bytes: Box<[u8]>,
    },
    /// [`Area::persist`].
    Persist {
        /// The area's number.
        area: u32,
        /// Start of the range.
        offset: u64,
        /// Length of the range in bytes.
        bytes: u64,
    },
    /// [`Medium::open`].
    Open {
        /// The area's name.
        name: String,
        /// Its number.
        area: u32,
    },
    /// [`Medium::create`].
    Create {
        /// The new area's name.
        name: String,
        /// Its number.
        area: u32,
        /// Its size in bytes.
        bytes: u64,
    },
    /// [`Medium::rename`].
    Rename {
        /// The old name.
        from: String,
        /// The new name.
        to: String,
    },
    /// [`Medium::remove`].
    Remove {
        /// The name.
        name: String,
    },
}

/// Recording medium. Clones share their state.
#[derive(Debug)]
pub struct Recorder<M> {
    profile: Profile,
    shared: Arc<Mutex<Recording<M>>>,
}

impl<M> Clone for Recorder<M> {
    fn clone(&self) -> Self {
        Self { profile: self.profile, shared: Arc::clone(&self.shared) }
    }
}

#[derive(Debug)]
struct Recording<M> {
    image: Image,
    /// The events so far; `None` if recording is off.
    events: Option<Vec<Event<M>>>,
}

impl<M> Recording<M> {
    fn push(&mut self, event: impl FnOnce() -> Event<M>) {
        if let Some(events) = &mut self.events {
            events.push(event());
        }
    }
}

impl<M> Recorder<M> {
    /// Creates a medium that holds `image`. Events are kept if `records` is set.
    #[must_use]
    pub fn new(profile: Profile, image: Image, records: bool) -> Self {
        let events = records.then(Vec::new);
        Self { profile, shared: Arc::new(Mutex::new(Recording { image, events })) }
    }

    fn lock(&self) -> MutexGuard<'_, Recording<M>> {
        self.shared.lock()
    }

    /// Records an annotation.
    pub fn mark(&self, mark: M) {
        self.lock().push(|| Event::Mark(mark));
    }

    /// An independent medium with the same contents that records nothing, for inspection.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self::new(self.profile, self.lock().image.clone(), false)
    }

    /// The current contents.
    pub(crate) fn image(&self) -> Image {
        self.lock().image.clone()
    }

    /// Returns the events so far and stops recording.
    #[must_use]
    pub fn take(&self) -> Vec<Event<M>> {
        self.lock().events.take().unwrap_or_default()
    }
}

impl<M: Send + std::fmt::Debug + 'static> Recorder<M> {
    fn area(&self, number: u32, bytes: u64) -> Arc<dyn Area> {
        Arc::new(RecordedArea { recorder: self.clone(), number, bytes })
    }
}

impl<M: Send + std::fmt::Debug + 'static> Medium for Recorder<M> {
    fn profile(&self) -> Profile {
        self.profile
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().image.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Area>> {
        let mut recording = self.lock();
        let area = *recording.image.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        let bytes = recording.image.areas[&area].len() as u64;
        recording.push(|| Event::Open { name: name.to_owned(), area });
        drop(recording);
        Ok(self.area(area, bytes))
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>> {
        let mut recording = self.lock();
        let area = recording.image.next;
        recording.image.next += 1;
        recording.image.names.insert(name.to_owned(), area);
        recording.image.areas.insert(area, Arc::new(vec![0; bytes as usize]));
        recording.push(|| Event::Create { name: name.to_owned(), area, bytes });
        drop(recording);
        Ok(self.area(area, bytes))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut recording = self.lock();
        let area = recording.image.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        recording.image.names.insert(to.to_owned(), area);
        recording.push(|| Event::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut recording = self.lock();
        recording.image.names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        recording.push(|| Event::Remove { name: name.to_owned() });
        Ok(())
    }
}

#[derive(Debug)]
struct RecordedArea<M> {
    recorder: Recorder<M>,
    number: u32,
    bytes: u64,
}

impl<M: Send + std::fmt::Debug + 'static> Area for RecordedArea<M> {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let recording = self.recorder.lock();
        let (start, end) = (offset as usize, offset as usize + into.len());
        let mut unreadable = recording.image.unreadable.iter();
        if unreadable.any(|(area, bad)| *area == self.number && bad.start < end && start < bad.end)
        {
            const EIO: i32 = 5;
            return Err(io::Error::from_raw_os_error(EIO));
        }
        let bytes = &recording.image.areas[&self.number];
        let from = bytes.get(offset as usize..).and_then(|rest| rest.get(..into.len()));
        into.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        assert!(offset.is_multiple_of(8), "a write at {offset} is not aligned");
        let mut recording = self.recorder.lock();
        let contents = recording.image.areas.get_mut(&self.number).map(Arc::make_mut);
        let target = contents.and_then(|contents| contents.get_mut(offset as usize..));
        let target = target.ok_or(io::ErrorKind::UnexpectedEof)?;
        target.get_mut(..bytes.len()).ok_or(io::ErrorKind::UnexpectedEof)?.copy_from_slice(bytes);

        // The contract allows zeros in the rest of the last word; a mapping writes them.
        let rest = bytes.len().next_multiple_of(8).min(target.len());
        target[bytes.len()..rest].fill(0);

        let area = self.number;
        recording.push(|| Event::Write { area, offset, bytes: bytes.into() });
        Ok(())
    }

    fn persist(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let area = self.number;
        self.recorder.lock().push(|| Event::Persist { area, offset, bytes });
        Ok(())
    }
}
