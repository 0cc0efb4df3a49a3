//! Gives the archiver of an upstream member the few private files that it needs (ADR 65).
//!
//! `etcd-archiver-reader.service` may read any file, but has no network. It opens only what
//! backup.conf names, and passes the open file over a socket. A request is a path; the response is
//! an `errno`, with the file if that is 0.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use nix::libc::{EACCES, EIO, PATH_MAX};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use super::error::{BackupError, failed};
use super::log;
use super::settings::{
    BackupSettings, SETTINGS, TLS_VARIABLES, WAL_VARIABLE, runtime_directory, variables_in,
};
use crate::archive_keys::{IDENTITY_VARIABLE, variable};
use etcd_archive::PathError;
use etcd_base::disk::{Access, Disk, DiskFile, adopt_file};
use etcd_config::host_root;
use etcd_platform::systemd::Notifier;

/// Names the socket, in the units of the archiver and of the reader.
const SOCKET_VARIABLE: &str = "ETCD_BACKUP_READER";
/// The variables of backup.conf that name what the reader opens.
pub const READ_VARIABLES: [&str; 5] = [
    WAL_VARIABLE,
    TLS_VARIABLES[0],
    TLS_VARIABLES[1],
    TLS_VARIABLES[2],
    IDENTITY_VARIABLE,
];

/// Runs until it is killed.
pub(crate) fn serve_files() -> Result<(), BackupError> {
    let socket = variable(SOCKET_VARIABLE, &[]).ok_or(BackupError::NoReaderSocket)?;
    let listener = UnixListener::bind(&socket).map_err(failed("bind", socket.as_ref()))?;
    Notifier::default().ready();
    Ok(serve(&listener, &host_root().join(SETTINGS))?)
}

/// The settings are read for each request, so they never differ from those of a restarted archiver.
fn serve(listener: &UnixListener, settings: &Path) -> io::Result<()> {
    loop {
        let (stream, settings) = (listener.accept()?.0, settings.to_owned());
        // The member's disk may stall. An archiver that has gone away needs no response.
        std::thread::Builder::new().spawn(move || respond(&stream, &settings))?;
    }
}

