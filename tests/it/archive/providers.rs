//! Archives on the test store's profile of each provider, with the minimal policies of the manual.

use std::collections::BTreeSet;

use bytes::Bytes;
use etcd_archive::storage::{Storage, StorageError, open_isolated};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::store::Store;

/// Larger files are uploaded in parts.
const PART_BYTES: usize = 16 << 20;
const LOG: &str = "a-0/log";
const SNAPSHOT: &str = "a-0/snapshot";

/// The storage of an archive, with blocking calls.
struct Client {
    storage: Arc<dyn Storage>,
    runtime: tokio::runtime::Runtime,
    directory: tempfile::TempDir,
}

impl Client {
    fn of(store: &Store) -> Self {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        Self {
            storage: open_isolated(&store.location, &store.variables).expect("storage"),
            runtime: runtime.enable_all().build().expect("runtime"),
            directory: tempfile::tempdir().expect("temporary directory"),
        }
    }

    fn list(&self) -> Result<Vec<(String, u64)>, StorageError> {
        self.runtime.block_on(self.storage.list())
    }

    fn get(&self, name: &str) -> Result<Bytes, StorageError> {
        self.runtime.block_on(self.storage.get(name))
    }

    fn size(&self, name: &str) -> Result<u64, StorageError> {
        self.runtime.block_on(self.storage.size(name))
    }

    fn put(&self, name: &str, content: &'static str) -> Result<(), StorageError> {
        self.runtime
            .block_on(self.storage.put(name, content.into()))
    }

    fn upload(&self, name: &str, content: &[u8]) -> Result<(), StorageError> {
        let (file, stop) = (self.directory.path().join("file"), CancellationToken::new());
        fs::write(&file, content).expect("write");
        self.runtime
            .block_on(self.storage.upload(name, &file, &stop))
    }

    fn delete(&self, names: &[&str]) -> Result<(), StorageError> {
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        self.runtime.block_on(self.storage.delete(&names))
    }
}

