//! Finds the setting behind an error of the operating system, and the remedy for this host.
//!
//! The layers that open files and ports do not know the settings. Their errors contain the path or
//! the address and the system's reason, which is enough to find the option.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, Gid, Group, User, access, getegid, geteuid};

use super::diagnosis::addresses::{self, is_local};
use etcd_config::{Config, InitialCluster, Problem, shell_word};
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
pub(super) fn errno(text: &str) -> Option<Errno> {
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
pub(super) fn explain(config: &Config, mut problem: Problem) -> Problem {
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
        problem.fix = Some(fix);
    }
    config.settings.advise(problem)
}

/// The options that are involved, and what to do.
type Remedy = (Vec<&'static str>, String);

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
            let step = config
                .settings
                .instruction(option, &etcd_platform::net::url::join(&urls));
            format!("{kept} already includes the address of {covered}, so {step}")
        }
        (Errno::EADDRINUSE, Some((other_option, _))) => {
            let fix = format!(
                "--{option} and --{other_option} need different ports; the usual ones are 2379 for clients, 2380 for peers and 2381 for metrics"
            );
            return Some((vec![option, other_option], fix));
        }
        (Errno::EADDRINUSE, None) => format!(
            "another program has port {port}, and `ss -Hltnp sport = :{port}` names it; stop that program (for systemd, \
             its socket unit), or choose another port here and in the advertised URL"
        ),
        (Errno::EADDRNOTAVAIL, _) => foreign_address(config, host),
        (Errno::EACCES, _) => {
            "use a port above 1023, or add AmbientCapabilities=CAP_NET_BIND_SERVICE to the unit"
                .to_owned()
        }
        _ => return None,
    };
    Some((vec![option], fix))
}

fn foreign_address(config: &Config, host: &str) -> String {
    if let Some(Problem {
        text,
        fix: Some(fix),
        ..
    }) = addresses::copied_settings(config)
    {
        return format!("{text}; {fix}");
    }
    let cluster = &config.cluster;
    let listed = InitialCluster::parse(&cluster.initial_cluster);
    let listed = listed
        .iter()
        .flat_map(|listed| listed.urls_of(&config.member.name))
        .flatten();
    let mut own = listed
        .chain(&cluster.advertise_peer_urls)
        .chain(&cluster.advertise_client_urls);
    let new = own.find(|url| is_local(url));
    let step = if config.is_enrolled() {
        Some(addresses::move_instruction(
            new.map_or("ADDRESS", Url::host),
        ))
    } else {
        new.and_then(|url| addresses::replace_host(config, host, url))
    };
    let local = Vec::from_iter(addresses::local_addresses().iter().map(ToString::to_string));
    format!(
        "{host} is not an address of this host, which has {}; unless its interface is still down, {}",
        local.join(", "),
        step.as_deref().unwrap_or("listen on one of these")
    )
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
    let fix = match error(file) {
        // A start stops at the first file, but one command is to repair all of them.
        Some(ErrorKind::PermissionDenied) => {
            let files = given.map(|option| Path::new(path(option)));
            let denied = files.filter(|file| error(file) == Some(ErrorKind::PermissionDenied));
            let commands: Option<Vec<_>> = denied.map(grant_reading).collect();
            let step = commands.map(|commands| {
                let commands = BTreeSet::from_iter(commands.concat());
                format!("run `{}`", Vec::from_iter(commands).join(" && "))
            });
            let copy = || {
                format!(
                    "copy the TLS files to /etc/etcd/pki, with the group {} and the mode 0640, and correct their paths",
                    group(getegid())
                )
            };
            format!(
                "the user {} may not read it; {}",
                user(),
                step.unwrap_or_else(copy)
            )
        }
        Some(_) => missing_file(file),
        None => {
            "correct the path, or replace the file; a certificate and its key must belong together"
                .to_owned()
        }
    };
    Some((options, fix))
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
fn grant_reading(file: &Path) -> Option<Vec<String>> {
    if file.starts_with("/root") || file.starts_with("/home") {
        return None;
    }
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let target =
        fs::read_link(&file).map_or(file.clone(), |target| file.with_file_name("").join(target));
    let directories = Vec::from_iter(target.ancestors().skip(1));
    let closed = directories
        .into_iter()
        .rfind(|path| access(*path, AccessFlags::X_OK).is_err());
    let mut commands = Vec::new();
    for (path, right, group_bit) in closed
        .map(|path| (path, 'x', 0o010))
        .into_iter()
        .chain([(&*file, 'r', 0o040)])
    {
        match path.metadata() {
            Ok(found)
                if ![0, getegid().as_raw()].contains(&found.gid())
                    && found.mode() & group_bit != 0 =>
            {
                let is_for_keys = group(Gid::from_raw(found.gid())) == KEY_READERS;
                commands
                    .push(is_for_keys.then(|| format!("usermod -aG {KEY_READERS} {}", user()))?);
                break;
            }
            _ => commands.push(format!(
                "chgrp {} {1} && chmod g+{right} {1}",
                group(getegid()),
                word(path)
            )),
        }
    }
    Some(commands)
}

fn directory(config: &Config, text: &str) -> Option<Remedy> {
    let mut options = ["wal-dir", "data-dir"].into_iter();
    let is_named = |path: &str| !path.is_empty() && text.contains(path);
    let option = options.find(|option| is_named(config.settings.text(option)))?;
    errno(text).filter(|errno| *errno == Errno::EACCES)?;
    let directory = std::path::absolute(config.settings.text(option)).ok()?;
    let (path, user, group) = (word(&directory), user(), group(getegid()));
    let is_closed = |path: &&Path| access(*path, AccessFlags::X_OK) == Err(Errno::EACCES);
    let fix = if let Some(parent) = directory.ancestors().skip(1).filter(is_closed).last() {
        format!(
            "the user {user} may not enter {}: choose a directory elsewhere, or allow that",
            parent.display()
        )
    } else if !directory.exists() {
        format!(
            "a member that finds no data starts empty, so check the path and that its disk is mounted; to create the \
             directory, run `install -d -o {user} -g {group} -m 0700 {path}`"
        )
    } else if fs::read_dir(&directory).is_err() && option == "data-dir" {
        format!(
            "if it is this member's own directory, run `chown {user}:{group} {path} && chmod 0700 {path}; chown -fRH {user}:{group} {path}/member`"
        )
    } else if entries(&directory).all(|path| is_members_file(&path)) {
        format!(
            "if its disk is mounted and it holds only this member's data, run `chown -RH {user}:{group} {path}`"
        )
    } else if directory.join("member").exists() {
        format!("run `chown {user}:{group} {path} && chown -RH {user}:{group} {path}/member`")
    } else {
        format!("{path} has other files: give the member a directory of its own")
    };
    Some((vec![option], fix))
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

fn word(path: &Path) -> String {
    shell_word(&path.to_string_lossy())
}

fn user() -> String {
    let found = User::from_uid(geteuid()).ok().flatten();
    found.map_or(geteuid().to_string(), |user| shell_word(&user.name))
}

fn group(id: Gid) -> String {
    let found = Group::from_gid(id).ok().flatten();
    found.map_or(id.to_string(), |group| shell_word(&group.name))
}