fn respond(stream: &UnixStream, settings: &Path) -> io::Result<()> {
    let mut path = Vec::new();
    stream.take(PATH_MAX as u64).read_to_end(&mut path)?;
    let path = Path::new(OsStr::from_bytes(&path));
    let variables = variables_in(settings).inspect_err(|error| log::error(error));
    let opened = if is_needed(path, &variables.unwrap_or_default()) {
        File::open(path).map_err(|error| error.raw_os_error().unwrap_or(EIO))
    } else {
        Err(EACCES)
    };
    let files = Vec::from_iter(opened.iter().map(File::as_fd));
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    let errno = opened.as_ref().err().unwrap_or(&0).to_ne_bytes();
    sendmsg(
        stream,
        &[IoSlice::new(&errno)],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

fn is_needed(path: &Path, variables: &[(String, String)]) -> bool {
    let named = |name: &str| {
        variables
            .iter()
            .rfind(|it| it.0 == name)
            .map(|it| Path::new(&it.1))
    };
    let is_segment = path.extension() == Some("wal".as_ref())
        && named(WAL_VARIABLE).is_some_and(|it| path.parent() == Some(it));
    is_segment || READ_VARIABLES.into_iter().any(|it| named(it) == Some(path))
}

/// The archiver's end of the socket.
#[derive(Clone, Debug)]
pub(crate) struct FileReader {
    socket: PathBuf,
    /// The member's TLS files, each with the copy that the archiver connects with.
    copies: Vec<(PathBuf, PathBuf)>,
}

impl FileReader {
    /// Points the settings to copies of the TLS files. `None`: this process opens files itself.
    pub(super) fn of_unit(settings: &mut BackupSettings) -> Result<Option<Self>, PathError> {
        let Some((socket, runtime)) = variable(SOCKET_VARIABLE, &[]).zip(runtime_directory())
        else {
            return Ok(None);
        };
        let mut copies = Vec::new();
        for name in TLS_VARIABLES {
            if let Some(original) = settings.variable(name) {
                let copy = runtime.join(name);
                (settings.overrides).insert(name.to_owned(), copy.display().to_string());
                copies.push((original.into(), copy));
            }
        }
        let socket = socket.into();
        let reader = Self { socket, copies };
        reader.copy_files()?;
        Ok(Some(reader))
    }

    /// Renews the copies, because the certificates may have been renewed.
    pub(super) fn copy_files(&self) -> Result<(), PathError> {
        for (original, copy) in &self.copies {
            let mut contents = Vec::new();
            let read = self
                .file(original)
                .and_then(|mut it| it.read_to_end(&mut contents));
            let explained = |error: io::Error| match error.kind() {
                ErrorKind::PermissionDenied => io::Error::other(format!(
                    "{error}: only a file that /{SETTINGS} names is opened"
                )),
                _ => error,
            };
            read.map_err(explained).map_err(failed("read", original))?;
            fs::write(copy, contents).map_err(failed("write", copy))?;
        }
        Ok(())
    }

    pub(super) fn file(&self, path: &Path) -> io::Result<File> {
        // Of another kind, so that a missing socket does not pass for a missing file.
        self.request(path).map_err(|error| {
            io::Error::other(format!(
                "etcd-archiver-reader.service does not respond: {error}"
            ))
        })?
    }

    fn request(&self, path: &Path) -> io::Result<io::Result<File>> {
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.write_all(path.as_os_str().as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        let mut errno = [0; 4];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut receive = || {
            let parts = &mut [IoSliceMut::new(&mut errno)];
            recvmsg(&stream, parts, &mut control, RecvFlags::CMSG_CLOEXEC)
        };
        rustix::io::retry_on_intr(&mut receive)?;
        let file = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        match (file, i32::from_ne_bytes(errno)) {
            (Some(file), _) => Ok(Ok(file.into())),
            (None, 0) => Err(ErrorKind::UnexpectedEof.into()),
            (None, errno) => Ok(Err(io::Error::from_raw_os_error(errno))),
        }
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for FileReader {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        match access {
            Access::Read => Ok(adopt_file(self.file(path)?)),
            _ => read_only(),
        }
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        let entries = rustix::fs::Dir::new(self.file(dir)?)?;
        let names = entries.map(|it| Ok(it?.file_name().to_string_lossy().into_owned()));
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        names.retain(|name| name != "." && name != "..");
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn remove_file(&self, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn remove_dir_all(&self, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn symlink(&self, _: &Path, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn free_bytes(&self, _: &Path) -> Option<u64> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_the_settings_are_opened() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        fs::create_dir(path("wal")).unwrap();
        for name in [
            "wal/0.wal",
            "wal/0.tmp",
            "client.key",
            "ca.key",
            "other.wal",
        ] {
            fs::write(path(name), name).unwrap();
        }
        let configure = |key: &str| {
            let (wal, key) = (path("wal/"), path(key));
            let text = format!(
                "{WAL_VARIABLE}={}\nETCDCTL_KEY={}\n",
                wal.display(),
                key.display()
            );
            fs::write(path("backup.conf"), text).unwrap();
        };
        configure("client.key");
        let mut reader = FileReader {
            socket: path("socket"),
            copies: Vec::new(),
        };
        assert_eq!(
            reader.names(&path("wal")).unwrap_err().kind(),
            ErrorKind::Other
        );
        let (listener, settings) = (
            UnixListener::bind(path("socket")).unwrap(),
            path("backup.conf"),
        );
        std::thread::spawn(move || serve(&listener, &settings));

        assert_eq!(reader.names(&path("wal")).unwrap(), ["0.tmp", "0.wal"]);
        let segment = reader.open(&path("wal/0.wal"), Access::Read).unwrap();
        assert_eq!(segment.size().unwrap(), 9);
        let kind = |reader: &FileReader, name| reader.file(&path(name)).unwrap_err().kind();
        assert_eq!(kind(&reader, "wal/1.wal"), ErrorKind::NotFound);
        for name in [
            "ca.key",
            "wal/0.tmp",
            "wal/../other.wal",
            "wal/..",
            "backup.conf",
            "",
        ] {
            assert_eq!(kind(&reader, name), ErrorKind::PermissionDenied, "{name}");
        }
        reader.copies.push((path("client.key"), path("copy")));
        fs::rename(path("other.wal"), path("client.key")).unwrap();
        reader.copy_files().unwrap();
        assert_eq!(fs::read(path("copy")).unwrap(), b"other.wal");
        configure("ca.key");
        assert_eq!(kind(&reader, "client.key"), ErrorKind::PermissionDenied);
    }
}
