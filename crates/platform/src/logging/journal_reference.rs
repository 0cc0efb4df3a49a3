//! Compares what the journal receives from this module and from tracing-journald for the same
//! event.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{IoSliceMut, Read, Seek};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use tracing::dispatcher::{Dispatch, with_default};
use tracing_journald::{Priority, PriorityMappings};

use super::*;

/// Set in the process that has a `/run` of its own.
const IS_PRIVATE: &str = "ETCD_TEST_PRIVATE_RUN";
/// More than a datagram may have.
const LARGE_BYTES: usize = 4 << 20;

#[derive(Debug, PartialEq)]
struct Received {
    /// The seals of the file, if it was one.
    seals: Option<i32>,
    /// Several may have the same name.
    fields: BTreeMap<String, Vec<Vec<u8>>>,
}

fn receive(journal: &UnixDatagram) -> Received {
    let mut bytes = vec![0; 1 << 18];
    let mut space = nix::cmsg_space!([i32; 1]);
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(journal.as_raw_fd(), &mut parts, Some(&mut space), flags).unwrap();
    let length = message.bytes;
    let file = message.cmsgs().unwrap().find_map(|part| match part {
        // SAFETY: the descriptor was just received and has no other owner.
        ControlMessageOwned::ScmRights(files) => Some(unsafe { File::from_raw_fd(files[0]) }),
        _ => None,
    });
    bytes.truncate(length);
    let seals = file.map(|mut file| {
        assert!(bytes.is_empty(), "everything is in the file");
        file.rewind().unwrap();
        file.read_to_end(&mut bytes).unwrap();
        fcntl(&file, FcntlArg::F_GET_SEALS).unwrap()
    });
    let fields = fields(&bytes);
    Received { seals, fields }
}

/// Reads both forms of a field: `NAME=value`, and with the length of the value before it.
fn fields(mut bytes: &[u8]) -> BTreeMap<String, Vec<Vec<u8>>> {
    let mut fields = BTreeMap::<_, Vec<_>>::new();
    while let Some(end) = bytes.iter().position(|byte| b"=\n".contains(byte)) {
        let name = String::from_utf8(bytes[..end].to_vec()).unwrap();
        let (length, rest) = match bytes[end] {
            b'=' => {
                let rest = &bytes[end + 1..];
                (rest.iter().position(|byte| *byte == b'\n').unwrap(), rest)
            }
            _ => {
                let (length, rest) = bytes[end + 1..].split_at(8);
                let length = u64::from_le_bytes(length.try_into().unwrap());
                (length as usize, rest)
            }
        };
        assert_eq!(rest[length], b'\n');
        fields
            .entry(name)
            .or_default()
            .push(rest[..length].to_vec());
        bytes = &rest[length + 1..];
    }
    fields
}

/// Both write to a fixed path, so this test runs again in a process that sees an empty directory
/// there.
#[test]
fn the_journal_receives_what_tracing_journald_would_send() {
    if std::env::var_os(IS_PRIVATE).is_some() {
        return compare();
    }
    let unshare = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", script]);
        command
    };
    let mount = "mount -t tmpfs none /run";
    if !unshare(mount)
        .output()
        .is_ok_and(|done| done.status.success())
    {
        return eprintln!("not compared: this machine permits no mounts of one's own");
    }
    let name = "logging::journal_reference::the_journal_receives_what_tracing_journald_would_send";
    let compared = unshare(&format!("{mount} && exec \"$0\" --exact {name}"))
        .arg(std::env::current_exe().unwrap())
        .env(IS_PRIVATE, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[compared.stdout, compared.stderr].concat()).into_owned();
    assert!(
        compared.status.success() && text.contains("1 passed"),
        "{text}"
    );
}

fn compare() {
    std::fs::create_dir_all("/run/systemd/journal").unwrap();
    let journal = UnixDatagram::bind("/run/systemd/journal/socket").unwrap();
    let reference = tracing_journald::layer().unwrap();
    receive(&journal); // It checks for a listener.
    let reference = reference
        .with_field_prefix(Some("ETCD".to_owned()))
        .with_syslog_identifier("etcd".to_owned())
        .with_custom_fields([("SYSLOG_FACILITY", "3")])
        .with_priority_mappings(PriorityMappings {
            info: Priority::Informational,
            ..PriorityMappings::new()
        });
    let sink = Sink::Journal(journal::Journal::connect().unwrap());
    let writer = Writer::start(Level::Info, vec![sink]).unwrap();
    let events = subscriber::Events {
        writer: Arc::clone(&writer),
    };
    let reference = Dispatch::new(tracing_subscriber::registry().with(reference));
    let own = Dispatch::new(tracing_subscriber::registry().with(events));
    // One after the other, because a datagram does not name its sender.
    for value in ["short", "two\nlines", "", &"é\n".repeat(LARGE_BYTES / 3)] {
        let event = || tracing::warn!(value, number = 7, ready = true, "message");
        with_default(&reference, event);
        let mut expected = receive(&journal);
        with_default(&own, event);
        writer.flush();
        let mut received = receive(&journal);
        assert_eq!(received.seals.is_some(), value.len() > LARGE_BYTES / 2);
        // Differences on purpose: the message includes the fields, paths are shorter, and the
        // module is not named.
        for name in ["MESSAGE", "CODE_FILE", "TARGET"] {
            let expected = expected.fields.remove(name).unwrap_or_default();
            let received = received.fields.remove(name).unwrap_or_default();
            let is_part = |(more, less): (&Vec<u8>, &Vec<u8>)| more.starts_with(less);
            assert!(name != "MESSAGE" || received.iter().zip(&expected).all(is_part));
        }
        assert!(received == expected, "{:?}", value.get(..20));
    }
}
