//! The files that an installation creates after unpacking, instead of shipping them.
//!
//! Files of settings are copies of samples, because dpkg asks about conffiles that were edited or
//! existed before, and leaves the package unconfigured where nobody can answer. The `tmpfiles.d`
//! rules and the presets would act by themselves, also beside another etcd.

use std::fs::{self, Metadata};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use etcd_pki::{Error, files};

use super::disk::{self, Account};
use super::former::{self, OWN_UNIT, PROGRAM, STATE};
use super::units::{backup_setup, note_failure};
use crate::host::service::{MEMBER, systemctl};
use crate::host::{Host, Outcome};

pub(super) const DATA: &str = "/var/lib/etcd";
const PKI: &str = "/etc/etcd/pki";
const BACKUP_SETTINGS: &str = "/etc/etcd/backup.conf";
/// The files of settings, and their modes. They may hold passwords.
pub(super) const SETTINGS: [(&str, u32); 4] = [
    (etcd_config::SETTINGS_FILE, 0o640),
    (BACKUP_SETTINGS, 0o600),
    ("/etc/etcd/gateway.conf", 0o640),
    ("/etc/etcd/grpc-proxy.conf", 0o640),
];
/// The first version of systemd whose presets can leave a unit as it is.
const IGNORE_VERSION: u32 = 254;

pub(super) async fn run(host: &Host) -> Outcome {
    let etcd = Account::etcd()?;
    restore_previous_files(host)?;
    create_settings(host, etcd)?;
    disk::create_directory_for(host, PKI, Account { uid: 0, ..etcd }, 0o750)?;
    let had_rules = host.path(STATE).join("had-rules").exists();
    let is_masked = host.path("/etc/tmpfiles.d/etcd.conf").is_symlink();
    if had_rules && !is_masked || !has_other_owner(host, etcd)? {
        let rules = host.path("/usr/lib/tmpfiles.d/etcd.conf");
        if !rules.exists() {
            disk::link(host, "/usr/share/etcd/tmpfiles.conf", &rules)?;
        }
        let arguments = ["--create", "etcd.conf"];
        note_failure(host, disk::output("systemd-tmpfiles", arguments));
    }
    // Last, because deb-systemd-helper and rpm's macros would obey them and not enable the member.
    let source = host.path("/usr/share/etcd/etcd.preset");
    let destination = host.path("/usr/lib/systemd/system-preset/98-etcd.preset");
    note_failure(host, write_presets(host, &source, &destination).await);
    note_failure(host, former::reload(host).await);
    Ok(())
}

/// Puts back the previous package's settings that the package manager has removed, and links the
/// path of that package's server to ours.
fn restore_previous_files(host: &Host) -> Outcome {
    for name in former::kept_list(host, "settings")? {
        let file = host.path(&name);
        let saved = host.path(&format!("{STATE}/settings{name}"));
        if !disk::is_present(&file) && disk::is_present(&saved) {
            disk::copy(host, &saved, &file)?;
            let renamed = files::with_suffix(&file, ".rpmsave");
            if disk::have_same_contents(&file, &renamed) {
                files::remove(&renamed)?;
            }
        }
    }
    // If the replaced package had its server elsewhere, as SUSE's does, that path leads to this
    // server until the removal.
    for server in former::kept_list(host, "server")? {
        if !host.path(&server).exists() {
            disk::link(host, PROGRAM, &host.path(&server))?;
        }
    }
    Ok(())
}

pub(super) fn sample_of(host: &Host, settings: &str) -> PathBuf {
    let name = Path::new(settings).file_name().unwrap_or_default();
    host.path("/usr/share/etcd").join(name)
}

fn create_settings(host: &Host, etcd: Account) -> Outcome {
    for (name, mode) in SETTINGS {
        let file = host.path(name);
        if !disk::is_present(&file) {
            let sample = sample_of(host, name);
            let contents = fs::read(&sample).map_err(Error::file("read", &sample))?;
            disk::write(host, &file, contents, mode)?;
        }
        if former::was_there_before(host, name)? {
            continue;
        }
        let is_unshared = |it: Metadata| it.is_file() && (it.gid(), permissions(&it)) == (0, mode);
        if name == BACKUP_SETTINGS {
            note_failure(host, backup_setup(host, "protect"));
        } else if file.symlink_metadata().is_ok_and(is_unshared) {
            // The services read their file, to name the line that has a mistake.
            lchown(&file, None, Some(etcd.gid)).map_err(Error::file("chown", &file))?;
        }
    }
    Ok(())
}

/// Whether another user has data or keys, which the `tmpfiles.d` rules would take at every boot.
fn has_other_owner(host: &Host, etcd: Account) -> Outcome<bool> {
    let data = host.path(DATA);
    let mut members = disk::entries(&data)
        .chain([data.clone()])
        .filter_map(|parent| parent.join("member").symlink_metadata().ok());
    if members.any(|member| member.uid() != etcd.uid) {
        return Ok(true);
    }
    let differs = |found: Metadata, uid, mode| {
        (found.uid(), found.gid(), permissions(&found)) != (uid, etcd.gid, mode)
    };
    if former::had_other_etcd(host) {
        let data = data.symlink_metadata();
        return Ok(former::was_there_before(host, PKI)?
            || data.is_ok_and(|found| differs(found, etcd.uid, 0o700)));
    }
    // On an empty host without a unit of its own, keys were deployed for this package.
    let is_for_package = former::was_empty(host)? && !host.path(OWN_UNIT).exists();
    let pki = host.path(PKI);
    Ok(!is_for_package
        && pki.metadata().is_ok_and(|found| differs(found, 0, 0o750))
        && disk::entries(&pki).next().is_some())
}

fn permissions(file: &Metadata) -> u32 {
    file.mode() & 0o7777
}

/// Installs the presets in the form that suits this host's systemd.
pub(super) async fn write_presets(host: &Host, source: &Path, destination: &Path) -> Outcome {
    let presets = fs::read_to_string(source).map_err(Error::file("read", source))?;
    let version = systemctl(&["--version"]).await?;
    let mut numbers = version.split(|c: char| !c.is_ascii_digit());
    let version = numbers.find_map(|it| it.parse().ok());
    let query = ["--root=/", "is-enabled", "--quiet", MEMBER];
    let is_enabled = systemctl(&query).await.is_ok();
    let presets = adapt_presets(&presets, version.unwrap_or(0), is_enabled);
    disk::write(host, destination, presets, 0o644)
}

/// In full mode, as in `systemctl preset-all` or Fedora's first boot, `disable` removes links,
/// which it must not do to a member.
fn adapt_presets(presets: &str, systemd_version: u32, is_member_enabled: bool) -> String {
    if systemd_version >= IGNORE_VERSION {
        presets.replace("\ndisable ", "\nignore ") + "ignore etcd@.service\n"
    } else if is_member_enabled {
        presets.replace("\ndisable etcd.service\n", "\n")
    } else {
        presets.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_presets_never_disable_an_enabled_member() {
        let rules = |version, is_enabled| {
            let presets = include_str!("../../../../systemd/etcd.preset");
            let presets = adapt_presets(presets, version, is_enabled);
            let rules = presets.lines().filter(|line| !line.starts_with('#'));
            Vec::from_iter(rules.map(str::to_owned))
        };
        assert_eq!(rules(252, false)[0], "disable etcd.service");
        assert_eq!(rules(252, true), rules(252, false)[1..]);
        let recent = rules(254, true);
        assert!(recent.iter().all(|rule| rule.starts_with("ignore etcd")));
        assert_eq!(recent.len(), rules(252, false).len() + 1);
    }
}
