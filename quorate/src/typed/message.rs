//! Encodes commands, queries, replies and events so that they are read as they were written, or
//! says why they cannot be.

use super::decode_all;
use super::encoder::Encoder;
use super::outline::{Layout, Mismatch, ONE_SIDED, Token};
use super::shape::{self, Explored};
use parking_lot::RwLock;
use quorate_replica::{Context, Shape, guard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::{TypeId, type_name};
use std::collections::BTreeMap;

/// What a type reads.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) layout: Layout,
    /// See [`Explored::fault`].
    fault: Option<String>,
    /// See [`Explored::is_plain`].
    pub(super) is_plain: bool,
}

impl Reader {
    pub(super) fn new<T: DeserializeOwned>() -> Self {
        let Explored { shape, fault, is_plain, .. } = shape::explore::<T>(None);
        Self { layout: Layout::new(&shape), fault, is_plain }
    }

    /// Like [`Self::new`], but explores each type only once.
    pub(super) fn of<T: DeserializeOwned + 'static>() -> &'static Self {
        static KNOWN: RwLock<BTreeMap<TypeId, &Reader>> = RwLock::new(BTreeMap::new());
        if let Some(known) = KNOWN.read().get(&TypeId::of::<T>()) {
            return known;
        }
        // This runs the application's code, so it must not hold the lock.
        let reader = Self::new::<T>();
        KNOWN.write().entry(TypeId::of::<T>()).or_insert_with(|| Box::leak(Box::new(reader)))
    }

    /// Appends `value`, whose type this must be the reader of.
    ///
    /// # Errors
    /// Says why the value would not arrive as it is.
    pub(super) fn put<T>(&self, value: &T, encoder: &mut Encoder) -> Result<(), String>
    where
        T: Serialize + DeserializeOwned,
    {
        let start = encoder.bytes.len();
        let cause = match encoder.put(value) {
            Ok(()) => self.find_fault::<T>(encoder, start),
            Err(error) => Some(explain(&error)),
        };
        cause.map_or(Ok(()), |cause| Err(cannot_encode::<T>(&cause)))
    }

    /// Why a `T` misreads what `encoder` has written from `start` on, if it does.
    fn find_fault<T>(&self, encoder: &mut Encoder, start: usize) -> Option<String>
    where
        T: Serialize + DeserializeOwned,
    {
        if encoder.fault.is_some() {
            return encoder.fault.take();
        }
        let mismatch = match self.layout.check(&encoder.outline) {
            Ok(true) => return None,
            checked => checked.err(),
        };
        // A type may describe the same bytes differently when it writes and when it reads.
        let is_certain = mismatch.as_ref().is_some_and(|it| it.is_certain);
        if !is_certain && round_trips::<T>(&encoder.bytes[start..]) {
            return None;
        }
        Some(match (&self.fault, mismatch.as_deref()) {
            (Some(fault), _) => fault.clone(),
            (None, Some(Mismatch { text, advice, .. })) => format!("{text}. {advice}"),
            (None, None) => format!("it is not read as it is written. {ONE_SIDED}"),
        })
    }

    /// Decodes an event. Those from before protocol version 5 have an empty `outline`.
    pub(super) fn read_event<E: DeserializeOwned>(
        &self,
        payload: &[u8],
        outline: &[u8],
    ) -> Result<E, String> {
        let checked = if outline.is_empty() { Ok(true) } else { self.layout.check(outline) };
        let event = checked.map_err(|it| it.for_subscriber());
        let event = event.and_then(|_| decode_all(payload).map_err(|it| it.to_string()));
        event.map_err(|cause| self.fault.clone().unwrap_or(cause))
    }
}

fn round_trips<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Ok(Ok(value)) = guard(|| decode_all::<T>(bytes)) else { return false };
    Encoder::with(|encoder| encoder.put(&value).is_ok() && encoder.bytes == bytes)
}

pub(super) fn cannot_encode<T: ?Sized>(cause: &str) -> String {
    format!("cannot encode `{}`: {cause}", type_name::<T>())
}

/// Adds the attribute to serde's error about a skipped variant.
pub(super) fn explain(error: &impl ToString) -> String {
    let text = error.to_string();
    if !text.ends_with("cannot be serialized") {
        return text;
    }
    format!("{text}, because it has `#[serde(skip)]` or `#[serde(skip_serializing)]`")
}

/// Returns the shape of `T`, and why its values would be misread, as far as the type shows that.
pub(super) fn inspect<T>(version_of: Option<fn(&T) -> u32>) -> (Shape, Option<String>)
where
    T: Serialize + DeserializeOwned,
{
    let Explored { shape, fault, is_plain, samples } = shape::explore(version_of);
    let reader = Reader { layout: Layout::new(&shape), fault: None, is_plain };
    // The type may refuse to write a value that we have made up, which proves nothing.
    let sample_fault = |sample: T| {
        Encoder::with(|encoder| {
            encoder.put(&sample).ok().and_then(|()| reader.find_fault::<T>(encoder, 0))
        })
    };
    let in_samples = || samples.into_iter().find_map(|it| guard(|| sample_fault(it)).ok()?);
    (shape, fault.or_else(in_samples))
}

/// Emits `event` with its outline. If it cannot be encoded, its subscribers get the reason instead,
/// because a panic would stop every replica.
pub(super) fn emit<E: Serialize + ?Sized>(context: &Context, topic: &str, event: &E) {
    Encoder::with(|encoder| {
        if !context.is_canonical() {
            encoder.put_plain(event).expect("the event can be encoded");
            return context.emit(topic, &encoder.bytes);
        }
        let error = encoder.put(event).err().map(|error| explain(&error));
        let Some(cause) = error.or(encoder.fault.take()) else {
            return context.emit_with_outline(topic, &encoder.bytes, &encoder.outline);
        };
        let text = format!("the state machine {}", cannot_encode::<E>(&cause));
        context.emit_with_outline(
            topic,
            &[],
            &[&[Token::Unreadable as u8], text.as_bytes()].concat(),
        );
    });
}
