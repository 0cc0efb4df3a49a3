//! Where the configuration is read from.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The file that the manual tells operators to edit.
pub const SETTINGS_FILE: &str = "/etc/etcd/config/etcd.conf";

/// Inputs of the configuration: those of the process, or a test's.
pub struct Sources<'a> {
    /// The command line, program name first.
    pub words: Vec<String>,
    pub variables: Vec<(String, String)>,
    /// Files from which systemd has read variables.
    pub environment_files: Vec<PathBuf>,
    pub read_file: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
    /// The names in a directory; none if it cannot be read.
    pub list_directory: &'a dyn Fn(&Path) -> Vec<String>,
    pub host_name: &'a dyn Fn() -> String,
    /// The address of this host on the default route.
    pub default_host: &'a dyn Fn() -> Option<IpAddr>,
}

/// The value of a variable; empty if unset.
pub(super) fn lookup<'a>(variables: &'a [(String, String)], name: &str) -> &'a str {
    variables
        .iter()
        .find(|(key, _)| key == name)
        .map_or("", |(_, value)| value)
}
