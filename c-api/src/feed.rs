//! Subscriptions to a state machine's events.

use crate::arguments::{output, poll_buffer, required, string};
use crate::error::{Code, Error, Result, entry, free, reject_in_callback, unless_inherited};
use crate::position::Position;
use crate::queue::Queue;
use crate::signal::Signal;
use quorate::client::TOPIC_BYTES_MAX;
use quorate::{Bytes, Failure, Reason};
use std::ffi::{c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::sync::Arc;
use std::task::{self, Poll, Waker};

/// Receives each event of one topic exactly once and in order.
///
/// A feed waits through elections and outages, and a client's feed moves to another replica when
/// its client does. The cluster never waits for a feed. If you fall so far behind that your next
/// event is no longer retained, the feed fails instead of skipping it.
pub struct Feed {
    inner: quorate::events::Feed,
    signal: Arc<Signal>,
    waker: Waker,
    /// An empty vector to swap with the signal's.
    spare: Vec<usize>,
    /// What the last poll's events point to.
    lent_payloads: Vec<Bytes>,
    resume: Option<quorate::Position>,
    /// The ID of the process that has created it.
    process: u32,
}

/// An event from quorate_emit().
#[repr(C)]
pub struct FeedEvent {
    /// Subscribe after this position to get the events that follow this one.
    pub position: Position,
    /// Never NULL, and valid until the feed is polled again or freed. It is neither aligned nor
    /// NUL-terminated.
    pub payload: *const c_void,
    pub size: usize,
}

impl Feed {
    fn poll(&mut self, events: &mut [MaybeUninit<FeedEvent>]) -> Result<usize> {
        self.lent_payloads.clear();
        self.spare = self.signal.take_woken(std::mem::take(&mut self.spare));
        self.spare.clear();
        for out in events {
            match self.inner.poll_next(&mut task::Context::from_waker(&self.waker)) {
                Poll::Ready(Ok(event)) => {
                    let lent = self.lent_payloads.push_mut(event.payload);
                    let (payload, size) = (lent.as_ptr().cast(), lent.len());
                    out.write(FeedEvent { position: event.position.into(), payload, size });
                }
                Poll::Ready(Err(failure)) if self.lent_payloads.is_empty() => {
                    return Err(self.fail(failure));
                }
                // The next poll gets the same error.
                Poll::Ready(Err(_)) => break,
                Poll::Pending => {
                    self.signal.lower();
                    break;
                }
            }
        }
        Ok(self.lent_payloads.len())
    }

    fn fail(&mut self, failure: Failure) -> Error {
        if let Failure::Rejected(
            Reason::EventsTrimmed { resume } | Reason::EventsUndone { resume },
        ) = failure
        {
            self.resume = Some(resume);
        }
        failure.into()
    }
}

/// Subscribes to the events of `topic` that follow the position `after`, from the queue's replica
/// or through its client. The events don't appear on the queue, which may be freed first. For the
/// events from now on, wait for quorate_barrier(), and pass quorate_position_after() with its slot.
///
/// A client's feed fails if it reaches no replica within the queue's timeout. From then on it waits
/// through outages of any length. The topic can have up to 1,024 bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_subscribe(
    queue: Option<&Queue>,
    topic: *const c_char,
    after: Position,
    feed: Option<&mut MaybeUninit<Option<Box<Feed>>>>,
) -> Code {
    entry(|| {
        let feed = output(feed, "feed")?;
        let queue = required(queue, "queue")?;
        reject_in_callback()?;
        // SAFETY: the caller passes a string or NULL.
        let topic = unsafe { string(topic, "topic") }?;
        if topic.len() > TOPIC_BYTES_MAX {
            return Err(Error::invalid(format!("the topic has more than {TOPIC_BYTES_MAX} bytes")));
        }
        let endpoint = queue.default_endpoint.with_timeout(queue.timeout());
        let inner = endpoint.subscribe_to(topic, after.to_rust());

        // Only a poll registers the waker, so the descriptor must ask for the first one.
        let signal = Arc::<Signal>::default();
        signal.raise(None);
        let (waker, spare, lent_payloads) = (signal.waker(0), Vec::new(), Vec::new());
        let (resume, process) = (None, std::process::id());
        *feed =
            Some(Box::new(Feed { inner, signal, waker, spare, lent_payloads, resume, process }));
        Ok(())
    })
}

/// Takes up to `capacity` events, and stores their number in `count`. It waits like quorate_poll().
///
/// An error is only returned after all events before it, and ends the feed. With
/// QUORATE_EVENTS_TRIMMED, QUORATE_EVENTS_UNDONE and QUORATE_FOREIGN_POSITION, you cannot go on
/// from its position. After any other error, you can subscribe again from there.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_feed_poll(
    feed: Option<&mut Feed>,
    events: *mut FeedEvent,
    capacity: usize,
    timeout_ms: c_int,
    count: Option<&mut MaybeUninit<usize>>,
) -> Code {
    entry(|| {
        let count = output(count, "count")?;
        let feed = required(feed, "feed")?;
        // SAFETY: the caller passes space for `capacity` events, or NULL.
        let events = unsafe { poll_buffer(events, capacity, "events") }?;
        *count = Arc::clone(&feed.signal).wait_for(timeout_ms, None, || feed.poll(events))?;
        Ok(())
    })
}

/// Like quorate_queue_fd(): stores a descriptor in `fd` that is readable whenever events or an
/// error may be waiting. quorate_feed_poll() resets it.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_feed_fd(
    feed: Option<&Feed>,
    fd: Option<&mut MaybeUninit<c_int>>,
) -> Code {
    entry(|| {
        let fd = required(fd, "fd")?.write(-1);
        *fd = required(feed, "feed")?.signal.descriptor()?;
        Ok(())
    })
}

/// Stores the position to resume after: that of the last event that the feed has returned, or a
/// later one with no event in between.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_feed_position(
    feed: Option<&Feed>,
    position: Option<&mut MaybeUninit<Position>>,
) -> Code {
    entry(|| {
        let position = output(position, "position")?;
        *position = required(feed, "feed")?.inner.position().into();
        Ok(())
    })
}

/// Stores the position after which a new feed can go on, once this one has failed. After
/// QUORATE_EVENTS_TRIMMED, that is the topic's last event that is gone. After
/// QUORATE_EVENTS_UNDONE, it is the last position that is still valid, so undo the effects of later
/// events. Otherwise this fails with QUORATE_INVALID.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_feed_resume_position(
    feed: Option<&Feed>,
    position: Option<&mut MaybeUninit<Position>>,
) -> Code {
    entry(|| {
        let position = output(position, "position")?;
        let intact = || Error::invalid("the feed has not reported trimmed or undone events");
        *position = required(feed, "feed")?.resume.ok_or_else(intact)?.into();
        Ok(())
    })
}

/// Ends the subscription, frees the feed and closes its descriptor.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_feed_free(feed: Option<Box<Feed>>) {
    let feed = feed.and_then(|feed| unless_inherited(feed, |it| it.process));
    free(feed.inspect(|feed| feed.signal.close()));
}
