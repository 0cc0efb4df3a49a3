//! Finds the setting behind an error of the operating system, and the remedy for this host.
//!
//! The layers that open files and ports do not know the settings. Their errors contain the path or
//! the address and the system's reason, which is enough to find the option.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, Gid, Group, User, access, getegid, geteuid};

use crate::diagnosis::addresses;
use etcd_config::{Config, Diagnostic, Fix};
use etcd_platform::net::Url;

const LISTEN_OPTIONS: [&str; 4] = [
    "listen-peer-urls",
    "listen-client-urls",
    "listen-client-http-urls",
    "listen-metrics-urls",
];
const TLS_FILE_OPTIONS: [&str; 12] = [
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-crl-file",
    "client-cert-file",
    "client-key-file",
    "peer-cert-file",
    "peer-key-file",
    "peer-trusted-ca-file",
    "peer-crl-file",
    "peer-client-cert-file",
    "peer-client-key-file",
];
/// The group that Debian has for services that read private keys.
const KEY_READERS: &str = "ssl-cert";
/// How many names of a directory the advice about a missing file lists.
const LISTED_FILES_MAX: usize = 12;

/// The reason in an error text of the system or of Go.
pub(crate) fn errno(text: &str) -> Option<Errno> {
    let known = [
        ("read-only file system", Errno::EROFS),
        ("permission denied", Errno::EACCES),
        ("no space left", Errno::ENOSPC),
        ("too many open files", Errno::EMFILE),
        ("input/output error", Errno::EIO),
        ("address already in use", Errno::EADDRINUSE),
        ("cannot assign requested address", Errno::EADDRNOTAVAIL),
    ];
    let text = text.to_lowercase();
    known
        .into_iter()
        .find_map(|(part, errno)| text.contains(part).then_some(errno))
}

/// Adds the setting and the fix to the reason for a failed start. It has to run as the member's
/// user.
pub(crate) fn explain(config: &Config, mut problem: Diagnostic) -> Diagnostic {
    let text = &problem.text;
    let found = listener(config, text)
        .or_else(|| tls_file(config, text))
        .or_else(|| directory(config, text));
    if let Some((options, fix)) = found.filter(|_| problem.fix.is_none()) {
        let settings = &config.settings;
        let places = options.into_iter().map(|option| {
            let given = settings
                .set_by(option)
                .filter(|_| settings.is_explicit(option));
            given.unwrap_or_else(|| format!("the default of {}", settings.spelling(option)))
        });
        problem.set_by = Some(Vec::from_iter(places).join(", "));
        problem.fix = fix;
    }
    problem
}

