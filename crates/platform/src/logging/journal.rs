//! Writes to systemd's journal in its native protocol: one datagram of fields per line.
//!
//! `journalctl -u etcd` shows `MESSAGE`, so that includes the fields: as `key=value`, or in the
//! format that was asked for. Each field is also sent separately, for example `local-member-id` as
//! `ETCD_LOCAL_MEMBER_ID`, and lists as repeated fields. A line that is too large for a datagram is
//! sent as a file in memory.
//!
//! tracing-journald is not used because it cannot write these fields and drops lines silently (ADR
//! 15).

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use nix::sys::stat::fstat;

use super::encode::Encoder;
use super::line::{FieldValue, Line};
use super::options::Format;
use etcd_base::go::escape_lines;
use etcd_base::go::os_error_text;
use etcd_base::secrets::without_secrets;

const SOCKET_PATH: &str = "/run/systemd/journal/socket";
/// Longest wait for space in the socket's buffer, per line; after that the line is dropped.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The journal rejects longer field names.
const NAME_BYTES_MAX: usize = 64;
/// Prefix of all field names.
const PREFIX: &str = "ETCD_";
/// The syslog facility that systemd gives to the output of a service.
const FACILITY_DAEMON: &str = "3";

static MESSAGE_ENCODER: OnceLock<Encoder> = OnceLock::new();

/// From now on, `MESSAGE` has this format instead of `key=value`. Only the first call counts.
pub fn set_journal_format(format: Format) {
    MESSAGE_ENCODER.get_or_init(|| Encoder::new(format));
}

/// Whether standard error is connected to the journal, which then gets fields instead.
pub fn journal_reads_stderr() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    is_stream(&stream, io::stderr())
}

/// Whether a descriptor is the stream that `$JOURNAL_STREAM` identifies by device and inode. A
/// shell started by the unit inherits the variable, but its output may be redirected elsewhere.
fn is_stream(stream: &str, descriptor: impl AsFd) -> bool {
    fstat(descriptor).is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}

pub(super) struct Journal {
    path: PathBuf,
    socket: UnixDatagram,
}

/// The journal is not available. The text is etcd's.
#[derive(Debug, thiserror::Error)]
#[error(
    "can't find journal (dial unixgram {SOCKET_PATH}: connect: {})",
    os_error_text(source)
)]
pub struct NoJournal {
    pub source: io::Error,
}

impl Journal {
    pub(super) fn connect() -> Result<Self, NoJournal> {
        Self::connect_to(Path::new(SOCKET_PATH)).map_err(|source| NoJournal { source })
    }

    pub(super) fn connect_to(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(WAIT_MAX))?;
        socket.connect(path)?;
        let path = path.to_owned();
        Ok(Self { path, socket })
    }

    /// Sends a line. On error, the line is lost.
    ///
    /// Sent by path, not over a connection: after a restart the journal has a new socket there.
    pub(super) fn send(&self, line: &Line) -> io::Result<()> {
        self.send_fields(&encode(line))
    }

    /// Sends a message as it is, under another identifier than the log's.
    pub(super) fn send_message(&self, identifier: &str, message: &str) -> io::Result<()> {
        let mut fields = Vec::with_capacity(message.len() + 64);
        for (name, value) in [
            ("MESSAGE", message),
            ("PRIORITY", "6"),
            ("SYSLOG_FACILITY", FACILITY_DAEMON),
            ("SYSLOG_IDENTIFIER", identifier),
        ] {
            push_field(&mut fields, name, value);
        }
        self.send_fields(&fields)
    }

    fn send_fields(&self, fields: &[u8]) -> io::Result<()> {
        match self.socket.send_to(fields, &self.path) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EMSGSIZE | libc::ENOBUFS)) => {
                self.send_file(fields)
            }
            sent => sent.map(drop),
        }
    }

    /// The journal only reads files that can no longer change.
    fn send_file(&self, fields: &[u8]) -> io::Result<()> {
        let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
        let mut file = File::from(memfd_create(c"etcd-log-line", flags)?);
        file.write_all(fields)?;
        let seals = SealFlag::F_SEAL_SHRINK
            | SealFlag::F_SEAL_GROW
            | SealFlag::F_SEAL_WRITE
            | SealFlag::F_SEAL_SEAL;
        fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
        let descriptors = [file.as_raw_fd()];
        sendmsg(
            self.socket.as_raw_fd(),
            &[],
            &[ControlMessage::ScmRights(&descriptors)],
            MsgFlags::MSG_NOSIGNAL,
            Some(&UnixAddr::new(&self.path)?),
        )?;
        Ok(())
    }
}

