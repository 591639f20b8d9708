//! An event loop of the application on the replica's thread.

use quorate::{FrontEnd, MediumKind, Replica};
use quorate_rig::{TIMEOUT, loopback_addresses, machines::Counter};
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};

/// Each received byte is work, which takes as long as `gate` is locked.
#[derive(Debug)]
struct Gated {
    socket: UnixStream,
    gate: Mutex<()>,
    calls: Sender<&'static str>,
}

impl AsFd for Gated {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl FrontEnd for Gated {
    fn poll(&self, is_readable: bool) -> bool {
        is_readable && matches!((&self.socket).read(&mut [0]), Ok(1))
    }

    fn run(&self) {
        self.calls.send("run").unwrap();
        drop(self.gate.lock());
    }

    fn delegate(&self) {
        self.calls.send("delegate").unwrap();
    }
}

#[test]
fn turns_continue_and_work_is_delegated_while_the_front_end_blocks() {
    let (mut client, socket) = UnixStream::pair().unwrap();
    socket.set_nonblocking(true).unwrap();
    let (calls, called) = channel();
    let front_end = Arc::new(Gated { socket, gate: Mutex::default(), calls });
    let closed = front_end.gate.lock().unwrap();
    let builder = Replica::builder(1).members(loopback_addresses(1)).medium(MediumKind::Memory);
    let replica = builder.front_end(front_end.clone()).start(Counter::default()).unwrap();

    let mut send = || {
        client.write_all(&[0]).unwrap();
        called.recv_timeout(TIMEOUT).unwrap()
    };
    // On a starved machine the standby thread may be running the turns already.
    assert!((0..100).any(|_| send() == "run"));
    assert_eq!([send(), send()], ["delegate"; 2]);
    drop(closed);
    replica.stop();
}