/// The options that are involved, and what to do unless the error says it.
type Remedy = (Vec<&'static str>, Option<Fix>);

fn listener(config: &Config, text: &str) -> Option<Remedy> {
    let all = LISTEN_OPTIONS.iter().flat_map(|option| {
        config
            .settings
            .urls(option)
            .iter()
            .map(move |url| (*option, url))
    });
    let address = |url: &Url| url.authority().replace("localhost", "127.0.0.1");
    let text = text.replace("localhost", "127.0.0.1");
    let (option, url) = all
        .clone()
        .find(|(_, url)| text.contains(&format!("listen tcp {}:", address(url))))?;
    let (host, port) = url.host_port()?;
    let is_wildcard = |url: &Url| matches!(url.host(), "0.0.0.0" | "::");
    let overlapping = all.clone().find(|(other_option, other)| {
        // The client URLs may name one address with both schemes.
        (*other_option != option || other.authority() != url.authority())
            && other
                .host_port()
                .is_some_and(|(_, other_port)| other_port == port)
            && (is_wildcard(url) || is_wildcard(other) || address(other) == address(url))
    });
    let fix = match (errno(&text)?, overlapping) {
        (Errno::EADDRINUSE, Some((other_option, other))) if other_option == option => {
            let (kept, covered) = if is_wildcard(url) {
                (url, other)
            } else {
                (other, url)
            };
            let mut urls = config.settings.urls(option).to_vec();
            urls.retain(|url| url != covered);
            config
                .settings
                .assign(option, &etcd_platform::net::url::join(&urls))
                .explained(format!("{kept} already includes the address of {covered}, so"))
        }
        (Errno::EADDRINUSE, Some((other_option, _))) => {
            let [one, other] = [option, other_option].map(|it| config.settings.spelling(it));
            let fix = format!(
                "{one} and {other} need different ports; the usual ones are 2379 for clients, 2380 for peers and 2381 for metrics"
            );
            return Some((vec![option, other_option], Some(fix.into())));
        }
        (Errno::EADDRINUSE, None) => format!(
            "another program has port {port}, and `ss -Hltnp sport = :{port}` names it; stop that program (for systemd, \
             its socket unit), or choose another port here and in the advertised URL"
        ).into(),
        (Errno::EADDRNOTAVAIL, _) => addresses::foreign_address(config, host),
        (Errno::EACCES, _) => {
            "use a port above 1023, or add AmbientCapabilities=CAP_NET_BIND_SERVICE to the unit".into()
        }
        _ => return None,
    };
    Some((vec![option], Some(fix)))
}

fn tls_file(config: &Config, text: &str) -> Option<Remedy> {
    let path = |option| config.settings.text(option);
    let given = TLS_FILE_OPTIONS
        .into_iter()
        .filter(|option| !path(option).is_empty());
    let is_named = |option: &&'static str| {
        let ends = [':', ',', ']', '\n'];
        ends.iter()
            .any(|end| format!("{text}\n").contains(&format!(" {}{end}", path(option))))
    };
    let options = Vec::from_iter(given.clone().filter(is_named));
    let file = Path::new(path(options.first()?));
    let error = |file: &Path| File::open(file).err().map(|error| error.kind());
    let is_managed =
        config.is_enrolled() && file.parent() == Path::new(path("peer-cert-file")).parent();
    let fix = match error(file) {
        // A start stops at the first file, but one command is to repair all of them.
        Some(ErrorKind::PermissionDenied) => {
            let files = given.map(|option| Path::new(path(option)));
            let denied = files.filter(|file| error(file) == Some(ErrorKind::PermissionDenied));
            let commands: Option<Vec<_>> = denied.map(grant_reading).collect();
            let mut unique = Vec::new();
            for command in commands.iter().flatten().flatten() {
                if !unique.contains(command) {
                    unique.push(command.clone());
                }
            }
            let fix = match commands {
                Some(_) => Fix::from_iter(unique),
                None => format!(
                    "copy the TLS files to /etc/etcd/pki, with the group {} and the mode 0640, and correct their paths",
                    group(getegid())
                )
                .into(),
            };
            fix.explained(format!("the user {} may not read it;", user()))
        }
        _ if is_managed => Fix::run(&["etcd", "cluster", "repair"])
            .only("if the path is the one that etcd cluster has set")
            .remarking("otherwise correct the path"),
        Some(_) => missing_file(file).into(),
        None => {
            "correct the path, or replace the file; a certificate and its key must belong together"
                .into()
        }
    };
    Some((options, Some(fix)))
}

fn missing_file(file: &Path) -> String {
    let directory = file.parent().unwrap_or(file);
    let mut names = Vec::from_iter(
        entries(directory).filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())),
    );
    names.sort();
    if file.is_relative() {
        "write the absolute path of the file".to_owned()
    } else if (1..=LISTED_FILES_MAX).contains(&names.len()) {
        format!(
            "correct the path, or put the file there; {} has {}",
            directory.display(),
            names.join(", ")
        )
    } else {
        "correct the path, or put the file there".to_owned()
    }
}

