//! Kubernetes' objects as kube-apiserver stores them, and the guards that need no controllers.

use std::cell::RefCell;

use prost::encoding::bytes::encode;
use serde_json::json;

use super::super::options::WriteOptions;
use super::super::{state, undelete, undo};
use super::cluster::{Model, Ran, last_deletion, options, run};
use crate::past::{Selection, Selector};
use etcd_archive::{Moment, Period, Target};

pub(super) const DEFINITION: &str =
    "apiextensions.k8s.io/customresourcedefinitions/widgets.example.org";
const CLAIM: &str = "persistentvolumeclaims/a/data-db-1";

/// A protobuf message of fields with a length.
pub(super) fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    fields
        .iter()
        .for_each(|(tag, value)| encode(*tag, &value.to_vec(), &mut out));
    out
}

pub(super) fn protobuf(metadata: &[u8], spec: &[u8]) -> Vec<u8> {
    [
        b"k8s\0",
        &message(&[(2, &message(&[(1, metadata), (2, spec)]))])[..],
    ]
    .concat()
}

fn object(uid: &str, owner: Option<&str>, replicas: u32) -> String {
    let owners = Vec::from_iter(owner.map(|uid| json!({"apiVersion": "apps/v1", "uid": uid})));
    json!({"metadata": {"uid": uid, "ownerReferences": owners}, "spec": {"replicas": replicas, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}})
        .to_string()
}

fn terminating(uid: &str) -> String {
    json!({"metadata": {"uid": uid, "deletionTimestamp": "2026-12-23T10:15:30Z"}}).to_string()
}

/// A cluster whose controllers are stopped.
pub(super) struct Stopped {
    pub(super) cluster: RefCell<Model>,
    options: WriteOptions,
}

impl Stopped {
    pub(super) fn new() -> Self {
        let mut options = options();
        options.are_controllers_stopped = true;
        let cluster = RefCell::new(Model::new(0));
        Self { cluster, options }
    }

    /// Returns the revision.
    pub(super) fn put(&self, path: &str, value: impl Into<Vec<u8>>) -> i64 {
        let model = &mut *self.cluster.borrow_mut();
        model.put(format!("/registry/{path}"), value.into(), 0);
        model.mvcc.revision()
    }

    fn delete(&self, paths: &[&str]) -> i64 {
        let model = &mut *self.cluster.borrow_mut();
        paths
            .iter()
            .for_each(|path| model.delete([format!("/registry/{path}").into()]));
        model.mvcc.revision()
    }

    fn selection(&self, path: &str) -> Selection {
        let selector = Selector::prefix(format!("/registry/{path}"));
        Selection::new(vec![selector], &self.options.policy.registry)
    }

    pub(super) async fn restore(&self, path: &str, revision: i64) -> Ran {
        let (source, policy) = (self.cluster.borrow().source(), &self.options.policy);
        let past = source
            .state(Target::Revision(revision), &[], "")
            .await
            .unwrap();
        let plan = state::plan(
            &past,
            past.origin(),
            &self.cluster,
            &self.selection(path),
            policy,
        )
        .await;
        run(&self.cluster, &mut plan.unwrap(), &self.options).await
    }

    pub(super) async fn undo(&mut self, first: i64, last: i64) -> Ran {
        self.options.policy.deletes_newer = true;
        let (source, selection) = (self.cluster.borrow().source(), self.selection(""));
        let [since, until] = [first, last].map(|it| Some(Moment::Revision(it)));
        let period = Period { since, until };
        let plan = undo::plan(
            (&source, None),
            &self.cluster,
            (&selection, None),
            period,
            &self.options.policy,
        )
        .await;
        run(&self.cluster, &mut plan.unwrap(), &self.options).await
    }

    async fn undelete(&self, path: &str) -> Ran {
        let (source, key) = (
            self.cluster.borrow().source(),
            format!("/registry/{path}").into(),
        );
        let plan = undelete::plan(
            (&source, None),
            &self.cluster,
            &last_deletion(&key),
            &self.options.policy,
        )
        .await;
        run(&self.cluster, &mut plan.unwrap(), &self.options).await
    }
}

#[track_caller]
pub(super) fn assert_refused(ran: &Ran, expected: &str) {
    let error = ran.result.clone().unwrap().unwrap_err();
    assert!(
        error.contains(expected) && ran.written.is_empty(),
        "{error}\n{}",
        ran.shown
    );
}

