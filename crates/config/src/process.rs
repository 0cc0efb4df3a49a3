//! The command line, the environment and the host of this process.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::PathBuf;

use super::sources::Sources;
use super::unit::{self, Unit};

/// Where `/etc`, `/run` and `/var` of this host are. Tests set `ETCDROOT` to run several hosts side
/// by side.
pub fn host_root() -> PathBuf {
    let given = std::env::var_os("ETCDROOT").filter(|it| !it.is_empty());
    given.unwrap_or_else(|| "/".into()).into()
}

/// The files with settings that the unit of this process does not read.
pub fn unread_files_of_this_process() -> Vec<PathBuf> {
    let sources = sources();
    let unit = unit::of_this_process(&sources);
    unit.map(|unit| unit.unread_files(&sources))
        .unwrap_or_default()
}

/// The system unit whose main process this is. The descendants of other services, such as a CI
/// runner, have none.
pub fn own_unit() -> Option<Unit> {
    (std::os::unix::process::parent_id() == 1).then(|| unit::of_this_process(&sources()))?
}

pub(super) fn sources() -> Sources<'static> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let mut sources = Sources {
        words: std::env::args_os().map(text).collect(),
        variables: std::env::vars_os()
            .map(|(key, value)| (text(key), text(value)))
            .collect(),
        environment_files: Vec::new(),
        read_file: &etcd_base::disk::read_named_file,
        list_directory: &|path| {
            let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
            let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
            names.collect()
        },
        host_name: &|| {
            let name = nix::unistd::gethostname().unwrap_or_default();
            name.to_string_lossy().into_owned()
        },
        default_host: &default_host,
    };
    if let Some(unit) = unit::of_this_process(&sources) {
        sources.environment_files = unit.environment_files(&sources);
    }
    sources
}

/// The source address of the default route. Connecting a UDP socket makes the kernel choose it
/// without sending a packet.
fn default_host() -> Option<IpAddr> {
    let chosen = |bind: IpAddr, far: IpAddr| -> io::Result<IpAddr> {
        let socket = UdpSocket::bind((bind, 0))?;
        socket.connect((far, 9))?;
        Ok(socket.local_addr()?.ip())
    };
    // Documentation addresses, which are on no local network.
    let far_v4 = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    let far_v6 = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
    chosen(Ipv4Addr::UNSPECIFIED.into(), far_v4)
        .or_else(|_| chosen(Ipv6Addr::UNSPECIFIED.into(), far_v6))
        .ok()
}
