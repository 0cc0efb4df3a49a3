//! Lets `etcd config check` read the TLS files that systemd would pass to a unit as credentials.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::sys::memfd::{MFdFlags, memfd_create};

use super::hardened_check::is_in_sandbox;
use etcd_config::{Config, Unit};
use etcd_platform::diagnostic::{Code, Diagnostic};

/// Copies in memory, which stay readable after the switch to the unit's user.
#[derive(Default)]
pub(super) struct Credentials(Vec<(File, PathBuf)>);

impl Credentials {
    /// Points the configuration at the copies. Fails if a credential cannot be had.
    pub(super) fn substitute(unit: &Unit, config: &mut Config) -> Result<Self, Diagnostic> {
        let mut copies = Self::default();
        for tls in [&mut config.client_tls, &mut config.peer_tls] {
            let paths = [
                &mut tls.cert_file,
                &mut tls.key_file,
                &mut tls.client_cert_file,
                &mut tls.client_key_file,
                &mut tls.trusted_ca_file,
                &mut tls.crl_file,
            ];
            for path in paths.into_iter().flatten() {
                copies.replace(unit, path)?;
            }
        }
        let mut parts = Vec::from_iter(config.auth_token.split(',').map(str::to_owned));
        for part in &mut parts {
            if let Some((name, value)) = part.split_once('=') {
                let mut path = PathBuf::from(value);
                copies.replace(unit, &mut path)?;
                *part = format!("{name}={}", path.display());
            }
        }
        config.auth_token = parts.join(",");
        Ok(copies)
    }

    fn replace(&mut self, unit: &Unit, path: &mut PathBuf) -> Result<(), Diagnostic> {
        let Some(sources) = unit.credential_sources(path) else {
            return Ok(());
        };
        let copied = sources
            .iter()
            .find_map(|it| Some((copy_of(it)?, it.clone())));
        let (copy, source) = copied.ok_or_else(|| unavailable(path, &sources))?;
        *path = path_of(&copy).into();
        self.0.push((copy, source));
        Ok(())
    }

    /// Names the sources instead of the copies.
    pub(super) fn name_sources(&self, mut problem: Diagnostic) -> Diagnostic {
        // The highest descriptor first, because the path of a lower one may be a prefix of it.
        for (copy, source) in self.0.iter().rev() {
            let (copy, source) = (path_of(copy), source.to_string_lossy());
            problem.text = problem.text.replace(&copy, &source);
            if let Some(fix) = &mut problem.fix {
                fix.replace(&copy, &source);
            }
        }
        problem
    }
}

fn unavailable(path: &Path, sources: &[PathBuf]) -> Diagnostic {
    let shown = path.display();
    let is_missing = |it: &PathBuf| it != path && matches!(on_host(it).try_exists(), Ok(false));
    match sources.last() {
        None => Diagnostic::critical(
            Code::UnitUnfit,
            format!("the unit declares no credential for {shown}"),
        )
        .with_fix("correct the path, or add LoadCredential= to the unit"),
        Some(source) if sources.iter().all(is_missing) => Diagnostic::critical(
            Code::UnitUnfit,
            format!(
                "{}, the source of {shown}, does not exist",
                source.display()
            ),
        )
        .with_fix("put the file there, or correct LoadCredential= in the unit"),
        Some(_) => Diagnostic::warning(
            Code::NotChecked,
            format!(
                "files, ports and data are not checked: the credential {shown} can only be read as root, or while the unit runs"
            ),
        ),
    }
}

/// systemd reads a source outside of the unit's sandbox, which may hide it.
fn on_host(source: &Path) -> PathBuf {
    match source.strip_prefix("/") {
        Ok(relative) if is_in_sandbox() => Path::new("/proc/1/root").join(relative),
        _ => source.to_owned(),
    }
}

fn copy_of(source: &Path) -> Option<File> {
    let mut copy = File::from(memfd_create("credential", MFdFlags::MFD_CLOEXEC).ok()?);
    std::io::copy(&mut File::open(on_host(source)).ok()?, &mut copy).ok()?;
    Some(copy)
}

fn path_of(copy: &File) -> String {
    format!("/proc/self/fd/{}", copy.as_raw_fd())
}