fn encode(line: &Line) -> Vec<u8> {
    let mut out = Vec::with_capacity(512);
    let mut field = |name: &str, value: &str| push_field(&mut out, name, value);
    let mut message = String::new();
    match MESSAGE_ENCODER.get() {
        Some(encoder) => encoder.encode(line, &mut message),
        None => message = line.to_string(),
    }
    field("MESSAGE", message.trim_end_matches('\n'));
    let level = line.journal_level.unwrap_or(line.level);
    field("PRIORITY", &level.priority().to_string());
    field("SYSLOG_FACILITY", FACILITY_DAEMON);
    field("SYSLOG_IDENTIFIER", "etcd");
    field("CODE_FILE", &line.file);
    field("CODE_LINE", &line.file_line.to_string());
    if let Some(id) = &line.message_id {
        field("MESSAGE_ID", id);
    }
    if let Some(logger) = &line.logger {
        field("ETCD_LOGGER", logger);
    }
    for (name, value) in &line.fields {
        let name = field_name(name);
        match value {
            FieldValue::List(texts) => texts.iter().for_each(|text| field(&name, text)),
            other => field(&name, &other.to_string()),
        }
    }
    out
}

fn field_name(name: &str) -> String {
    let upper = |c: char| {
        if c.is_ascii_alphanumeric() {
            c.to_ascii_uppercase()
        } else {
            '_'
        }
    };
    let letters = NAME_BYTES_MAX - PREFIX.len();
    PREFIX
        .chars()
        .chain(name.chars().map(upper).take(letters))
        .collect()
}

/// Values that contain a line feed are preceded by their length.
fn push_field(out: &mut Vec<u8>, name: &str, value: &str) {
    let value = without_secrets(value);
    // journalctl would hide the whole field because of one control character.
    let value = escape_lines(&*value);
    out.extend_from_slice(name.as_bytes());
    if value.contains('\n') {
        out.push(b'\n');
        out.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        out.push(b'=');
    }
    out.extend_from_slice(value.as_bytes());
    out.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receiver() -> (tempfile::TempDir, UnixDatagram, Journal) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let receiver = UnixDatagram::bind(&path).unwrap();
        let journal = Journal::connect_to(&path).unwrap();
        (dir, receiver, journal)
    }

    #[test]
    fn fields_of_a_line() {
        let (_dir, receiver, journal) = receiver();
        let line = Line::warn("slow fdatasync")
            .at("src/wal/sync.rs", 9)
            .with("local-member-id", "8e9e05c52164694d")
            .with("took", "1.5 s")
            .list("urls", &["a", "b"])
            .with("text", "x\ny")
            .message_id("0123456789abcdef0123456789abcdef");
        journal.send(&line).unwrap();
        let mut buffer = [0; 4096];
        let length = receiver.recv(&mut buffer).unwrap();
        let expected: &[&[u8]] = &[
            b"MESSAGE=slow fdatasync local-member-id=8e9e05c52164694d took=\"1.5 s\" urls=a,b \
              text=\"x\\ny\"\n",
            b"PRIORITY=4\nSYSLOG_FACILITY=3\n",
            b"SYSLOG_IDENTIFIER=etcd\nCODE_FILE=src/wal/sync.rs\nCODE_LINE=9\n",
            b"MESSAGE_ID=0123456789abcdef0123456789abcdef\n",
            b"ETCD_LOCAL_MEMBER_ID=8e9e05c52164694d\nETCD_TOOK=1.5 s\nETCD_URLS=a\nETCD_URLS=b\n",
            b"ETCD_TEXT\n\x03\0\0\0\0\0\0\0x\ny\n",
        ];
        assert_eq!(
            String::from_utf8_lossy(&buffer[..length]),
            String::from_utf8_lossy(&expected.concat())
        );
    }

    #[test]
    fn no_field_has_a_secret() {
        let url = "http://me:secret@h";
        let line = Line::info(url).with("text", url).list("urls", &[url]);
        let fields = String::from_utf8(encode(&line)).unwrap();
        assert!(fields.starts_with("MESSAGE=http://me:***@h text=http://me:***@h urls="));
        assert!(!fields.contains("secret"), "{fields}");
    }

    /// Before the log thread exists, the calling thread sends lines: startup must not hang because
    /// of a stalled journal.
    #[test]
    fn a_full_socket_drops_the_line() {
        let (_dir, receiver, journal) = receiver();
        let line = Line::info("line");
        let rejected = (0..10_000).find_map(|_| journal.send(&line).err());
        assert_eq!(
            rejected.map(|error| error.kind()),
            Some(io::ErrorKind::WouldBlock)
        );
        receiver.recv(&mut [0; 64]).unwrap();
        journal.send(&line).unwrap();
    }

    #[test]
    fn a_restarted_journal_gets_the_next_line() {
        let (dir, receiver, journal) = receiver();
        let path = dir.path().join("socket");
        drop(receiver);
        std::fs::remove_file(&path).unwrap();
        assert!(journal.send(&Line::info("lost")).is_err());
        let receiver = UnixDatagram::bind(&path).unwrap();
        journal.send(&Line::info("next")).unwrap();
        let mut buffer = [0; 1024];
        let length = receiver.recv(&mut buffer).unwrap();
        assert!(buffer[..length].starts_with(b"MESSAGE=next\n"));
    }

    #[test]
    fn streams_are_identified_by_device_and_inode() {
        let (file, other) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
        let stat = fstat(&file).unwrap();
        let stream = format!("{}:{}", stat.st_dev, stat.st_ino);
        assert!(is_stream(&stream, &file) && !is_stream(&stream, &other));
        assert!(!is_stream("", &file));
    }
}