#[track_caller]
pub(super) fn assert_written(ran: &Ran, expected: &[&str]) {
    assert_eq!(ran.result, Some(Ok(())), "{}", ran.shown);
    let paths = ran
        .written
        .iter()
        .map(|key| str::from_utf8(&key["/registry/".len()..]).unwrap());
    assert_eq!(Vec::from_iter(paths), expected, "{}", ran.shown);
}

#[tokio::test(start_paused = true)]
async fn an_object_returns_only_if_the_controllers_are_held_or_stopped() {
    let mut it = Stopped::new();
    it.options.are_controllers_stopped = false;
    it.put("services/web", "a service registry that is not Kubernetes");
    let before = it.put("configmaps/a/b", object("1", None, 1));
    it.put("configmaps/a/b", object("1", None, 2));
    it.delete(&["services/web"]);
    assert_eq!(it.restore("", before).await.written.len(), 2);
    it.put("configmaps/a/b", object("2", None, 1));
    assert_refused(&it.restore("", before).await, "it has no Lease");
    it.delete(&["configmaps/a/b"]);
    let lease = "leases/kube-system/kube-controller-manager";
    it.put(lease, "k8s:enc:aesgcm:v1:one:");
    assert_refused(&it.restore("", before).await, "its Lease is encrypted");
    it.put(lease, protobuf(b"", &message(&[(1, b"gone")])));
    assert_refused(&it.restore("", before).await, "nobody renews its Lease");
    it.options.are_controllers_stopped = true;
    assert_written(&it.restore("", before).await, &["configmaps/a/b"]);
}

#[tokio::test(start_paused = true)]
async fn objects_under_another_prefix_need_that_prefix() {
    let mut it = Stopped::new();
    it.put("namespaces/kube-system", object("1", None, 0));
    let before = it.put("example.org/widgets/a/b", object("2", None, 0));
    it.delete(&["example.org/widgets/a/b"]);
    it.options.policy.registry = crate::past::Registry::new("/other");
    assert_refused(
        &it.restore("", before).await,
        "--kubernetes-prefix=/registry/",
    );
}

#[tokio::test(start_paused = true)]
async fn nothing_is_written_that_kubernetes_would_delete_again() {
    let it = Stopped::new();
    it.put("example.org/widgets/a/b", object("2", None, 0));
    it.put("statefulsets/a/db", object("3", Some("2"), 0));
    it.put("pods/a/ending", terminating("4"));
    let healthy = it.put(DEFINITION, object("1", None, 0));
    let ending = it.put(DEFINITION, terminating("1"));
    it.delete(&[
        "example.org/widgets/a/b",
        DEFINITION,
        "statefulsets/a/db",
        "pods/a/ending",
    ]);
    assert_refused(&it.restore("", ending).await, "2 keys already terminating");
    assert_refused(
        &it.restore("statefulsets/", healthy).await,
        "select their owners",
    );
    assert_refused(&it.restore("pods/", healthy).await, "already terminating");
    assert_written(
        &it.restore("", healthy).await,
        &["statefulsets/a/db", "example.org/widgets/a/b", DEFINITION],
    );
}

#[tokio::test(start_paused = true)]
async fn a_plan_that_endangers_a_volume_claim_is_refused() {
    let mut it = Stopped::new();
    it.put("configmaps/a/b", object("1", None, 1));
    let before = it.put("statefulsets/a/db", object("2", None, 1));
    it.put("configmaps/a/b", object("1", None, 2));
    it.put("statefulsets/a/db", object("2", None, 2));
    let scaled = it.put(CLAIM, object("3", None, 0));
    assert_refused(
        &it.restore("statefulsets/", before).await,
        "--allow-claim=a/data-db-1",
    );
    assert_refused(&it.undo(scaled, scaled).await, "--allow-claim=a/data-db-1");
    assert_written(
        &it.restore("configmaps/", before).await,
        &["configmaps/a/b"],
    );

    // An older claim, which a newer owner has adopted.
    let created = it.put("clusterroles/new", object("4", None, 0));
    it.put(CLAIM, object("3", Some("4"), 0));
    assert_refused(
        &it.undo(created, created).await,
        "--allow-claim=a/data-db-1",
    );
    it.put(CLAIM, object("5", None, 0));
    assert_refused(
        &it.restore(CLAIM, scaled).await,
        "--allow-claim=a/data-db-1",
    );
    it.options.allowed_claims = vec!["a/data-db-1".to_owned()];
    assert_written(&it.restore(CLAIM, scaled).await, &[CLAIM]);
}

