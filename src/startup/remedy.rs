//! Finds the setting behind a [`StartupError`], and the fix for this host.
//!
//! The layers that open files do not know the settings. Their errors have the path, which is
//! compared with those in the settings.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, Gid, Group, User, access, getegid, geteuid};

use super::StartupError;
use super::sockets::ListenError;
use crate::diagnosis::{addresses, joining};
use etcd_config::Config;
use etcd_http::listener::BindError;
use etcd_member::node::{Exclusion, Failure, FileFailure, StartError};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};
use etcd_platform::net::{Address, Url};
use etcd_platform::tls::TlsError;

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

/// The error with its setting and its fix. This has to run as the member's user.
pub(crate) fn explain(config: &Config, error: &StartupError) -> Diagnostic {
    let problem = Diagnostic::critical(Code::StartFailed, error.to_string());
    let remedy = match error {
        StartupError::Refused(refusal) => return (*refusal.problem).clone(),
        StartupError::Member(
            StartError::Excluded(exclusion) | StartError::Failed(Failure::Excluded(exclusion)),
        ) if config.is_enrolled() => return exclusion_of_enrolled_host(exclusion),
        StartupError::Member(StartError::Corrupt(_)) => {
            return problem.about(config.settings.subject(&["data-dir", "wal-dir"]));
        }
        StartupError::Listen(ListenError::Bind { option, source }) => {
            listener(config, option, source)
        }
        // Self-signed certificates are in the data directory.
        StartupError::Tls(tls) => tls_file(config, tls).or_else(|| directory(config, error.file())),
        _ => directory(config, error.file()),
    };
    with_remedy(config, problem, remedy)
}

