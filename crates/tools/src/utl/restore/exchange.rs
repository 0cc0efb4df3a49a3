//! The commands that put a restored data directory in the place of that of this host's upstream
//! member. With its old log, etcd 3.5 would replay the discarded changes, and 3.6 would not start.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::archive_keys::variable;
use crate::backup::{DATA_VARIABLE, WAL_VARIABLE, configured_variables};
use etcd_base::disk::with_suffix;
use etcd_platform::diagnostic::shell_word;

/// Where a member keeps its files.
pub(super) struct MemberPaths {
    /// `None`: it is not known.
    pub(super) member: Option<PathBuf>,
    pub(super) wal: PathBuf,
}

impl MemberPaths {
    /// Those of the member that `etcd archiver setup` has found on this host.
    pub(super) fn of_host() -> Option<Self> {
        // Only root can read the settings, and only root can exchange the data.
        let variables = configured_variables().unwrap_or_default();
        let wal = PathBuf::from(variable(WAL_VARIABLE, &variables)?);
        let member = variable(DATA_VARIABLE, &variables).map(|it| Path::new(&it).join("member"));
        let parent = wal.parent().filter(|_| wal.ends_with("member/wal"));
        Some(Self {
            member: member.or(parent.map(Path::to_owned)),
            wal,
        })
    }

    pub(super) fn has_separate_wal(&self) -> bool {
        let usual = self.member.as_ref().map(|it| it.join("wal"));
        usual.as_ref() != Some(&self.wal)
    }

    /// What to tell the operator after a restore to `restored`; `None`: all is in its place.
    pub(super) fn steps(&self, restored: &Self) -> Option<String> {
        let word = |path: &Path| shell_word(&path.to_string_lossy()).to_string();
        let new = restored.member.as_ref()?;
        let mut commands = Vec::new();
        let mut moved = Vec::new();
        // The files are moved, because the directory may be a mount point or a link.
        if (self.has_separate_wal() || restored.has_separate_wal()) && self.wal != restored.wal {
            let (wal, new_wal) = (word(&self.wal), word(&restored.wal));
            if self.has_separate_wal() {
                let aside = word(&unused_name(&self.wal));
                commands.push(format!("mkdir -m 700 {aside} && mv {wal}/*.wal {aside}/"));
                commands.push(format!("mv {new_wal}/* {wal}/ && rmdir {new_wal}"));
                moved.push(&self.wal);
            } else {
                commands.push(format!("mv -T {new_wal} {}", word(&new.join("wal"))));
            }
        }
        let replaced = self.member.as_ref().filter(|it| *it != new);
        if let Some(member) = replaced {
            let aside = word(&unused_name(member));
            commands.push(format!("mv -T {} {aside}", word(member)));
            commands.push(format!("mv -T {} {}", word(new), word(member)));
            moved.push(member);
        }
        let owner = |path: &Path| path.metadata().ok().map(|it| (it.uid(), it.gid()));
        for path in moved {
            if let Some((uid, gid)) = owner(path).filter(|it| Some(*it) != owner(new)) {
                commands.push(format!("chown -RH {uid}:{gid} {}", word(path)));
            }
        }
        if commands.is_empty() {
            return None;
        }
        let mut text = format!(
            "Once all members are stopped, put the restored data in place on this host:\n  {}",
            commands.join(" &&\n  ")
        );
        if self.member.is_none() {
            text += &format!(
                "\nThen replace the directory member in etcd's data directory with {}.",
                word(new)
            );
        }
        Some(text)
    }
}

/// An earlier restore may have left its old data.
fn unused_name(path: &Path) -> PathBuf {
    let mut aside = with_suffix(&path.components().collect::<PathBuf>(), ".before-restore");
    while aside.symlink_metadata().is_ok() {
        aside = with_suffix(&aside, "+");
    }
    aside
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_steps_leave_only_the_restored_files_in_every_layout() {
        for old_wal in ["my data/member/wal", "my data/wal", "fast/wal"] {
            for new_wal in ["new/member/wal", "new wal"] {
                let root = tempfile::tempdir().unwrap();
                let create = |member: &str, wal: &str, segment: &str| {
                    let [member, wal] = [member, wal].map(|it| root.path().join(it));
                    for directory in [&member, &wal] {
                        fs::create_dir_all(directory).unwrap();
                    }
                    fs::write(member.join("db"), segment).unwrap();
                    fs::write(wal.join(segment), "").unwrap();
                    let member = Some(member);
                    MemberPaths { member, wal }
                };
                let old = create("my data/member", old_wal, "1.wal");
                assert_eq!(old.steps(&old), None);
                // The second restore finds the remains of the first.
                for segment in ["2.wal", "3.wal"] {
                    let steps = old.steps(&create("new/member", new_wal, segment)).unwrap();
                    let commands = steps.split_once('\n').unwrap().1;
                    let status = Command::new("sh").args(["-c", commands]).status();
                    assert!(status.unwrap().success(), "{steps}");
                    let names = old
                        .wal
                        .read_dir()
                        .unwrap()
                        .map(|it| it.unwrap().file_name());
                    assert_eq!(Vec::from_iter(names), [segment], "{steps}");
                    let database = fs::read_to_string(root.path().join("my data/member/db"));
                    assert_eq!(database.unwrap(), segment, "{steps}");
                }
            }
        }
    }
}
