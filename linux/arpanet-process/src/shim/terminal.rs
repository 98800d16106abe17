//! A pseudo-terminal (pty(7)) for tokio.

use std::io;
use std::os::fd::OwnedFd;

use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::pty::openpty;
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::net::unix::pipe;

/// The end of a pseudo-terminal that the shim uses.
#[derive(Debug)]
pub(super) struct Terminal(OwnedFd);

impl Terminal {
    /// Opens a terminal of this size (columns, rows). Also returns the end for the command.
    pub(super) fn open(size: (u16, u16)) -> io::Result<(Self, OwnedFd)> {
        let pty = openpty(None, None)?;
        for end in [&pty.master, &pty.slave] {
            fcntl(end, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        }
        fcntl(&pty.master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let terminal = Self(pty.master);
        terminal.resize(size)?;
        Ok((terminal, pty.slave))
    }

    /// Returns the command's input and output. They work like pipes, except that the output ends with the error EIO.
    pub(super) fn streams(&self) -> io::Result<(pipe::Sender, pipe::Receiver)> {
        let input = pipe::Sender::from_owned_fd_unchecked(self.0.try_clone()?)?;
        let output = pipe::Receiver::from_owned_fd_unchecked(self.0.try_clone()?)?;
        Ok((input, output))
    }

    /// Changes the size. The kernel sends SIGWINCH to the command.
    pub(super) fn resize(&self, (columns, rows): (u16, u16)) -> io::Result<()> {
        let size = Winsize {
            ws_row: rows,
            ws_col: columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        Ok(tcsetwinsize(&self.0, size)?)
    }
}