#[track_caller]
fn assert_fails<T>(result: Result<T, StorageError>, expected: &str) {
    let error = result.map(drop).expect_err(expected).to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn the_store_grants_what_the_manual_lists() {
    let manual = include_str!("../../../docs/reference/object-stores.md");
    for policy in ["backup", "witness"] {
        Store::each(policy, |store| {
            let mark = format!("<!-- policy {} {policy} -->", store.profile);
            let block = manual.split_once(&mark).expect(&mark).1;
            let block = block.split_once("<!-- end -->").expect("end").0;
            let words = block.split(['"', '\n']);
            let words = words.map(|word| word.trim_start_matches([' ', '-']));
            let kinds = ["s3:", "storage.", "Microsoft.", "Workers R2"];
            let listed = words.filter(|word| kinds.iter().any(|kind| word.starts_with(kind)));
            let granted = store.permissions.iter().map(String::as_str);
            assert_eq!(BTreeSet::from_iter(listed), BTreeSet::from_iter(granted));
        });
    }
}

#[test]
fn an_archive_is_written_to_an_immutable_bucket_then_pruned_verified_and_restored() {
    let member = Member::start(&[]);
    let endpoints = [member.endpoint.clone()];
    Store::each("backup", |store| {
        let variables = store.variables.iter();
        let variables: Vec<_> = variables.map(|(name, value)| (&**name, &**value)).collect();
        let scratch = tempfile::tempdir().expect("temporary directory");
        let log = || fs::read_to_string(scratch.path().join("log")).unwrap_or_default();
        let keeps_nothing = ["--keep-hourly=0", "--keep-daily=0", "--keep-weekly=0"];
        let arguments = [&[&*store.location][..], &keeps_nothing].concat();
        let start = || {
            Running(archiver_with(
                &variables,
                &endpoints,
                &arguments,
                scratch.path(),
            ))
        };
        let await_snapshots = |count| {
            until("a snapshot", || {
                assert!(
                    !log().contains("cannot write") || log().contains("429"),
                    "{}",
                    log()
                );
                log().matches("saved ").count() >= count
            });
        };
        let snapshots =
            || Vec::from_iter(store.names().into_iter().filter(|it| it.ends_with(".db")));
        let put = |value| {
            member.ctl_ok(&["put", store.profile, value]);
        };

        store.set(json!({"immutable": true, "page_size": 2}));
        put("before");
        let running = start();
        await_snapshots(1);
        let first = snapshots().remove(0);
        put("after");
        // The names of snapshots have whole seconds.
        std::thread::sleep(Duration::from_secs(2));
        running.signal(Signal::SIGHUP);
        await_snapshots(2);
        if store.profile != "s3" {
            until("a refusal", || {
                log().contains("cannot delete expired files")
            });
            assert!(log().contains("the bucket is immutable"), "{}", log());
        }
        // The log file with the snapshot's hash may still be queued.
        assert!(running.terminate().success(), "{}", log());
        store.set(json!({"immutable": false}));
        let running = start();
        until("retention", || !snapshots().contains(&first));
        drop(running);

        let from = format!("--from={}", store.location);
        let verified = etcdutl(&variables, &["backup", "verify", &from]).expect("verified");
        assert!(verified.contains("restored revision"), "{verified}");
        let restored = restored(&variables, &from, &[]).expect("restored");
        assert_eq!(restored[store.profile], "after");
    });
}

#[test]
fn one_name_is_written_and_deleted_in_quick_succession() {
    Store::each("backup", |store| {
        let client = Client::of(&store);
        assert!(matches!(client.size(LOG), Err(StorageError::Missing(_))));
        client.put(LOG, "1").unwrap();
        client.put(LOG, "2").unwrap();
        assert_eq!(store.read("etcd/a-0/log"), "2");
        assert_eq!(store.writes()["etcd/a-0/log"].accepted, 2);
        client.delete(&["a-0/missing", LOG]).unwrap();
        assert_eq!(client.list().unwrap(), vec![]);
    });
}

#[test]
fn a_snapshot_of_several_parts_survives_a_lost_response_and_is_written_again() {
    // Every part has other content at the same offset.
    let content = Vec::from_iter(0..251).repeat(PART_BYTES / 251 + 9);
    Store::each("backup", |store| {
        let client = Client::of(&store);
        store.set(json!({"immutable": true, "lost_responses": 1}));
        client.upload(SNAPSHOT, &content).unwrap();
        client.upload(SNAPSHOT, &content).unwrap();
        assert!(client.get(SNAPSHOT).expect("snapshot") == content);
        // Azure has no request to abort an upload.
        assert_eq!(store.has_unfinished_uploads(), store.profile == "azure");
    });
}

#[test]
fn a_file_that_cannot_be_replaced_counts_as_written_only_if_it_has_the_size() {
    Store::each("backup", |store| {
        let client = Client::of(&store);
        store.set(json!({"immutable": true, "lost_responses": 1}));
        client.put(LOG, "1").unwrap();
        if store.profile != "s3" {
            assert_fails(client.put(LOG, "22"), "the bucket is immutable");
            store.delete("etcd/a-0/log");
        }
        let mut permissions = store.permissions.clone();
        permissions.retain(|it| !it.to_lowercase().contains("delete"));
        store.set(json!({"immutable": false, "permissions": permissions}));
        store.write("etcd/a-0/log", "1");
        client.put(LOG, "1").unwrap();
        // R2 has one permission for both.
        if store.profile != "r2" {
            assert_fails(client.delete(&[LOG]), "access denied");
        }
    });
}

#[test]
fn a_rejected_clock_is_diagnosed() {
    Store::each("backup", |store| {
        let client = Client::of(&store);
        for (offset, direction) in [(7200, "120 minutes behind"), (-1200, "20 minutes ahead of")] {
            store.set(json!({"clock_offset_s": offset}));
            let expected = format!("this machine's clock is wrong: it is {direction} the store's");
            assert_fails(client.list(), &expected);
            assert_fails(client.size(LOG), &expected);
            assert_fails(client.put(LOG, "1"), &expected);
        }
        // A clock that the store tolerates is not the cause.
        store.set(json!({"clock_offset_s": 600, "permissions": []}));
        assert_fails(client.list(), "access denied");
    });
}

#[test]
fn an_external_store_keeps_lists_and_deletes_files() {
    let Some(store) = Store::external("files").or_else(|| Store::start("s3", "backup")) else {
        return;
    };
    let client = Client::of(&store);
    let content = Vec::from_iter((0..=250).cycle().take(PART_BYTES + 1));
    client.upload(SNAPSHOT, &content).expect("upload");
    client.put(LOG, "entries").expect("put");
    assert!(client.get(SNAPSHOT).expect("get") == content);
    assert_eq!(client.size(SNAPSHOT).expect("size"), content.len() as u64);
    client.delete(&[SNAPSHOT]).expect("delete");
    assert_eq!(client.list().expect("list"), [(LOG.to_owned(), 7)]);
}

#[test]
fn an_external_store_holds_an_archive_that_is_verified_and_restored() {
    let Some(store) = Store::external("archive").or_else(|| Store::start("s3", "backup")) else {
        return;
    };
    let variables = store.variables.iter();
    let variables: Vec<_> = variables.map(|(name, value)| (&**name, &**value)).collect();
    let member = Member::start(&[]);
    let endpoints = [member.endpoint.clone()];
    let scratch = tempfile::tempdir().expect("temporary directory");
    let log = || fs::read_to_string(scratch.path().join("log")).unwrap_or_default();
    let running = Running(archiver_with(
        &variables,
        &endpoints,
        &[&store.location],
        scratch.path(),
    ));
    until("a snapshot", || log().contains("saved "));
    member.ctl_ok(&["put", "key", "after the snapshot"]);
    assert!(running.terminate().success(), "{}", log());

    let from = format!("--from={}", store.location);
    etcdutl(&variables, &["backup", "verify", &from]).expect("verified");
    let restored = restored(&variables, &from, &[]).expect("restored");
    assert_eq!(restored["key"], "after the snapshot");
}
