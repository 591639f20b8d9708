//! The messages between the replica and its worker.
//!
//! Each consists of a tag and some frames, and goes through shared memory (`mailbox.rs`). In a
//! message from a running script, the first frame holds the commands that the script queued without
//! waiting for their results (see `calls.rs`), each as a frame of arguments. In a message that
//! reports an outcome, the last frame holds the worker's total CPU time in nanoseconds.
//!
//! A batch's scripts cross to the worker together. It posts the outcome of one and goes on to the
//! next, so it only waits for the replica when a script needs a command's reply. The replica still
//! executes all commands in the order of the batch, and answers a script only once its turn has
//! come. Starting a script early therefore changes nothing.

/// To the worker: a script's SHA-1 and source. The worker answers with `ABORTED`, or with `DONE`
/// and one byte that is 1 if the script is read-only.
pub(crate) const LOAD: u8 = 1;
/// To the worker: the working memory size, and one or more scripts, which replace any that it has
/// not begun. Each has its SHA-1, the numbers of its keys and of all its arguments, the replies
/// that are already known (see `lookahead.rs`), and the arguments.
pub(crate) const RUN: u8 = 2;
/// From the worker: the deferred commands, optionally followed by one more command's arguments. To
/// the worker: that command's reply, or the error from a deferred command.
pub(crate) const CALL: u8 = 3;
/// From the worker: the deferred commands and the script's reply, which is empty if the script
/// returns the reply to the last of them. A post has the same frames. The worker also sends an
/// empty `DONE` once it has started.
pub(crate) const DONE: u8 = 4;
/// Like `DONE`, but the worker is using too much memory and must be replaced.
pub(crate) const DONE_AND_FULL: u8 = 5;
/// From the worker: the text of an error.
pub(crate) const ABORTED: u8 = 6;
/// To the worker, after `DONE`: go on with the next script.
pub(crate) const NEXT: u8 = 7;
/// To the worker, after `CALL`: stop the script. The worker answers with `DONE` or `DONE_AND_FULL`.
pub(crate) const CANCEL: u8 = 8;

pub(crate) const CRASHED: &str = "ERR the Lua interpreter crashed, so nothing was executed. The script probably ran out of \
     memory or stack, so try a smaller or less deeply nested one";
