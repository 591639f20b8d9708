//! State machines behind a lock: `Arc<Mutex<M>>` and `Arc<RwLock<M>>`.
//!
//! `inner` cannot return a reference that outlives the lock guard, so the default methods cannot
//! forward through a lock. These implementations forward every method explicitly instead.
//!
//! They ignore poisoning, because the replica already decides what happens after a panic.

use crate::checkpoint::view::CheckpointView;
use crate::state::capabilities::check_wrappers;
use crate::state::durable::{self, DurableStateMachine, ReceivedFiles, Snapshot, Syncer};
use crate::state::state_machine::{AnyView, CommandFilter, Context, Describer, StateMachine};
use bytes::{Bytes, BytesMut};
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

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
            fn inner(&self) -> &dyn StateMachine {
                self
            }

            fn inner_mut(&mut self) -> Option<&mut dyn StateMachine> {
                None
            }

            fn check_locked_wrappers(&mut self) -> io::Result<()> {
                check_wrappers(&mut *self.$write().unwrap_or_else(PoisonError::into_inner))
                    .map(drop)
            }

            forward! {
                $read;
                fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut);
                fn checkpoint(&self) -> Option<CheckpointView>;
                fn next_deadline_ms(&self) -> Option<u64>;
                fn view(&self) -> io::Result<AnyView>;
                fn describer(&self) -> Option<Describer>;
                fn privileged_commands(&self) -> Option<CommandFilter>;
                fn checkpoint_format(&self) -> Option<u32>;
                fn unresolved_commands(&self) -> Option<CommandFilter>;
                fn prepare(&self, commands: &[&[u8]]);
                fn prepare_queries(&self, queries: &[&[u8]]);
                fn last_work(&self) -> Duration;
            }

            forward! {
                $write;
                fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut);
                fn apply_shared(&mut self, context: &Context, command: Bytes, reply: &mut BytesMut);
                fn restore(&mut self, image: &mut dyn Read) -> io::Result<()>;
                fn advance(&mut self, time_ms: u64) -> io::Result<()>;
                fn set_time_back(&mut self, by_ms: u64) -> io::Result<()>;
                fn end_batch(&mut self, context: &Context) -> io::Result<()>;
                fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()>;
                fn resolve(&mut self, context: &Context, commands: &[&[u8]], room: usize)
                    -> Option<Vec<Option<Bytes>>>;
            }
        }

        /// Takes the lock for each call. Other threads may read the state, but must not change it.
        #[deny(clippy::missing_trait_methods)]
        impl<M: DurableStateMachine $(+ $bound)?> DurableStateMachine for Arc<$lock<M>> {
            fn inner(&self) -> &dyn DurableStateMachine {
                self
            }

            fn inner_mut(&mut self) -> Option<&mut dyn DurableStateMachine> {
                None
            }

            fn check_locked_wrappers(&mut self) -> io::Result<()> {
                durable::check_wrappers(&mut *self.$write().unwrap_or_else(PoisonError::into_inner))
            }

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
                fn describer(&self) -> Option<Describer>;
                fn privileged_commands(&self) -> Option<CommandFilter>;
            }

            forward! {
                $write;
                fn position(&mut self) -> io::Result<Option<Vec<u8>>>;
                fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut)
                    -> io::Result<()>;
                fn commit(&mut self, position: &[u8]) -> io::Result<()>;
                fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()>;
                fn advance(&mut self, time_ms: u64) -> io::Result<()>;
                fn set_time_back(&mut self, by_ms: u64) -> io::Result<()>;
                fn end_batch(&mut self, context: &Context) -> io::Result<()>;
                fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()>;
            }
        }
    };
}

implement!(Mutex, lock, lock);
implement!(RwLock, read, write, Sync);