#[tokio::test(start_paused = true)]
async fn only_the_claims_below_a_changed_owner_are_endangered() {
    let it = Stopped::new();
    it.put("example.org/widgets/a/db", object("1", None, 1));
    it.put("statefulsets/a/db", object("2", Some("1"), 0));
    let before = it.put("example.org/widgets/a/alone", object("3", None, 1));
    it.put("example.org/widgets/a/alone", object("3", None, 2));
    it.put("example.org/widgets/a/db", object("1", None, 2));
    it.put(CLAIM, object("4", None, 0));
    assert_written(
        &it.restore("example.org/widgets/a/alone", before).await,
        &["example.org/widgets/a/alone"],
    );
    assert_refused(&it.restore("example.org/", before).await, "--allow-claim");

    // The owner was created again. Either order of the writes orphans the claim for a while.
    let before = it.put(CLAIM, object("4", Some("2"), 0));
    it.put("statefulsets/a/db", object("5", Some("1"), 0));
    it.put(CLAIM, object("4", Some("5"), 0));
    assert_refused(&it.restore("", before).await, "--allow-claim");
}

#[tokio::test(start_paused = true)]
async fn an_encrypted_claim_may_belong_to_whatever_is_removed() {
    let encrypted = |text: &str| format!("k8s:enc:aesgcm:v1:one:{text}");
    let mut it = Stopped::new();
    let before = it.put(CLAIM, encrypted("unowned"));
    let elsewhere = it.put("example.org/widgets/b/db", encrypted("b"));
    let near = it.put("example.org/widgets/a/db", encrypted("a"));
    let above = it.put("clusterroles/new", encrypted("role"));
    it.put(CLAIM, encrypted("adopted"));
    assert_refused(
        &it.restore(CLAIM, before).await,
        "--allow-claim=a/data-db-1",
    );
    for created in [near, above] {
        assert_refused(
            &it.undo(created, created).await,
            "--allow-claim=a/data-db-1",
        );
    }
    assert_written(
        &it.undo(elsewhere, elsewhere).await,
        &["example.org/widgets/b/db"],
    );
    it.options.allowed_claims = vec!["a/data-db-1".to_owned()];
    assert_written(&it.undo(near, near).await, &["example.org/widgets/a/db"]);
}

