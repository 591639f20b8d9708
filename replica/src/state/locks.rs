//! State machines behind a lock: `Arc<Mutex<M>>` and `Arc<RwLock<M>>`.
//!
//! They ignore poisoning, because the replica already decides what happens after a panic.

use crate::checkpoint::view::CheckpointView;
use crate::state::durable::{DurableStateMachine, Snapshot, Syncer};
use crate::state::files::ReceivedFiles;
use crate::state::state_machine::{AnyView, Context, StateMachine};
use bytes::BytesMut;
use quorate_consensus::session::{Ended, SessionInfo};
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

/// Expands each signature to a method that takes the lock and calls the same method inside it.
macro_rules! forward {
    ($lock:ident;) => {};
    (
        $lock:ident;
        fn $name:ident(&self $(, $arg:ident: $type:ty)*) $(-> $out:ty)?; $($rest:tt)*
    ) => {
        fn $name(&self $(, $arg: $type)*) $(-> $out)? {
            let machine = self.$lock().unwrap_or_else(PoisonError::into_inner);
            // A panic in a `&self` method must fail only its own request. Unlock before unwinding,
            // or the poisoned mutex would make the application's next `lock().unwrap()` panic too.
            let outcome = catch_unwind(AssertUnwindSafe(|| machine.$name($($arg),*)));
            drop(machine);
            outcome.unwrap_or_else(|payload| resume_unwind(payload))
        }
        forward!($lock; $($rest)*);
    };
    (
        $lock:ident;
        fn $name:ident(&mut self $(, $arg:ident: $type:ty)*) $(-> $out:ty)?; $($rest:tt)*
    ) => {
        fn $name(&mut self $(, $arg: $type)*) $(-> $out)? {
            self.$lock().unwrap_or_else(PoisonError::into_inner).$name($($arg),*)
        }
        forward!($lock; $($rest)*);
    };
}

/// Implements both traits for `Arc<$lock<M>>`, whose locking methods are `$read` and `$write`.
macro_rules! implement {
    ($lock:ident, $read:ident, $write:ident $(, $bound:ident)?) => {
        /// Takes the lock for each call. Other threads may read the state, but must not change it.
        #[deny(clippy::missing_trait_methods)]
        impl<M: StateMachine $(+ $bound)?> StateMachine for Arc<$lock<M>> {
            forward! {
                $read;
                fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut);
                fn checkpoint(&self, version: u32) -> Option<CheckpointView>;
                fn next_deadline_ms(&self) -> Option<u64>;
                fn view(&self) -> io::Result<AnyView>;
                fn versions(&self) -> RangeInclusive<u32>;
                fn application_name(&self) -> Option<&'static str>;
                fn checkpoint_format(&self) -> Option<u32>;
            }

            forward! {
                $write;
                fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut);
                fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()>;
                fn advance(&mut self, context: &Context) -> io::Result<()>;
                fn set_time_back(&mut self, by_ms: u64) -> io::Result<()>;
                fn end_batch(&mut self, context: &Context) -> io::Result<()>;
                fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()>;
                fn session_opened(&mut self, context: &Context, session: &SessionInfo)
                    -> io::Result<()>;
                fn session_ended(&mut self, context: &Context, session: &SessionInfo, why: Ended)
                    -> io::Result<()>;
            }
        }

        /// Takes the lock for each call. Other threads may read the state, but must not change it.
        #[deny(clippy::missing_trait_methods)]
        impl<M: DurableStateMachine $(+ $bound)?> DurableStateMachine for Arc<$lock<M>> {
            fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
                // As in a `&self` method, a panic here must not poison the lock.
                let mut machine = self.$write().unwrap_or_else(PoisonError::into_inner);
                let outcome = catch_unwind(AssertUnwindSafe(|| machine.snapshot()));
                drop(machine);
                outcome.unwrap_or_else(|payload| resume_unwind(payload))
            }

            forward! {
                $read;
                fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut)
                    -> io::Result<()>;
                fn syncer(&self) -> Option<Syncer>;
                fn next_deadline_ms(&self) -> Option<u64>;
                fn view(&self) -> io::Result<AnyView>;
                fn versions(&self) -> RangeInclusive<u32>;
                fn application_name(&self) -> Option<&'static str>;
            }

            forward! {
                $write;
                fn position(&mut self) -> io::Result<Option<Vec<u8>>>;
                fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut)
                    -> io::Result<()>;
                fn commit(&mut self, position: &[u8]) -> io::Result<()>;
                fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()>;
                fn advance(&mut self, context: &Context) -> io::Result<()>;
                fn set_time_back(&mut self, by_ms: u64) -> io::Result<()>;
                fn end_batch(&mut self, context: &Context) -> io::Result<()>;
                fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()>;
                fn session_opened(&mut self, context: &Context, session: &SessionInfo)
                    -> io::Result<()>;
                fn session_ended(&mut self, context: &Context, session: &SessionInfo, why: Ended)
                    -> io::Result<()>;
            }
        }
    };
}

implement!(Mutex, lock, lock);
implement!(RwLock, read, write, Sync);