/// The options that are involved, and what to do unless the error says it.
type Remedy = (Vec<&'static str>, Option<Fix>);

fn with_remedy(config: &Config, mut problem: Diagnostic, remedy: Option<Remedy>) -> Diagnostic {
    if let Some((options, fix)) = remedy {
        let settings = &config.settings;
        let places = options.iter().map(|&option| {
            let given = settings
                .set_by(option)
                .filter(|_| settings.is_explicit(option));
            given.unwrap_or_else(|| format!("the default of {}", settings.spelling(option)))
        });
        let set_by = Some(Vec::from_iter(places).join(", "));
        problem.subject = Subject::Settings { options, set_by };
        problem.fix = fix;
    }
    problem
}

/// Replaces advice to use `etcdctl member`, which would leave the PKI behind.
fn exclusion_of_enrolled_host(exclusion: &Exclusion) -> Diagnostic {
    let (code, fix) = match exclusion {
        Exclusion::Removed(_) => (Code::MemberRemoved, joining::rejoin_enrolled()),
        _ => (Code::StartFailed, joining::replace_enrolled()),
    };
    Diagnostic::critical(code, exclusion.without_remedy()).with_fix(fix)
}

fn listener(config: &Config, option: &'static str, error: &BindError) -> Option<Remedy> {
    let Address::Tcp(host, port) = &error.address else {
        return None;
    };
    let fix = match Errno::from_raw(error.source.raw_os_error()?) {
        Errno::EADDRINUSE => match overlap(config, host, *port) {
            Some(remedy) => return Some(remedy),
            None => format!(
                "another program has port {port}, and `ss -Hltnp sport = :{port}` names it; stop that program (for systemd, \
                 its socket unit), or choose another port here and in the advertised URL"
            ).into(),
        },
        Errno::EADDRNOTAVAIL => addresses::foreign_address(config, host),
        Errno::EACCES => {
            "use a port above 1023, or add AmbientCapabilities=CAP_NET_BIND_SERVICE to the unit".into()
        }
        _ => return None,
    };
    Some((vec![option], Some(fix)))
}

/// The remedy if another of the member's own URLs takes the address. URLs with the same address get
/// the same one.
fn overlap(config: &Config, host: &str, port: u16) -> Option<Remedy> {
    let settings = &config.settings;
    let on_port = LISTEN_OPTIONS.into_iter().flat_map(|option| {
        let urls = settings.urls(option).iter();
        urls.filter_map(move |url| match url.address().ok()? {
            Address::Tcp(host, other_port) if other_port == port => Some((option, url, host)),
            _ => None,
        })
    });
    let on_port = Vec::from_iter(on_port);
    let is_wildcard = |url: &Url| matches!(url.host(), "0.0.0.0" | "::");
    let ip = |host: &str| host.replace("localhost", "127.0.0.1");
    let &(option, url, _) = on_port.iter().find(|(.., other)| ip(other) == ip(host))?;
    let &(other_option, other, _) = on_port.iter().find(|(other_option, other, other_host)| {
        // The client URLs may name one address with both schemes.
        (*other_option != option || other.authority() != url.authority())
            && (is_wildcard(url) || is_wildcard(other) || ip(other_host) == ip(host))
    })?;
    if other_option != option {
        let [one, other] = [option, other_option].map(|it| settings.spelling(it));
        let fix = format!(
            "{one} and {other} need different ports; the usual ones are 2379 for clients, 2380 for peers and 2381 for metrics"
        );
        return Some((vec![option, other_option], Some(fix.into())));
    }
    let [kept, covered] = if is_wildcard(url) {
        [url, other]
    } else {
        [other, url]
    };
    let mut urls = settings.urls(option).to_vec();
    urls.retain(|url| url != covered);
    let fix = settings
        .assign(option, &etcd_platform::net::url::join(&urls))
        .explained(format!(
            "{kept} already includes the address of {covered}, so"
        ));
    Some((vec![option], Some(fix)))
}

fn tls_file(config: &Config, error: &TlsError) -> Option<Remedy> {
    let path = |option| config.settings.text(option);
    let given = TLS_FILE_OPTIONS
        .into_iter()
        .filter(|option| !path(option).is_empty());
    let files = error.files();
    let is_named = |option: &&'static str| {
        files
            .iter()
            .any(|(_, file)| *file == Path::new(path(option)))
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

fn directory(config: &Config, failure: FileFailure) -> Option<Remedy> {
    let file = failure.path?;
    let contains_file = |directory: &str| !directory.is_empty() && file.starts_with(directory);
    let mut options = ["wal-dir", "data-dir"].into_iter();
    let option = options.find(|option| contains_file(config.settings.text(option)))?;
    if failure.errno != Some(Errno::EACCES) {
        return config
            .settings
            .is_explicit(option)
            .then(|| (vec![option], None));
    }
    let directory = std::path::absolute(config.settings.text(option)).ok()?;
    let path = &*directory.to_string_lossy();
    let user = user();
    let group = group(getegid());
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::DataDirError;
    use crate::startup::bootstrap::tests::config;
    use etcd_base::types::MemberId;
    use etcd_core::raft::Rejected;

    fn advice(flags: &[&str], error: impl Into<StartupError>) -> String {
        let flags = Vec::from_iter(flags.iter().map(|flag| (*flag).to_owned()));
        explain(&config(&flags), &error.into()).to_string()
    }

    fn unwritable(path: &str, errno: Errno) -> DataDirError {
        DataDirError::Unwritable {
            path: path.into(),
            error: errno.into(),
        }
    }

    fn in_use(option: &'static str, host: &str) -> ListenError {
        let source = BindError {
            address: Address::Tcp(host.to_owned(), 2380),
            step: "bind",
            source: Errno::EADDRINUSE.into(),
        };
        ListenError::Bind { option, source }
    }

    #[test]
    fn a_directory_is_not_taken_for_another_whose_name_it_begins_with() {
        let flags = ["--data-dir=/missing/etcd-data", "--wal-dir=/missing/etcd"];
        let text = advice(&flags, unwritable("/missing/etcd-data", Errno::EACCES));
        assert!(text.contains("set by flag --data-dir"), "{text}");
        assert!(text.contains("0700 /missing/etcd-data`"), "{text}");
    }

    #[test]
    fn the_name_of_a_directory_is_not_taken_for_the_reason() {
        let flags = ["--data-dir=/missing/permission denied"];
        let text = advice(&flags, unwritable("/missing/permission denied", Errno::EIO));
        assert!(!text.contains("install -d"), "{text}");
    }

    #[test]
    fn both_urls_that_share_a_port_get_the_same_fix() {
        let flags = ["--listen-peer-urls=http://localhost:2380,http://127.0.0.1:2380"];
        for host in ["localhost", "127.0.0.1"] {
            let text = advice(&flags, in_use("listen-peer-urls", host));
            assert!(
                text.contains("`--listen-peer-urls=http://localhost:2380`"),
                "{text}"
            );
        }
        let flags = ["--listen-metrics-urls=http://127.0.0.1:2380"];
        for (option, host) in [
            ("listen-peer-urls", "localhost"),
            ("listen-metrics-urls", "127.0.0.1"),
        ] {
            let text = advice(&flags, in_use(option, host));
            let fix = "--listen-peer-urls and --listen-metrics-urls need different ports";
            assert!(text.contains(fix), "{text}");
        }
        let text = advice(&[], in_use("listen-peer-urls", "localhost"));
        assert!(text.contains("another program has port 2380"), "{text}");
    }

    #[test]
    fn an_enrolled_host_is_never_advised_to_change_members_by_hand() {
        for exclusion in [
            Exclusion::Removed(MemberId(1)),
            Exclusion::LostData(Rejected::LostData {
                commit: 2,
                last_index: 1,
            }),
            Exclusion::AheadOfLeader(Rejected::Diverged {
                leader: 1,
                index: 1,
            }),
            Exclusion::Diverged {
                members: "1, 2".to_owned(),
                rejoin_advice: "run etcdctl member replace".to_owned(),
            },
        ] {
            let text = exclusion_of_enrolled_host(&exclusion).to_string();
            assert!(
                text.contains("etcd cluster") && !text.contains("etcdctl"),
                "{text}"
            );
        }
    }
}
