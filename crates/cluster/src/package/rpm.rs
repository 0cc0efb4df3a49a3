//! The scriptlets of the .rpm, as far as they run while its program exists.
//!
//! rpm replaces a package in this order: the old `%triggerprein`, the new `%pre`, unpacking, the
//! new `%post`, the old `%preun`, the removal of the old files, the old `%postun` and the new
//! `%posttrans`. So this package learns what replaces it only after that has been unpacked.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use etcd_config::SETTINGS_FILE;
use etcd_pki::files;

use super::disk::{self, Account};
use super::former::{self, KEPT, OWN_UNIT, PROGRAM, STATE, UNFINISHED};
use super::release::{self, Release, TooOld};
use super::rollback::{self, FEDORA_SETTINGS};
use super::set_up::{self, DATA};
use super::{install, units};
use crate::arguments::Scriptlet;
use crate::host::service::{self, MEMBER, SOCKET, has_systemd, systemctl};
use crate::host::{Host, Outcome};

/// Keeps the scriptlets of the previous package from restarting the member before any check. It
/// also tells `%posttrans` that this is an upgrade, which older versions of rpm do not.
const UPGRADE_DROP_IN: &str = "/run/systemd/system/etcd.service.d/etcd-upgrade.conf";
/// Tells `%postun` to start upstream's member.
const ROLLED_BACK: &str = "/run/etcd.rolled-back";
/// A link to the server that only this server's packages replace.
const OWN_SERVER: &str = "/usr/libexec/etcd/etcd";
const LOGS: &str = "/var/log/etcd";
/// The files of settings that other packages have, and that our unit reads as well.
const SHARED_SETTINGS: [&str; 3] = ["/etc/default/etcd", "/etc/sysconfig/etcd", FEDORA_SETTINGS];
/// The start of an .rpm file, and where that has its name and version.
const LEAD_MAGIC: &[u8] = b"\xed\xab\xee\xdb";
const LEAD_NAME: std::ops::Range<usize> = 10..76;

/// The refusal of a package that rpm is about to unpack.
#[derive(Debug, thiserror::Error)]
#[error("{0}. rpm will skip that package, with an error about a temporary file")]
pub(crate) struct Veto(TooOld);

impl Veto {
    /// Tells the trigger how many scriptlets to fail: the package's `%pre`, and from 0.4.0 on the
    /// trigger that precedes it.
    pub(crate) fn exit_status(&self) -> u8 {
        if self.0.release < Release(0, 4) {
            71
        } else {
            72
        }
    }
}

pub(super) async fn run(host: &Host, scriptlet: Scriptlet) -> Outcome {
    match scriptlet {
        Scriptlet::Triggerprein { rpm_pid } => {
            for package in open_packages(rpm_pid) {
                release::require_supported(&package).map_err(Veto)?;
            }
            save_settings(host)
        }
        Scriptlet::Post { count } => after_unpacking(host, count > 1).await,
        Scriptlet::Preun { count: 0 } => before_removal(host).await,
        Scriptlet::Preun { .. } => before_replacement(host).await,
        Scriptlet::Posttrans => finish(host).await,
    }
}

/// The names and versions of the packages that a process has open. rpm does not tell a trigger
/// which package has set it off.
fn open_packages(pid: u32) -> Vec<String> {
    let name = |path: PathBuf| {
        let mut lead = [0; LEAD_NAME.end];
        File::open(path).ok()?.read_exact(&mut lead).ok()?;
        let name = lead[LEAD_NAME].split(|byte| *byte == 0).next()?;
        let name = String::from_utf8_lossy(name).into_owned();
        (lead.starts_with(LEAD_MAGIC) && name.starts_with("etcd-")).then_some(name)
    };
    let descriptors = disk::entries(Path::new(&format!("/proc/{pid}/fd")));
    let regular = descriptors.filter(|path| path.is_file());
    regular.filter_map(name).collect()
}

/// Saves the files of settings that the incoming package may create or replace.
fn save_settings(host: &Host) -> Outcome {
    if !host.path(STATE).exists() {
        for name in SHARED_SETTINGS {
            let contents = files::read(&host.path(name))?.unwrap_or_default();
            disk::write(host, &host.path(&format!("{STATE}{name}")), contents, 0o600)?;
        }
        if !host.path(OWN_UNIT).exists() {
            disk::write(host, &host.path(STATE).join("had-no-own-unit"), "", 0o644)?;
        }
    }
    files::remove(&overwritable(host))?;
    for (file, copy) in overwritable_files(host)? {
        if file.exists() {
            disk::create_directory(host, &overwritable(host), 0o700)?;
            disk::copy(host, &file, &copy)?;
        }
    }
    Ok(())
}

