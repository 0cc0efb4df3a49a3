//! Intercepts the file system calls of a child with seccomp's user notifications, which need no
//! privileges.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc;

/// How a call names its file.
#[derive(Clone, Copy)]
enum Target {
    Descriptor(usize),
    Path(usize),
    /// A directory's descriptor, and a path in the next argument.
    At(usize),
}

use Target::{At, Descriptor, Path};

/// Variants of one call have one name. The last column is the destination of a rename.
const CALLS: &[(libc::c_long, &str, Target, Option<Target>)] = &[
    (libc::SYS_openat, "open", At(0), None),
    (libc::SYS_statx, "stat", At(0), None),
    (libc::SYS_getdents64, "getdents", Descriptor(0), None),
    (libc::SYS_readlinkat, "readlink", At(0), None),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_readlink, "readlink", Path(0), None),
    (libc::SYS_read, "read", Descriptor(0), None),
    (libc::SYS_pread64, "read", Descriptor(0), None),
    (libc::SYS_preadv2, "preadv2", Descriptor(0), None),
    (libc::SYS_write, "write", Descriptor(0), None),
    (libc::SYS_writev, "writev", Descriptor(0), None),
    (libc::SYS_pwrite64, "pwrite", Descriptor(0), None),
    (libc::SYS_pwritev, "pwritev", Descriptor(0), None),
    (
        libc::SYS_copy_file_range,
        "copy_file_range",
        Descriptor(2),
        None,
    ),
    (libc::SYS_fsync, "fsync", Descriptor(0), None),
    (libc::SYS_fdatasync, "fsync", Descriptor(0), None),
    (
        libc::SYS_sync_file_range,
        "sync_file_range",
        Descriptor(0),
        None,
    ),
    (libc::SYS_fallocate, "fallocate", Descriptor(0), None),
    (libc::SYS_ftruncate, "ftruncate", Descriptor(0), None),
    (libc::SYS_fcntl, "fcntl", Descriptor(0), None),
    (libc::SYS_flock, "flock", Descriptor(0), None),
    (libc::SYS_mkdirat, "mkdir", At(0), None),
    (libc::SYS_unlinkat, "unlink", At(0), None),
    (libc::SYS_linkat, "link", At(2), None),
    (libc::SYS_symlinkat, "symlink", At(1), None),
    (libc::SYS_renameat2, "rename", At(0), Some(At(2))),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_renameat, "rename", At(0), Some(At(2))),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, "rename", Path(0), Some(Path(1))),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_mkdir, "mkdir", Path(0), None),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_unlink, "unlink", Path(0), None),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_symlink, "symlink", Path(1), None),
];

/// A call that waits for its [`Response`].
pub(crate) struct Call {
    pub name: &'static str,
    pub number: libc::c_long,
    pub arguments: [u64; 6],
    pub path: PathBuf,
    pub destination: Option<PathBuf>,
    /// The calling thread's directory in `/proc`.
    pub process: PathBuf,
}

pub(crate) enum Response {
    Run,
    /// Succeeds without running.
    Skip,
    Fail(i32),
}

impl Call {
    /// The file in the first argument.
    pub(crate) fn descriptor(&self) -> PathBuf {
        self.process.join(format!("fd/{}", self.arguments[0]))
    }

    /// A field of that descriptor in `/proc`.
    pub(crate) fn descriptor_field(&self, name: &str, radix: u32) -> Option<u64> {
        let path = self.process.join(format!("fdinfo/{}", self.arguments[0]));
        let text = fs::read_to_string(path).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(value.trim(), radix).ok()
    }

    pub(crate) fn memory(&self, address: u64, bytes: usize) -> Option<Vec<u8>> {
        let mut buffer = vec![0; bytes];
        let memory = File::open(self.process.join("mem")).ok()?;
        let read = memory.read_at(&mut buffer, address).ok()?;
        buffer.truncate(read);
        Some(buffer)
    }

