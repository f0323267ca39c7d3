//! Pseudo-terminals (pty(7)).

use longshore_wire::shell::WindowSize;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{InputModes, OptionalActions, Winsize, tcgetattr, tcsetattr, tcsetwinsize};
use std::io;
use std::os::fd::OwnedFd;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::pipe;

/// The master side of a pseudo-terminal.
pub(super) struct Pty(OwnedFd);

impl Pty {
    /// Allocates a terminal, and also returns its slave side.
    pub(super) fn open(size: WindowSize) -> io::Result<(Self, OwnedFd)> {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        grantpt(&master)?;
        unlockpt(&master)?;
        rustix::io::ioctl_fionbio(&master, true)?;
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let slave = rustix::fs::open(ptsname(&master, Vec::new())?, flags, Mode::empty())?;
        let mut settings = tcgetattr(&slave)?;
        // Backspace then erases a whole character instead of its last byte.
        settings.input_modes |= InputModes::IUTF8;
        tcsetattr(&slave, OptionalActions::Now, &settings)?;
        let pty = Self(master);
        pty.resize(size)?;
        Ok((pty, slave))
    }

    /// Sets the window size. The kernel sends SIGWINCH to the foreground process group.
    pub(super) fn resize(&self, size: WindowSize) -> io::Result<()> {
        Ok(tcsetwinsize(&self.0, Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 })?)
    }

    pub(super) fn reader(&self) -> io::Result<impl AsyncRead + use<>> {
        // Tokio's pipe types work with any non-blocking descriptor that can be polled.
        pipe::Receiver::from_owned_fd_unchecked(self.0.try_clone()?)
    }

    pub(super) fn writer(&self) -> io::Result<impl AsyncWrite + use<>> {
        pipe::Sender::from_owned_fd_unchecked(self.0.try_clone()?)
    }
}
