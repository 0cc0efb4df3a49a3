//! Pipes for splicing bytes from one socket to another.
//!
//! A connection holds one only during a bulk transfer. Unprivileged users have a small limit on
//! pipe pages, which thousands of idle connections would exhaust.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{OFlag, SpliceFFlags, splice};
use nix::unistd::pipe2;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The most that is moved at once, which is the size of a pipe.
const PIPE_BYTES: usize = 64 << 10;
/// Unused pipes that are kept.
const SPARE_MAX: usize = 32;

/// Pipes that are open at once, and their largest share of all descriptors.
const PIPES_MAX: usize = 1024;
const DESCRIPTOR_SHARE: usize = 8;

static BUDGET: Semaphore = Semaphore::const_new(PIPES_MAX);
static SPARE: Mutex<Vec<Pipe>> = Mutex::new(Vec::new());

/// Limits pipes to a share of the descriptors. Returns how many descriptors that leaves.
pub(super) fn reserve(descriptors: usize) -> usize {
    let pipes = PIPES_MAX.min(descriptors / DESCRIPTOR_SHARE / 2);
    BUDGET.forget_permits(PIPES_MAX - pipes);
    descriptors - 2 * pipes
}

pub(super) struct Pipe {
    exit: OwnedFd,
    entrance: OwnedFd,
    /// Bytes in it.
    length: usize,
    _budget: SemaphorePermit<'static>,
}

impl Pipe {
    /// An empty pipe; `None` if there are too many.
    pub(super) fn take() -> Option<Self> {
        if let Some(spare) = SPARE.lock().pop() {
            return Some(spare);
        }
        let budget = BUDGET.try_acquire().ok()?;
        let (exit, entrance) = pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC).ok()?;
        Some(Self {
            exit,
            entrance,
            length: 0,
            _budget: budget,
        })
    }

    /// Keeps an empty pipe for the next connection.
    pub(super) fn give_back(self) {
        let mut spare = SPARE.lock();
        if self.length == 0 && spare.len() < SPARE_MAX {
            spare.push(self);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Moves bytes from a socket into the empty pipe. 0: the socket has ended.
    pub(super) fn fill(&mut self, from: impl AsFd) -> io::Result<usize> {
        self.length = moved(from, &self.entrance, PIPE_BYTES)?;
        Ok(self.length)
    }

    /// Moves bytes on to a socket.
    pub(super) fn drain(&mut self, to: impl AsFd) -> io::Result<()> {
        self.length -= moved(&self.exit, to, self.length)?;
        Ok(())
    }
}

fn moved(from: impl AsFd, to: impl AsFd, length: usize) -> io::Result<usize> {
    let flags = SpliceFFlags::SPLICE_F_NONBLOCK | SpliceFFlags::SPLICE_F_MOVE;
    loop {
        match splice(&from, None, &to, None, length, flags) {
            Err(Errno::EINTR) => {}
            moved => return Ok(moved?),
        }
    }
}
