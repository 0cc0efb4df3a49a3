//! Whether the member's user can reach the files that the commands write.

use std::ffi::CString;
use std::path::Path;
use std::process::Command;

use nix::unistd::{User, getgrouplist};

use super::service::MEMBER;
use super::{Host, Outcome};
use etcd_config::replacement::Installation;
use etcd_platform::diagnostic::{shell_path, shell_word};

impl Host {
    /// Fails if the member's user could not reach its certificates, as below the `/etc/etcd` of a
    /// package that closes it to everyone but root.
    pub(crate) fn require_accessible_pki(&self) -> Outcome {
        let unit = Installation::current(&self.root).service(MEMBER)?.unit;
        let Some(user) = User::from_name(&unit.user)?.filter(|_| self.root == Path::new("/"))
        else {
            return Ok(());
        };
        let listed = getgrouplist(&CString::new(&*user.name)?, user.gid)?;
        let mut groups = Vec::from_iter(listed.iter().map(ToString::to_string));
        groups.extend([unit.group].into_iter().chain(unit.supplementary_groups));
        groups.retain(|group| !group.is_empty());
        // The commands create the directories that are missing.
        let parents = self.store.directory().ancestors().skip(1);
        for parent in Vec::from_iter(parents.filter(|it| it.exists()))
            .into_iter()
            .rev()
        {
            let mut test = Command::new("setpriv");
            test.args([
                "--reuid",
                &user.name,
                "--regid",
                &user.gid.to_string(),
                "--groups",
                &groups.join(","),
            ]);
            test.args(["test", "!", "-x"]).arg(parent);
            if test.output().is_ok_and(|it| it.status.success()) {
                let name = shell_word(&user.name);
                let path = shell_path(parent);
                return Err(format!(
                    "the member's user {name} cannot enter {path}, where its certificates will be: run chgrp {name} {path} && chmod g+x {path}"
                )
                .into());
            }
        }
        Ok(())
    }
}
