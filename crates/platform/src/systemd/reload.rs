//! The files through which a process and the `ExecReload=` command of `etcd.service` communicate.
//!
//! The command sends SIGHUP. A signal returns no result, and it would kill a shell that has started
//! the process, so the process writes its ID and the result to the unit's runtime directory.

use std::path::PathBuf;

use etcd_base::disk::StagedFile;

#[derive(Clone)]
pub struct ReloadFiles {
    directory: PathBuf,
}

impl ReloadFiles {
    /// Directs the unit's SIGHUP to this process. Returns `None` without a runtime directory.
    pub fn register() -> Option<Self> {
        let directory = std::env::split_paths(&std::env::var_os("RUNTIME_DIRECTORY")?).next()?;
        let files = Self { directory };
        let pid = std::process::id().to_string();
        let is_main = std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|main| main == pid);
        // The directory outlives the process, and the invocation shows whether the ID is current.
        if let (false, Ok(invocation)) = (is_main, std::env::var("INVOCATION_ID")) {
            files.write("reload-pid", &format!("{invocation} {pid}\n"));
        }
        Some(files)
    }

    /// Ends a reload. `errors` has one line for each error.
    pub fn report(&self, errors: &str) {
        self.write("reload-errors", errors);
    }

    fn write(&self, name: &str, text: &str) {
        let staged = StagedFile::new(&self.directory.join(name), ".new");
        if let Err(error) = std::fs::write(staged.temporary(), text).and_then(|()| staged.rename())
        {
            tracing::warn!(name, %error, "failed to write a file that systemctl reload needs");
        }
    }
}
