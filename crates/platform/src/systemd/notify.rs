//! State notifications to the service manager.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use parking_lot::Mutex;
use sd_notify::NotifyState;

use etcd_base::go::escape_controls;
use etcd_base::secrets::without_secrets;

/// systemd discards a notification of more than 4,096 bytes, together with its `READY=1`.
const STATUS_BYTES_MAX: usize = 4000;

/// Sends a notification. Replaced in tests; normally sends to the socket named in the environment.
type Send = fn(&[NotifyState<'_>]) -> io::Result<()>;

/// Notifies the service manager. All methods are cheap and never fail: without a manager nothing is
/// sent, and if it cannot be reached, that is logged once.
pub struct Notifier {
    send: Send,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    status: String,
    /// A problem, shown instead of the status.
    problem: Option<String>,
    failed: bool,
}

/// Sends to the socket named in the environment.
fn notify(states: &[NotifyState<'_>]) -> io::Result<()> {
    std::env::var_os("NOTIFY_SOCKET").map_or(Ok(()), |name| notify_at(&name, states))
}

/// sd-notify cannot send to a socket outside of the file system, and always waits for room.
fn notify_at(name: &OsStr, states: &[NotifyState<'_>]) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let text: String = states.iter().map(|state| format!("{state}\n")).collect();
    let socket = UnixDatagram::unbound()?;
    // These are repeated, by the threads that serve clients, which must not wait for a stalled
    // manager.
    socket.set_nonblocking(matches!(
        states,
        [NotifyState::Status(_) | NotifyState::Watchdog | NotifyState::ExtendTimeoutUsec(_)]
    ))?;
    socket.send_to_addr(text.as_bytes(), &address).map(drop)
}

/// A status that systemd accepts. After a line feed, it would read the rest as another
/// notification.
fn status_line(text: &str) -> String {
    let mut line = without_secrets(text).replace(['\n', '\r', '\t'], " ");
    line = escape_controls(&line).into_owned();
    if line.len() > STATUS_BYTES_MAX {
        while line.len() > STATUS_BYTES_MAX {
            line.pop();
        }
        line.push_str("… (the journal has the rest)");
    }
    line
}

impl Default for Notifier {
    fn default() -> Self {
        Self {
            send: notify,
            state: Mutex::default(),
        }
    }
}

/// While this exists, the manager shows the service as reloading.
#[must_use]
pub struct ReloadNotice<'a>(&'a Notifier);

impl Drop for ReloadNotice<'_> {
    /// Also sent after a failed reload, since the service continues with the old files.
    fn drop(&mut self) {
        self.0.ready();
    }
}

impl Notifier {
    /// Reports that the service is ready, with its problem or the latest status.
    pub fn ready(&self) {
        let status = {
            let state = self.state.lock();
            state.problem.as_ref().unwrap_or(&state.status).clone()
        };
        if status.is_empty() {
            self.notify(&[NotifyState::Ready])
        } else {
            self.notify(&[NotifyState::Ready, NotifyState::Status(&status)])
        }
    }

    /// Sets the status line of `systemctl status`. Only sent if it has changed or the last
    /// notification has failed, and not while a problem is shown.
    pub fn status(&self, text: &str) {
        {
            let mut state = self.state.lock();
            if state.status == text && !state.failed {
                return;
            }
            text.clone_into(&mut state.status);
            if state.problem.is_some() {
                return;
            }
        }
        self.notify(&[NotifyState::Status(text)]);
    }

    /// Shows a problem instead of the status; `None` ends it. Only sent if it has changed.
    pub fn problem(&self, problem: Option<String>) {
        let shown = {
            let mut state = self.state.lock();
            if state.problem == problem && !state.failed {
                return;
            }
            state.problem.clone_from(&problem);
            problem.unwrap_or_else(|| state.status.clone())
        };
        self.notify(&[NotifyState::Status(&shown)]);
    }

    /// Reports that the service is stopping.
    pub fn stopping(&self, text: &str) {
        text.clone_into(&mut self.state.lock().status);
        self.notify(&[NotifyState::Stopping, NotifyState::Status(text)]);
    }

    /// Reports a reload that lasts until the notice is dropped. Includes a timestamp, without which
    /// `systemctl reload` of a `notify-reload` unit would wait forever.
    pub fn reloading(&self) -> ReloadNotice<'_> {
        match NotifyState::monotonic_usec_now() {
            Ok(now) => self.notify(&[NotifyState::Reloading, now]),
            Err(_) => self.notify(&[NotifyState::Reloading]),
        }
        ReloadNotice(self)
    }

    /// Extends the timeout for starting, reloading or stopping, counted from now.
    pub fn extend_timeout(&self, more: Duration) {
        let microseconds = u32::try_from(more.as_micros()).unwrap_or(u32::MAX);
        self.notify(&[NotifyState::ExtendTimeoutUsec(microseconds)]);
    }

    /// Reports that the process is alive, as decided by `Watchdog`.
    pub fn watchdog(&self) {
        self.notify(&[NotifyState::Watchdog]);
    }

    /// Reports why the process stops.
    pub fn failed(&self, errno: i32, text: &str) {
        text.clone_into(&mut self.state.lock().status);
        let errno = NotifyState::Errno(errno.unsigned_abs());
        self.notify(&[errno, NotifyState::Status(text)]);
    }

    fn notify(&self, states: &[NotifyState<'_>]) {
        let shown = |state: &NotifyState<'_>| match state {
            NotifyState::Status(text) => status_line(text),
            _ => String::new(),
        };
        let texts: Vec<_> = states.iter().map(shown).collect();
        let states = states.iter().zip(&texts).map(|(state, text)| match state {
            NotifyState::Status(_) => NotifyState::Status(text),
            other => other.clone(),
        });
        let result = (self.send)(&states.collect::<Vec<_>>());
        let mut state = self.state.lock();
        if let Err(error) = &result
            && !state.failed
        {
            tracing::warn!(%error, "cannot reach the service manager");
        }
        state.failed = result.is_err();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use super::*;

    /// The receiving end of a socket used in tests, since tests must not change the environment.
    static SOCKETS: OnceLock<(UnixDatagram, UnixDatagram)> = OnceLock::new();

    fn sockets() -> &'static (UnixDatagram, UnixDatagram) {
        SOCKETS.get_or_init(|| UnixDatagram::pair().unwrap())
    }

    fn send_to_test(states: &[NotifyState<'_>]) -> io::Result<()> {
        let text: String = states.iter().map(|state| format!("{state}\n")).collect();
        sockets().0.send(text.as_bytes()).map(drop)
    }

    fn received() -> String {
        let mut bytes = [0; 500];
        let length = sockets().1.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..length].to_vec()).unwrap()
    }

    #[test]
    fn a_status_is_one_line_that_fits_into_a_notification() {
        assert_eq!(status_line("a\nREADY=1"), "a READY=1");
        assert!(format!("READY=1\nSTATUS={}\n", status_line(&"é".repeat(5000))).len() < 4096);
    }

    #[test]
    fn a_socket_may_have_an_abstract_name() {
        let name = format!("etcd-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let manager = UnixDatagram::bind_addr(&address).unwrap();
        let states = [NotifyState::Ready, NotifyState::Status("leader")];
        notify_at(format!("@{name}").as_ref(), &states).unwrap();
        let mut bytes = [0; 100];
        let length = manager.recv(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], b"READY=1\nSTATUS=leader\n");
    }

    #[test]
    fn repeated_notifications_do_not_wait_for_a_stalled_manager() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let _manager = UnixDatagram::bind(&path).unwrap();
        for state in [
            NotifyState::Status("leader"),
            NotifyState::Watchdog,
            NotifyState::ExtendTimeoutUsec(1),
        ] {
            let send = || notify_at(path.as_ref(), std::slice::from_ref(&state)).err();
            let refused = std::iter::repeat_with(send).flatten().next().unwrap();
            assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        }
    }

    #[test]
    fn notifications_follow_the_service_life_cycle() {
        let notifier = Notifier {
            send: send_to_test,
            state: Mutex::default(),
        };
        notifier.status("replaying WAL 61%");
        assert_eq!(received(), "STATUS=replaying WAL 61%\n");
        notifier.status("replaying WAL 61%");
        notifier.extend_timeout(Duration::from_secs(30));
        assert_eq!(received(), "EXTEND_TIMEOUT_USEC=30000000\n");
        notifier.ready();
        assert_eq!(received(), "READY=1\nSTATUS=replaying WAL 61%\n");

        let notice = notifier.reloading();
        let text = received();
        let stamp = text
            .strip_prefix("RELOADING=1\nMONOTONIC_USEC=")
            .unwrap()
            .trim();
        assert!(stamp.parse::<u64>().unwrap() > 0);
        drop(notice);
        assert_eq!(received(), "READY=1\nSTATUS=replaying WAL 61%\n");

        notifier.watchdog();
        assert_eq!(received(), "WATCHDOG=1\n");
        notifier.problem(Some("STALLED".into()));
        assert_eq!(received(), "STATUS=STALLED\n");
        notifier.status("leader");
        notifier.ready();
        assert_eq!(received(), "READY=1\nSTATUS=STALLED\n");
        notifier.problem(Some("STALLED".into()));
        notifier.problem(None);
        assert_eq!(received(), "STATUS=leader\n");
        notifier.stopping("stopping");
        assert_eq!(received(), "STOPPING=1\nSTATUS=stopping\n");
        notifier.failed(30, "read-only file system");
        assert_eq!(received(), "ERRNO=30\nSTATUS=read-only file system\n");
    }
}