    fn resolve(&self, target: Target) -> Option<PathBuf> {
        let link = |descriptor: i32| match descriptor {
            libc::AT_FDCWD => self.process.join("cwd").read_link().ok(),
            _ => self
                .process
                .join(format!("fd/{descriptor}"))
                .read_link()
                .ok(),
        };
        let (directory, at) = match target {
            Descriptor(at) => return link(self.arguments[at] as i32),
            Path(at) => (libc::AT_FDCWD, at),
            At(at) => (self.arguments[at] as i32, at + 1),
        };
        let memory = self.memory(self.arguments[at], 512)?;
        let text = std::str::from_utf8(memory.split(|byte| *byte == 0).next()?).ok()?;
        match text.strip_prefix("/proc/self/fd/") {
            Some(descriptor) => link(descriptor.parse().ok()?),
            None if text.is_empty() => link(directory),
            None => Some(link(directory)?.join(text)),
        }
    }
}

/// Starts a child whose calls `decide` gets, one at a time.
pub(crate) fn spawn(
    command: &mut Command,
    decide: impl FnMut(&Call) -> Response + Send + 'static,
) -> io::Result<Child> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || receiver.recv().map(|listener| supervise(listener, decide)));
    // A filter belongs to one thread and its children.
    let spawn = move || {
        let _ = sender.send(install_filter()?);
        command.spawn()
    };
    std::thread::scope(|scope| scope.spawn(spawn).join().unwrap())
}

fn install_filter() -> io::Result<OwnedFd> {
    let instruction = |code: u32, jt: usize, k: u32| libc::sock_filter {
        code: code as u16,
        jt: jt as u8,
        jf: 0,
        k,
    };
    let mut program = vec![instruction(libc::BPF_LD | libc::BPF_ABS, 0, 0)];
    for (at, (number, ..)) in CALLS.iter().enumerate() {
        let jump = libc::BPF_JMP | libc::BPF_JEQ;
        program.push(instruction(jump, CALLS.len() - at, *number as u32));
    }
    let actions = [libc::SECCOMP_RET_ALLOW, libc::SECCOMP_RET_USER_NOTIF];
    program.extend(actions.map(|action| instruction(libc::BPF_RET, 0, action)));
    let program = libc::sock_fprog {
        len: program.len() as u16,
        filter: program.as_mut_ptr(),
    };
    nix::sys::prctl::set_no_new_privs()?;
    let (mode, flags) = (
        libc::SECCOMP_SET_MODE_FILTER,
        libc::SECCOMP_FILTER_FLAG_NEW_LISTENER,
    );
    // SAFETY: the program outlives the call, which returns a new descriptor.
    match unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) } {
        -1 => Err(io::Error::last_os_error()),
        listener => Ok(unsafe { OwnedFd::from_raw_fd(listener as i32) }),
    }
}

/// Returns when the child has ended.
fn supervise(listener: OwnedFd, mut decide: impl FnMut(&Call) -> Response) {
    let fd = listener.as_raw_fd();
    loop {
        let mut poll = libc::pollfd {
            fd,
            events: libc::POLLIN,
            revents: 0,
        };
        // SAFETY: zeros are a valid notification, and each call gets the structure that it expects.
        let mut request: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        unsafe { libc::poll(&raw mut poll, 1, -1) };
        if poll.revents & libc::POLLHUP != 0 {
            return;
        }
        if poll.revents & libc::POLLIN == 0
            || unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut request) } != 0
        {
            continue;
        }
        let (error, flags) = match describe(&request).map_or(Response::Run, |call| decide(&call)) {
            Response::Run => (0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
            Response::Skip => (0, 0),
            Response::Fail(errno) => (-errno, 0),
        };
        let response = libc::seccomp_notif_resp {
            id: request.id,
            val: 0,
            error,
            flags,
        };
        // SAFETY: as above. It fails if the caller has been killed.
        unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response) };
    }
}

fn describe(request: &libc::seccomp_notif) -> Option<Call> {
    let number = libc::c_long::from(request.data.nr);
    let &(_, name, target, destination) = CALLS.iter().find(|it| it.0 == number)?;
    let mut call = Call {
        name,
        number,
        arguments: request.data.args,
        path: PathBuf::new(),
        destination: None,
        process: format!("/proc/{}", request.pid).into(),
    };
    if name == "fcntl" && call.arguments[1] as i32 != libc::F_OFD_SETLK {
        return None;
    }
    call.path = call.resolve(target)?;
    call.destination = destination.and_then(|it| call.resolve(it));
    Some(call)
}
