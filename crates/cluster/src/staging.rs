//! Where `restore` and `recover` create new data, and how it takes the place of the old.

use std::path::PathBuf;

use super::data;
use super::host::{Host, Outcome};
use etcd_config::Config;
use etcd_pki::files;

/// The directories for new data, each with the path of the data in it; in the order of [`data::directories`].
pub(super) fn staging(config: &Config) -> Vec<(PathBuf, PathBuf)> {
    let staged = data::directories(config).into_iter().map(|target| {
        let directory = data::beside(&target, ".restoring");
        let is_member_dir = target == config.member.member_dir();
        (
            directory.clone(),
            if is_member_dir {
                directory.join("member")
            } else {
                directory
            },
        )
    });
    staged.collect()
}

/// Removes what an earlier attempt has left. The service may not be allowed to create a dedicated WAL directory, so that is created.
pub(super) fn clear(config: &Config) -> Outcome {
    for ((directory, data), target) in staging(config).into_iter().zip(data::directories(config)) {
        files::remove(&directory)?;
        if directory == data && target.exists() {
            files::create_directory(&directory, files::FileAccess::of(&target)?)?;
        }
    }
    Ok(())
}

pub(super) async fn install(host: &Host, config: &Config) -> Outcome {
    for ((directory, data), target) in staging(config).into_iter().zip(data::directories(config)) {
        if data.exists() || host.is_dry_run() {
            let what = format!("move the restored data to {}", target.display());
            host.step(what, async { data::move_data(&data, &target) })
                .await?;
        }
        if !host.is_dry_run() {
            files::remove(&directory)?;
        }
    }
    Ok(())
}