#[tokio::test(start_paused = true)]
async fn a_volume_stays_with_its_claim_and_a_claim_without_one_is_named() {
    let volume = |name: &[u8], uid: &[u8], policy: &[u8]| {
        let claim = message(&[(2, b"a"), (3, name), (4, uid)]);
        protobuf(
            &message(&[(5, b"v")]),
            &message(&[(4, &claim), (5, policy)]),
        )
    };
    let claim = |uid: &[u8]| protobuf(&message(&[(5, uid)]), &message(&[(3, b"v")]));
    let it = Stopped::new();
    it.put("persistentvolumeclaims/a/x", claim(b"1"));
    let before = it.put("persistentvolumes/v", volume(b"x", b"1", b"Delete"));
    it.delete(&["persistentvolumeclaims/a/x"]);
    it.put("persistentvolumeclaims/a/y", claim(b"2"));
    it.put("persistentvolumes/v", volume(b"y", b"2", b"Retain"));
    assert_refused(
        &it.restore("persistentvolumes/", before).await,
        "would delete the volumes v with",
    );
    assert_refused(
        &it.restore("persistentvolume", before).await,
        "--allow-claim=a/y",
    );
    it.delete(&["persistentvolumeclaims/a/y", "persistentvolumes/v"]);
    let ran = it.restore("persistentvolumeclaims/", before).await;
    assert!(ran.shown.contains("given to others: a/x"), "{}", ran.shown);
    let ran = it.restore("", before).await;
    assert_written(&ran, &["persistentvolumes/v"]);
    assert!(ran.shown.contains("given to others: a/x"), "{}", ran.shown);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_written_that_the_api_server_cannot_read_or_serve() {
    let defined = |version: &str| {
        json!({"metadata": {"uid": "1"}, "spec": {"versions": [{"name": version}]}}).to_string()
    };
    let widget = |version: &str| {
        json!({"apiVersion": format!("example.org/{version}"), "metadata": {"uid": "2"}})
            .to_string()
    };
    let it = Stopped::new();
    it.put("namespaces/kube-system", object("3", None, 0));
    it.put("namespaces/a", object("4", None, 0));
    it.put("secrets/a/plain", object("5", None, 0));
    it.put(DEFINITION, defined("v1"));
    let before = it.put("example.org/widgets/a/b", widget("v1"));
    it.put(DEFINITION, defined("v2"));
    it.put("example.org/widgets/a/b", widget("v2"));
    assert_refused(
        &it.restore("example.org/", before).await,
        "the version \"v1\"",
    );
    assert_refused(&it.restore(DEFINITION, before).await, "the version \"v2\"");
    it.delete(&["secrets/a/plain"]);
    it.put("secrets/a/new", "k8s:enc:aesgcm:v1:one:x");
    assert_refused(
        &it.restore("secrets/", before).await,
        "--allow-encryption-key=identity",
    );
    it.delete(&["secrets/a/new", "example.org/widgets/a/b", DEFINITION]);
    assert_refused(
        &it.restore("example.org/", before).await,
        "namespaces and definitions too",
    );
    it.delete(&["namespaces/a"]);
    assert_refused(
        &it.restore("secrets/", before).await,
        "namespaces and definitions too",
    );
    assert_eq!(it.restore("", before).await.written.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_service_returns_with_its_endpoints_and_its_port_and_an_account_with_its_token() {
    let ports = |bits: &[u8]| {
        [
            b"k8s\0",
            &message(&[(2, &message(&[(2, b"30070-32767"), (3, bits)]))])[..],
        ]
        .concat()
    };
    let token = json!({"kubernetes.io/service-account.name": "robot", "kubernetes.io/service-account.uid": "3"});
    let it = Stopped::new();
    it.put("ranges/servicenodeports", ports(&[1]));
    it.put(
        "services/specs/a/web",
        r#"{"metadata":{"uid":"1"},"spec":{"ports":[{"nodePort":30080}]}}"#,
    );
    it.put("services/endpoints/a/web", object("2", None, 0));
    it.put("serviceaccounts/a/robot", object("3", None, 0));
    it.put(
        "secrets/a/token",
        json!({"metadata": {"uid": "4", "annotations": token}, "type": "kubernetes.io/service-account-token"}).to_string(),
    );
    it.put(
        "secrets/a/copy",
        json!({"metadata": {"uid": "5", "annotations": token}}).to_string(),
    );
    it.delete(&[
        "services/specs/a/web",
        "services/endpoints/a/web",
        "serviceaccounts/a/robot",
        "secrets/a/token",
        "secrets/a/copy",
    ]);
    assert_written(&it.undelete("secrets/a/copy").await, &["secrets/a/copy"]);
    assert_written(
        &it.undelete("services/specs/a/web").await,
        &["services/endpoints/a/web", "services/specs/a/web"],
    );
    let keys = it.cluster.borrow().keys();
    assert_eq!(
        keys[&b"/registry/ranges/servicenodeports"[..]].value,
        ports(&[4, 1])
    );
    assert_written(
        &it.undelete("serviceaccounts/a/robot").await,
        &["secrets/a/token", "serviceaccounts/a/robot"],
    );
}

#[tokio::test(start_paused = true)]
async fn a_refused_undeletion_names_its_deletion_for_the_next_attempt() {
    let it = Stopped::new();
    it.put(CLAIM, object("1", None, 0));
    let first = it.delete(&[CLAIM]);
    it.put(CLAIM, object("2", None, 0));
    let pin = format!("add --revision={first}");
    assert_refused(&it.undelete(CLAIM).await, &pin);
    it.delete(&[CLAIM]);
    let (source, key) = (
        it.cluster.borrow().source(),
        format!("/registry/{CLAIM}").into(),
    );
    for (by_revision, uid) in [(None, "2"), (Some(first), "1")] {
        let deletion = undelete::Deletion {
            by_revision,
            ..last_deletion(&key)
        };
        let plan = undelete::plan((&source, None), &it.cluster, &deletion, &it.options.policy)
            .await
            .unwrap();
        assert_eq!(plan.differences[0].value(), object(uid, None, 0));
        assert_eq!(
            plan.notes.iter().any(|note| note.contains(&pin)),
            by_revision.is_none()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_spares_what_later_objects_need_and_lists_what_goes_with_its_owner() {
    let mut it = Stopped::new();
    let first = it.put("namespaces/a", object("1", None, 0));
    it.put("events/a/b", object("9", None, 0));
    it.put("deployments/a/web", object("2", None, 0));
    let last = it.put("replicasets/a/web", object("3", Some("2"), 0));
    it.put("pods/a/web", object("4", Some("3"), 0));
    it.put("configmaps/a/later", object("5", None, 0));
    let ran = it.undo(first, last).await;
    assert_written(&ran, &["deployments/a/web", "replicasets/a/web"]);
    for expected in [
        "need it:\n  ! \"/registry/namespaces/a\"",
        "is gone:\n  - \"/registry/pods/a/web\"",
    ] {
        assert!(ran.shown.contains(expected), "{}", ran.shown);
    }
}

#[tokio::test(start_paused = true)]
async fn a_shared_node_port_or_cluster_ip_needs_confirming() {
    // The node port 30080 is field 5 of a port.
    let service = |uid: &[u8], address: &[u8]| {
        protobuf(
            &message(&[(5, uid)]),
            &message(&[(1, b"\x28\x80\xeb\x01"), (3, address)]),
        )
    };
    let mut it = Stopped::new();
    it.put(
        "services/specs/a/headless",
        r#"{"metadata":{"uid":"0"},"spec":{"clusterIP":"None"}}"#,
    );
    let before = it.put("services/specs/a/old", service(b"1", b"10.96.0.5"));
    it.delete(&["services/specs/a/old", "services/specs/a/headless"]);
    it.put("services/specs/b/new", service(b"2", b"None"));
    it.put(
        "services/specs/b/json",
        r#"{"metadata":{"uid":"3"},"spec":{"clusterIPs":["10.96.0.5"]}}"#,
    );
    assert_refused(
        &it.restore("services/specs/a/", before).await,
        "--allow-duplicate=10.96.0.5,30080",
    );
    it.options.allowed_duplicates = vec!["10.96.0.5".to_owned()];
    assert_refused(
        &it.restore("services/specs/a/", before).await,
        "30080 (\"a/old\" and \"b/new\")",
    );
    it.options.allowed_duplicates.push("30080".to_owned());
    assert_eq!(
        it.restore("services/specs/a/", before).await.written.len(),
        2
    );
}

#[tokio::test(start_paused = true)]
async fn an_encryption_key_that_no_object_uses_needs_confirming() {
    let wrapped = |id: &[u8]| {
        [
            b"k8s:enc:kms:v2:vault:",
            &message(&[(1, b"x"), (2, id)])[..],
        ]
        .concat()
    };
    let mut it = Stopped::new();
    it.put("secrets/a/1", "k8s:enc:aesgcm:v1:one:x");
    it.put("secrets/a/2", wrapped(b"old"));
    let before = it.put("secrets/a/3", "k8s:enc:aesgcm:v1:two:x");
    it.delete(&["secrets/a/1", "secrets/a/2", "secrets/a/3"]);
    it.put("configmaps/b/1", "k8s:enc:aesgcm:v1:two:y");
    it.put("secrets/b/2", wrapped(b"new"));
    assert_refused(
        &it.restore("secrets/a/", before).await,
        "--allow-encryption-key=one,vault",
    );
    it.options.allowed_keys = vec!["one".to_owned(), "vault".to_owned()];
    assert_eq!(it.restore("secrets/a/", before).await.written.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn encrypted_secrets_return_with_a_custom_resource_but_not_with_each_other() {
    let it = Stopped::new();
    it.put("example.org/widgets/a/db", object("1", None, 0));
    for path in [
        "secrets/a/earlier",
        "secrets/a/db",
        "secrets/a/kept",
        "secrets/a/x",
        "secrets/b/db",
    ] {
        it.put(path, "k8s:enc:aesgcm:v1:one:x");
    }
    it.delete(&[
        "secrets/a/earlier",
        "example.org/widgets/a/db",
        "secrets/a/db",
        "secrets/b/db",
    ]);
    assert_written(
        &it.undelete("example.org/widgets/a/db").await,
        &["secrets/a/db", "example.org/widgets/a/db"],
    );
    it.delete(&["secrets/a/db", "secrets/a/x"]);
    let ran = it.undelete("secrets/a/db").await;
    assert_written(&ran, &["secrets/a/db"]);
    assert!(
        ran.shown.contains("reason:\n  ! \"/registry/secrets/a/x\""),
        "{}",
        ran.shown
    );
}

#[tokio::test(start_paused = true)]
async fn an_undeletion_leaves_out_what_has_survived_or_had_another_cause() {
    let it = Stopped::new();
    it.put("deployments/a/web", object("1", None, 0));
    it.put("replicasets/a/web", object("2", Some("1"), 0));
    it.put("pods/a/web", object("3", Some("2"), 0));
    it.put("configmaps/a/other", object("4", None, 0));
    // With --cascade=orphan. The replica set replaces its pod later.
    it.put("deployments/a/web", terminating("1"));
    it.put("replicasets/a/web", object("2", None, 0));
    it.delete(&["deployments/a/web", "pods/a/web", "configmaps/a/other"]);
    assert_written(
        &it.undelete("deployments/a/web").await,
        &["deployments/a/web"],
    );
}

#[tokio::test(start_paused = true)]
async fn an_undo_keeps_the_status_of_a_workload_and_leaves_its_pods_to_it() {
    let in_json = |generation: u8, config: &str, status: &str| {
        let object = json!({"metadata": {"uid": "1", "generation": generation}, "spec": config, "status": status});
        object.to_string().into_bytes()
    };
    let in_protobuf = |generation: u8, config: &str, status: &str| {
        let metadata = [&message(&[(5, b"1")])[..], &[7 << 3, generation]].concat();
        let object = message(&[
            (1, &metadata),
            (2, config.as_bytes()),
            (3, status.as_bytes()),
        ]);
        [b"k8s\0", &message(&[(2, &object)])[..]].concat()
    };
    for deployment in [in_json, in_protobuf] {
        let mut it = Stopped::new();
        it.put("replicasets/a/old", object("2", Some("1"), 1));
        it.put("pods/a/old", object("3", Some("2"), 0));
        it.put("deployments/a/web", deployment(1, "old", "first"));
        let first = it.put("configmaps/a/new", object("4", None, 0));
        it.put("deployments/a/web", deployment(2, "new", "first"));
        it.put("replicasets/a/new", object("5", Some("1"), 1));
        it.put("pods/a/new", object("6", Some("5"), 0));
        it.put(
            "persistentvolumeclaims/a/ephemeral",
            object("7", Some("6"), 0),
        );
        it.put("replicasets/a/old", object("2", Some("1"), 0));
        let last = it.delete(&["pods/a/old"]);
        let scaled = it.put("deployments/a/web", deployment(3, "scaled", "first"));
        assert_refused(
            &it.undo(first, last).await,
            &format!("last at revision {scaled}"),
        );

        it.put("deployments/a/web", deployment(3, "scaled", "later"));
        assert_written(
            &it.undo(first, scaled).await,
            &["deployments/a/web", "configmaps/a/new"],
        );
        let keys = it.cluster.borrow().keys();
        assert_eq!(
            keys[&b"/registry/deployments/a/web"[..]].value,
            deployment(4, "old", "later")
        );
        assert_written(&it.undo(first, scaled).await, &[]);

        // As by an edited import, which leaves the generation as it is.
        let edited = it.put("deployments/a/web", deployment(4, "edited", "later"));
        assert_written(&it.undo(edited, edited).await, &["deployments/a/web"]);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_deleted_once_an_object_has_kept_its_newer_version() {
    let mut it = Stopped::new();
    it.put("deployments/a/web", object("1", None, 1));
    let first = it.put("configmaps/a/new", object("2", None, 0));
    let last = it.put("deployments/a/web", object("1", None, 2));
    // It fits the deletion, but not the update.
    it.cluster.borrow_mut().request_bytes_max = 100;
    assert_refused(&it.undo(first, last).await, "too large");
}

#[tokio::test(start_paused = true)]
async fn what_kubernetes_would_keep_is_restored_without_an_objection() {
    let it = Stopped::new();
    it.put("deployments/a/operator", object("1", None, 0));
    let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "uid": "1"});
    it.put(
        "clusterroles/owned",
        json!({"metadata": {"uid": "2", "ownerReferences": [owner]}}).to_string(),
    );
    let before = it.put("statefulsets/a/db", object("3", None, 2));
    it.put(CLAIM, object("4", None, 0));
    it.put("statefulsets/a/db", object("3", None, 1));
    it.delete(&["clusterroles/owned"]);
    assert_written(
        &it.restore("clusterroles/", before).await,
        &["clusterroles/owned"],
    );
    assert_written(
        &it.restore("statefulsets/", before).await,
        &["statefulsets/a/db"],
    );
}
