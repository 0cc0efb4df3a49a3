//! The commands that put a restored data directory in the place of that of this host's upstream
//! member. With its old log, etcd 3.5 would replay the discarded changes, and 3.6 would not start.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::archive_keys::variable;
use crate::backup::{DATA_VARIABLE, WAL_VARIABLE, configured_variables};
use etcd_archive::storage::resolved;
use etcd_base::disk::with_suffix;
use etcd_platform::diagnostic::shell_path;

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
        // A set-up of 0.7.0 records only the WAL directory.
        let parent = wal
            .parent()
            .filter(|it| it.join("snap").is_dir() && wal.ends_with("wal"));
        Some(Self {
            member: member.or(parent.map(Path::to_owned)),
            wal,
        })
    }

    /// What to tell the operator after a restore to `restored`; `None`: all is in its place.
    ///
    /// Only the contents of the directories are moved, because each may be a mount point or a link,
    /// or may have been lost. A second run fails before it moves anything.
    pub(super) fn steps(&self, restored: &Self) -> Option<String> {
        let new = restored.member.as_ref()?;
        let member = self
            .member
            .as_ref()
            .filter(|it| resolved(it) != resolved(new));
        let wal = Some(&self.wal).filter(|it| resolved(it) != resolved(&restored.wal));
        let replaced = Vec::from_iter(member.into_iter().chain(wal));
        let aside = unused_name(replaced.first()?);
        let [aside, aside_wal] = [shell_path(&aside), shell_path(aside.join("wal"))];
        let places = Vec::from_iter(replaced.iter().map(shell_path)).join(" ");
        let mut commands = vec![
            format!(
                "test -d {} && test -d {}",
                shell_path(new),
                shell_path(&restored.wal)
            ),
            format!("mkdir -p -m 700 {places} && mkdir -m 700 {aside} {aside_wal}"),
        ];
        if let Some(wal) = wal {
            let (wal, new) = (shell_path(wal), shell_path(&restored.wal));
            commands.push(format!(
                "find {wal}/ -maxdepth 1 -name '*.wal' -exec mv -t {aside_wal} {{}} +"
            ));
            commands.push(format!("mv {new}/* {wal}/ && rmdir {new}"));
        }
        if let Some(member) = member {
            let (member, new) = (shell_path(member), shell_path(new));
            commands.push(format!(
                "find {member}/ -mindepth 1 -maxdepth 1 ! -name wal ! -name lost+found -exec mv -t {aside} {{}} +"
            ));
            commands.push(format!("mv {new}/* {member}/ && rmdir {new}"));
        }
        let existing = |path: &&PathBuf| path.ancestors().find_map(|it| it.metadata().ok());
        if let Some(owner) = replaced
            .iter()
            .filter_map(existing)
            .find(|it| it.uid() != 0)
        {
            commands.push(format!(
                "chown -RH {}:{} {places}",
                owner.uid(),
                owner.gid()
            ));
        }
        let mut text = format!(
            "If this is to replace the member in {}, run these commands on this host once all members are stopped:\n  {}",
            shell_path(replaced[0]),
            commands.join(" &&\n  ")
        );
        if self.member.is_none() {
            text += &format!(
                "\nThen replace the directory member/snap in etcd's data directory with {}, and give all of member to etcd's user.",
                shell_path(new.join("snap"))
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
                std::os::unix::fs::symlink(".", root.path().join("link")).unwrap();
                let in_place = create("link/my data/member", &format!("link/{old_wal}"), "1.wal");
                assert_eq!(old.steps(&in_place), None);
                // The second restore finds the remains of the first.
                for segment in ["2.wal", "3.wal", "lost.wal"] {
                    if segment == "lost.wal" {
                        fs::remove_dir_all(&old.wal).unwrap();
                        fs::remove_dir_all(root.path().join("my data")).unwrap();
                    }
                    let steps = old.steps(&create("new/member", new_wal, segment)).unwrap();
                    let commands = steps.split_once('\n').unwrap().1;
                    let run = || Command::new("sh").args(["-c", commands]).output().unwrap();
                    let inode = |path: &Path| path.metadata().ok().map(|it| it.ino());
                    let before = inode(&old.wal);
                    assert!(run().status.success() && !run().status.success(), "{steps}");
                    assert!(before.is_none() || before == inode(&old.wal));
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
