//! Whether the member's user can reach the files that the commands write.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::unistd::User;

use super::service::MEMBER;
use super::{Host, Outcome};
use etcd_config::replacement::Installation;

impl Host {
    /// Fails if the member's user could not reach its certificates, as below the `/etc/etcd` of a
    /// package that closes it to everyone but root.
    pub(crate) fn require_accessible_pki(&self) -> Outcome {
        let unit = Installation::current(&self.root).service(MEMBER)?.unit;
        let Some(user) = User::from_name(&unit.user)?.filter(|_| self.root == Path::new("/"))
        else {
            return Ok(());
        };
        // The commands create the directories that are missing.
        let parents = self.store.directory().ancestors().skip(1);
        for parent in Vec::from_iter(parents.filter(|it| it.exists()))
            .into_iter()
            .rev()
        {
            let mut test = Command::new("test");
            test.arg("-x").arg(parent);
            test.uid(user.uid.as_raw()).gid(user.gid.as_raw());
            if test.status().is_ok_and(|status| status.code() == Some(1)) {
                let (name, path) = (user.name, parent.display());
                return Err(format!(
                    "the member's user {name} cannot enter {path}, where its certificates will be: run chgrp {name} {path} && chmod g+x {path}"
                )
                .into());
            }
        }
        Ok(())
    }
}