fn overwritable(host: &Host) -> PathBuf {
    host.path(KEPT).join("overwritable")
}

/// The files that were kept from another package, each with the path of its copy. They belong to
/// no package now, so rpm overwrites them when that package returns.
fn overwritable_files(host: &Host) -> Outcome<Vec<(PathBuf, PathBuf)>> {
    let mut names = former::kept_list(host, "settings")?;
    names.retain(|name| name.starts_with("/etc/") && !name.starts_with("/etc/systemd/"));
    names.retain(|name| !SHARED_SETTINGS.contains(&name.as_str()));
    let paths = |name: &String| (host.path(name), overwritable(host).join(&name[1..]));
    Ok(names.iter().map(paths).collect())
}

async fn after_unpacking(host: &Host, is_upgrade: bool) -> Outcome {
    if is_upgrade && has_systemd(host) {
        let contents = "[Unit]\nRefuseManualStop=yes\n";
        disk::write(host, &host.path(UPGRADE_DROP_IN), contents, 0o644)?;
        former::reload(host).await?;
    }
    if !is_upgrade && !former::had_other_etcd(host) {
        recover_renamed_settings(host)?;
        apply_presets(host).await;
        let etcd = Account::etcd()?;
        disk::create_directory_for(host, DATA, etcd, 0o700)?;
        disk::create_directory_for(host, LOGS, etcd, 0o750)?;
    }
    set_up::run(host).await
}

/// Restores the settings that rpm renames when it removes another etcd package, or 0.3.0. Without
/// them, the member may not find its data.
fn recover_renamed_settings(host: &Host) -> Outcome {
    let renamed = |name: &str| host.path(&format!("{name}.rpmsave"));
    let is_renamed = |name: &&str| renamed(name).exists() && !host.path(name).exists();
    let names = if is_renamed(&SETTINGS_FILE) {
        vec![SETTINGS_FILE]
    } else if host.path(DATA).join("member/state.redb").exists() {
        Vec::new()
    } else {
        SHARED_SETTINGS.into_iter().filter(is_renamed).collect()
    };
    if names.contains(&FEDORA_SETTINGS) {
        disk::write(host, &host.path(STATE).join("fedora"), "", 0o644)?;
        disk::write(host, &host.path(UNFINISHED), "", 0o644)?;
    }
    for name in names {
        files::rename(&renamed(name), &host.path(name))?;
        host.report.step(format!("rename {name}.rpmsave to {name}"));
    }
    Ok(())
}

/// An installer's own unit stays enabled, whatever the presets say.
async fn apply_presets(host: &Host) {
    let members = [MEMBER, SOCKET, units::BACKUP_TIMER];
    for unit in members.into_iter().chain(units::DAEMONS) {
        if systemctl(&["is-enabled", "--quiet", unit]).await.is_err() {
            units::note_failure(host, systemctl(&["--no-reload", "preset", unit]).await);
        }
    }
}

async fn finish(host: &Host) -> Outcome {
    let is_upgrade = allow_stops(host).await?;
    if has_systemd(host) {
        // Fedora's package marks the member for a restart without any check. Older versions of
        // systemd have no markers, and reject this.
        let _ = systemctl(&["set-property", MEMBER, "Markers=-needs-restart"]).await;
    }
    let installed = async {
        // The previous package's `%postun` has removed the `tmpfiles.d` rules and the presets.
        set_up::run(host).await?;
        install::run(host, is_upgrade, false).await
    };
    let advice = |error| format!("{error}\netcd: correct that, and reinstall this package");
    installed.await.map_err(advice)?;
    units::restart_backups(host).await
}

/// Removes [`UPGRADE_DROP_IN`], and returns whether it was there.
async fn allow_stops(host: &Host) -> Outcome<bool> {
    let drop_in = host.path(UPGRADE_DROP_IN);
    let was_there = drop_in.exists();
    if was_there {
        files::remove(&drop_in)?;
        units::note_failure(host, former::reload(host).await);
    }
    Ok(was_there)
}

