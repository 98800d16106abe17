//! The connection between an agent and a holder.
//!
//! Each message is a name. With a descriptor it adds that descriptor, and without one it removes it. Agents and holders of different
//! releases communicate, so this format must not change.

use std::fs::{self, Permissions};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use socket2::{Domain, SockAddr, Socket, Type};

use super::Descriptors;

const MAX_NAME_BYTES: usize = 256;
/// Time after which a process that neither sends nor receives is considered stuck.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the agent's end of a new connection, and the holder's end, which waits without a limit.
pub(super) fn pair() -> io::Result<(Socket, Socket)> {
    let (agent, holder) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
    Ok((with_timeout(agent)?, holder))
}

/// Creates a socket that only this user can connect to. Replaces an existing one.
pub(super) fn listen(path: &Path) -> io::Result<Socket> {
    let _ = fs::remove_file(path);
    let socket = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    socket.listen(1)?;
    Ok(socket)
}

pub(super) fn connect(path: &Path) -> io::Result<Socket> {
    let socket = with_timeout(Socket::new(Domain::UNIX, Type::SEQPACKET, None)?)?;
    socket.connect(&SockAddr::unix(path)?)?;
    Ok(socket)
}

pub(super) fn with_timeout(socket: Socket) -> io::Result<Socket> {
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

pub(super) fn send(
    socket: impl AsFd,
    name: &str,
    descriptor: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if descriptor.is_some() {
        control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
    }
    let name = [IoSlice::new(name.as_bytes())];
    retry_on_intr(|| sendmsg(&socket, &name, &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// Applies messages until the connection ends or fails, and returns the remaining descriptors.
pub(super) fn receive_all(socket: impl AsFd) -> Descriptors {
    let mut descriptors = Descriptors::new();
    loop {
        let mut name = [0; MAX_NAME_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = retry_on_intr(|| {
            let mut buffers = [IoSliceMut::new(&mut name)];
            recvmsg(&socket, &mut buffers, &mut control, RecvFlags::CMSG_CLOEXEC)
        });
        let length = received.map_or(0, |message| message.bytes);
        if length == 0 {
            return descriptors;
        }
        let name = String::from_utf8_lossy(&name[..length]).into_owned();
        let descriptor = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        match descriptor {
            Some(descriptor) => descriptors.insert(name, descriptor),
            None => descriptors.remove(&name),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn keeps_added_descriptors_and_closes_removed_ones() {
        let (agent, holder) = pair().unwrap();
        let [kept, removed] = ["kept", "removed"].map(|name| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            send(&agent, name, Some(socket.as_fd())).unwrap();
            socket.local_addr().unwrap()
        });
        send(&agent, "removed", None).unwrap();
        agent.shutdown(std::net::Shutdown::Write).unwrap();
        let mut descriptors = receive_all(&holder);
        let socket = UdpSocket::from(descriptors.remove("kept").unwrap());
        assert_eq!(socket.local_addr().unwrap(), kept);
        assert!(descriptors.is_empty(), "{removed} is still open");
    }
}
