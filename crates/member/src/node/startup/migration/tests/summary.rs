//! The membership that is read from the files of a running member.

use super::{member_settings, own_directories};
use crate::node::start;
use crate::test_support::{runtime, settings};
use etcd_base::disk::RealDisk;
use etcd_core::membership::{ConfigurationChange, Member};
use etcd_datadir::migration::{snap_file, summarize};

#[test]
fn a_running_members_log_gives_its_membership_without_rejected_changes() {
    let directory = tempfile::tempdir().unwrap();
    let settings = settings(directory.path());
    let (member_dir, wal_dir) = (settings.member_dir.clone(), settings.wal_dir.clone());
    let read = || summarize(&RealDisk, &member_dir, &wal_dir, 1).unwrap();
    assert!(read().is_none());
    runtime().block_on(async {
        let mut running = start(settings).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        assert!(read().unwrap().is_unused);
        for (id, is_accepted) in [(101, true), (102, false)] {
            let learner = Member {
                id,
                peer_urls: vec![format!("unix://absent:{id}")],
                is_learner: true,
                ..Member::default()
            };
            let added = running
                .handle
                .members
                .change(ConfigurationChange::Add(learner))
                .await;
            assert_eq!(added.is_ok(), is_accepted);
        }
        let (summary, applied) = (read().unwrap(), running.handle.view().membership.clone());
        assert!(summary.membership.members().eq(applied.members()) && !summary.is_unused);
        tokio::task::spawn_blocking(move || running.stop())
            .await
            .unwrap();
    });
}

#[test]
fn a_migration_keeps_the_membership_readable() {
    let directory = tempfile::tempdir().unwrap();
    for state in own_directories(directory.path()) {
        let settings = member_settings(&state, "m1");
        let read = || {
            let stored = summarize(&RealDisk, &settings.member_dir, &settings.wal_dir, 1);
            let stored = stored.ok()??;
            let members = stored.membership.members();
            let members = members.map(|it| (it.id, it.peer_urls.clone()));
            let marked = snap_file::newest_members(&RealDisk, &settings.member_dir.join("snap"));
            Some((members.collect::<Vec<_>>(), marked.len(), stored.is_unused))
        };
        let Some(before) = read() else { continue };
        drop(super::start(&settings).unwrap());
        assert_eq!(read(), Some(before), "{}", state.display());
    }
}