/// The commands that let this process's user read a file. Returns `None` if that would open a home
/// directory, or take access from another service.
fn grant_reading(file: &Path) -> Option<Vec<Fix>> {
    if file.starts_with("/root") || file.starts_with("/home") {
        return None;
    }
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let target =
        fs::read_link(&file).map_or(file.clone(), |target| file.with_file_name("").join(target));
    let directories = Vec::from_iter(target.ancestors().skip(1));
    // What is below a closed directory cannot be seen, and has probably been closed with it.
    let is_open = |path: &&Path| access(*path, AccessFlags::X_OK).is_ok();
    let closed = directories.into_iter().rev().skip_while(is_open);
    let paths = closed.map(|path| (path, "g+x", "u+rwx", 0o010));
    let mut commands = Vec::new();
    for (path, for_group, for_owner, group_bit) in paths.chain([(&*file, "g+r", "u+r", 0o040)]) {
        let name = path.to_string_lossy();
        match path.metadata() {
            Ok(found) if found.uid() == geteuid().as_raw() => {
                commands.push(Fix::run(&["chmod", for_owner, &name]));
                break;
            }
            Ok(found)
                if ![0, getegid().as_raw()].contains(&found.gid())
                    && found.mode() & group_bit != 0 =>
            {
                let is_for_keys = group(Gid::from_raw(found.gid())) == KEY_READERS;
                commands.push(
                    is_for_keys.then(|| Fix::run(&["usermod", "-aG", KEY_READERS, &user()]))?,
                );
                break;
            }
            _ => commands.extend([
                Fix::run(&["chgrp", &group(getegid()), &name]),
                Fix::run(&["chmod", for_group, &name]),
            ]),
        }
    }
    Some(commands)
}

fn directory(config: &Config, text: &str) -> Option<Remedy> {
    let mut options = ["wal-dir", "data-dir"].into_iter();
    let is_named = |path: &str| !path.is_empty() && text.contains(path);
    let option = options.find(|option| is_named(config.settings.text(option)))?;
    if errno(text) != Some(Errno::EACCES) {
        return config
            .settings
            .is_explicit(option)
            .then(|| (vec![option], None));
    }
    let directory = std::path::absolute(config.settings.text(option)).ok()?;
    let (path, user, group) = (&*directory.to_string_lossy(), user(), group(getegid()));
    let owner = format!("{user}:{group}");
    let take_over = |tree: &str| {
        Fix::run(&["chown", "-RH", &owner, tree]).then(Fix::run(&["chmod", "-R", "u+rwX", tree]))
    };
    let take_directory = Fix::run(&["chown", &owner, path]);
    let is_closed = |path: &&Path| access(*path, AccessFlags::X_OK) == Err(Errno::EACCES);
    let fix = if let Some(parent) = directory.ancestors().skip(1).filter(is_closed).last() {
        format!(
            "the user {user} may not enter {}: choose a directory elsewhere, or allow that",
            parent.display()
        )
        .into()
    } else if !directory.exists() {
        Fix::run(&[
            "install", "-d", "-o", &user, "-g", &group, "-m", "0700", path,
        ])
        .only("if the path is right and its disk is mounted")
        .remarking("a member that finds no data starts empty")
    } else if (fs::read_dir(&directory).is_err() || is_closed(&&*directory)) && option == "data-dir"
    {
        // The member directory may not exist, and cannot be seen from here.
        let member = [
            "find",
            "-H",
            path,
            "-maxdepth",
            "1",
            "-name",
            "member",
            "-exec",
        ];
        take_directory
            .then(Fix::run(&["chmod", "0700", path]))
            .then(Fix::run(
                &[&member[..], &["chown", "-RH", &owner, "{}", "+"]].concat(),
            ))
            .only("if it is this member's own directory")
    } else if entries(&directory).all(|path| is_members_file(&path)) {
        take_over(path).only("if its disk is mounted and it holds only this member's data")
    } else if directory.join("member").exists() {
        take_directory.then(take_over(&format!("{path}/member")))
    } else {
        format!("{path} has other files: give the member a directory of its own").into()
    };
    Some((vec![option], Some(fix)))
}

fn is_members_file(path: &Path) -> bool {
    path.file_stem().is_some_and(|name| {
        ["member", "fixtures", "lost+found"]
            .iter()
            .any(|own| name == *own)
    }) || path
        .extension()
        .is_some_and(|end| end == "wal" || end == "tmp")
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn user() -> String {
    let found = User::from_uid(geteuid()).ok().flatten();
    found.map_or(geteuid().to_string(), |user| user.name)
}

fn group(id: Gid) -> String {
    let found = Group::from_gid(id).ok().flatten();
    found.map_or(id.to_string(), |group| group.name)
}
