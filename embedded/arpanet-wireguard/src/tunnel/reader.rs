//! A thread that receives the datagrams of one socket. A flood of them then delays no task.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};

use super::socket::{ReceiveBuffers, ReceivedMessage, TunnelSocket};

/// A socket with its thread. Dropping it ends the thread, and closes the socket.
#[derive(Debug)]
pub(super) struct Reader {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    socket: TunnelSocket,
    is_stopping: AtomicBool,
    stop_event: EventFd,
}

impl Reader {
    pub(super) fn spawn(
        name: &str,
        socket: TunnelSocket,
        mut handle: impl FnMut(&mut [u8], ReceivedMessage) + Send + 'static,
    ) -> io::Result<Self> {
        let stop_event = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        let shared = Arc::new(Shared {
            socket,
            is_stopping: AtomicBool::new(false),
            stop_event,
        });
        let own = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                let mut buffers = ReceiveBuffers::new();
                while !own.is_stopping.load(Ordering::Acquire) {
                    // An error means that nothing has arrived, or reports the ICMP error of an earlier datagram.
                    if buffers.receive(&own.socket).is_err() {
                        let mut all = [own.socket.as_fd(), own.stop_event.as_fd()]
                            .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
                        let _ = poll(&mut all, PollTimeout::NONE);
                    }
                    buffers
                        .messages()
                        .for_each(|(bytes, message)| handle(bytes, message));
                }
            })?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    pub(super) fn socket(&self) -> &TunnelSocket {
        &self.shared.socket
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Release);
        let _ = self.shared.stop_event.write(1);
        // Its handler can hold the last reference to the owner.
        if let Some(own) = self
            .thread
            .take()
            .filter(|own| own.thread().id() != thread::current().id())
        {
            let _ = own.join();
        }
    }
}