async fn before_removal(host: &Host) -> Outcome {
    // An interrupted upgrade may have left the drop-in.
    allow_stops(host).await?;
    protect_directories(host)?;
    if let Err(error) = rollback::remove(host, true).await {
        let note = format!("{error}\netcd: another etcd package may not find this one's data");
        host.report.note(note);
    }
    for (name, _) in set_up::SETTINGS {
        if disk::have_same_contents(&set_up::sample_of(host, name), &host.path(name)) {
            files::remove(&host.path(name))?;
        }
    }
    Ok(())
}

async fn before_replacement(host: &Host) -> Outcome {
    let prepared = async {
        require_supported_successor(host)?;
        match upstream_successor(host) {
            Some((server, version)) => roll_back(host, &server, &version).await,
            None => {
                // The other release restarts the members and the archiver in its `%posttrans`.
                units::restart_daemons(host).await;
                Ok(())
            }
        }
    };
    prepared.await.map_err(|error| {
        format!(
            "{error}\netcd: the data is unchanged, but the member may not survive a restart. First \
             install this package again with rpm -U --force, and run systemctl start etcd. Then \
             correct that, and repeat the rollback"
        )
    })?;
    files::remove(&overwritable(host))?;
    protect_directories(host)
}

/// What the package database says about every registered etcd. A chroot may have no rpm.
fn query(option: &str) -> Vec<String> {
    let output = disk::output("rpm", ["--query", option, "etcd"]).unwrap_or_default();
    output.lines().map(str::to_owned).collect()
}

/// Repeats the trigger's check, which `rpm --notriggers` skips.
fn require_supported_successor(host: &Host) -> Outcome {
    // After a refusal, the old release stays registered until this package has been reinstalled.
    if !disk::is_same_file(&std::env::current_exe()?, &host.path(PROGRAM)) {
        for version in query("--queryformat=%{VERSION}\n") {
            release::require_supported(&version)?;
        }
    }
    Ok(())
}

/// The path and the version of the unpacked server, if it is upstream's. Some vendors have theirs
/// outside `/usr/bin`.
fn upstream_successor(host: &Host) -> Option<(String, String)> {
    let is_candidate = |name: &String| {
        let file = host.path(name);
        let is_program = |it: std::fs::Metadata| it.is_file() && it.mode() & 0o111 != 0;
        name.ends_with("/etcd")
            && !name.starts_with("/etc/")
            && file.metadata().is_ok_and(is_program)
            && !disk::is_same_file(&file, &host.path(OWN_SERVER))
    };
    let names = query("--list").into_iter().chain([PROGRAM.to_owned()]);
    names.filter(is_candidate).find_map(|name| {
        let output = disk::output(host.path(&name), ["--version"]).unwrap_or_default();
        let mut lines = output.lines();
        let version = lines.find_map(|line| line.strip_prefix("etcd Version: "));
        let version = version.or((name == PROGRAM).then_some(""))?;
        Some((name, version.to_owned()))
    })
}

async fn roll_back(host: &Host, server: &str, version: &str) -> Outcome {
    allow_stops(host).await?;
    for (file, copy) in overwritable_files(host)? {
        if disk::is_present(&copy) {
            disk::copy(host, &copy, &file)?;
        }
    }
    let record = host.path(KEPT).join("server");
    disk::write(host, &record, format!("{server}\n"), 0o644)?;
    let was_started = has_systemd(host) && service::is_started(MEMBER).await?;
    rollback::run(host, version, true).await?;
    if was_started {
        disk::write(host, &host.path(ROLLED_BACK), "", 0o644)?;
    }
    former::forget(host)?;
    Ok(files::remove(&record)?)
}

/// rpm deletes these directories if they are links or empty, but the next package or another etcd
/// needs them. `%postun` removes what this leaves.
fn protect_directories(host: &Host) -> Outcome {
    for name in ["/etc/etcd", "/etc/etcd/config", "/etc/etcd/pki", DATA, LOGS] {
        let path = host.path(name);
        if path.is_symlink() {
            disk::copy(host, &path, &files::with_suffix(&path, ".rpmkeep"))?;
        } else if former::was_there_before(host, name)? {
            // This fails if the directory is gone or read-only, and then rpm cannot remove it.
            let _ = File::create(path.join(".rpmkeep"));
        }
    }
    Ok(())
}
