//! What a restore keeps of an object that still exists.

use serde_json::{Value, json};

use super::objects::{DEFINITION, Stopped, assert_refused, assert_written, message, protobuf};

fn value(it: &Stopped, path: &str) -> Vec<u8> {
    it.cluster.borrow().keys()[format!("/registry/{path}").as_bytes()]
        .value
        .to_vec()
}

#[tokio::test(start_paused = true)]
async fn a_counter_of_rollouts_is_no_change_and_never_goes_back() {
    let in_json = |name: &str, count: &str, spec: &str| {
        let object =
            json!({"metadata": {"uid": "1", "annotations": {"a": "b", name: count}}, "spec": spec});
        object.to_string().into_bytes()
    };
    let in_protobuf = |name: &str, count: &str, spec: &str| {
        let other = message(&[(1, b"a"), (2, b"b")]);
        let counter = message(&[(1, name.as_bytes()), (2, count.as_bytes())]);
        let metadata = message(&[(5, b"1"), (12, &other), (12, &counter)]);
        protobuf(&[&metadata[..], &[7 << 3, 0]].concat(), spec.as_bytes())
    };
    for (path, name) in [
        ("deployments/a/web", "deployment.kubernetes.io/revision"),
        (
            "daemonsets/a/web",
            "deprecated.daemonset.template.generation",
        ),
    ] {
        for object in [in_json, in_protobuf] {
            let mut it = Stopped::new();
            it.put(path, object(name, "8", "old"));
            let mistake = it.put(path, object(name, "8", "new"));
            it.put(path, object(name, "9", "new"));
            assert_written(&it.undo(mistake, mistake).await, &[path]);
            assert_eq!(value(&it, path), object(name, "10", "old"));
            assert_written(&it.undo(mistake, mistake).await, &[]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_custom_resource_keeps_its_digits_and_a_kept_status_is_reported() {
    let (it, path) = (Stopped::new(), "example.org/widgets/a/w");
    let widget = |spec: &str, status: u8| {
        format!(r#"{{"metadata":{{"uid":"1"}},"spec":{spec},"status":{status}}}"#)
    };
    let numbers = "[0.9999999999999999,51.248178375505404]";
    let target = it.put(path, widget(numbers, 1));
    it.put(path, widget("1", 2));
    assert_written(&it.restore(path, target).await, &[path]);
    assert_eq!(value(&it, path), widget(numbers, 2).as_bytes());
    let ran = it.restore(path, target).await;
    assert_written(&ran, &[]);
    let note = "1 object with another status or generation";
    assert!(ran.shown.contains(note), "{}", ran.shown);
}

#[tokio::test(start_paused = true)]
async fn the_stored_versions_of_a_definition_fit_its_specification() {
    let definition = |versions: &[&str], stored: &[&str]| {
        let versions = Vec::from_iter(versions.iter().map(|name| json!({"name": name})));
        json!({"metadata": {"uid": "1"}, "spec": {"versions": versions}, "status": {"storedVersions": stored}}).to_string()
    };
    let it = Stopped::new();
    let target = it.put(DEFINITION, definition(&["v1", "v2"], &["v1"]));
    it.put(DEFINITION, definition(&["v2", "v3"], &["v2", "v3"]));
    assert_written(&it.restore(DEFINITION, target).await, &[DEFINITION]);
    let written: Value = serde_json::from_slice(&value(&it, DEFINITION)).unwrap();
    assert_eq!(written["status"]["storedVersions"], json!(["v2", "v1"]));
}

#[tokio::test(start_paused = true)]
async fn a_device_or_a_volume_stays_in_use() {
    for path in ["resourceclaims/a/gpu", "volumeattachments/disk"] {
        let with_status = |status: &[u8]| {
            let object = message(&[(1, &message(&[(5, b"1"), (14, status)])), (3, status)]);
            [b"k8s\0", &message(&[(2, &object)])[..]].concat()
        };
        let it = Stopped::new();
        let target = it.put(path, with_status(b"free"));
        it.put(path, with_status(b"in use"));
        assert_written(&it.restore(path, target).await, &[]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_without_a_selector_gets_its_endpoints_back() {
    let (service, endpoints) = ("services/specs/a/db", "services/endpoints/a/db");
    let with_spec = |spec: &[u8]| protobuf(&message(&[(5, b"1")]), spec);
    let mut it = Stopped::new();
    it.put(service, with_spec(b""));
    it.put(endpoints, protobuf(&message(&[(5, b"2")]), b"by hand"));
    let selector = message(&[(2, &message(&[(1, b"app"), (2, b"db")]))]);
    let first = it.put(service, with_spec(&selector));
    let managed = |mark: &[u8]| protobuf(&message(&[(5, b"2")]), mark);
    it.put(endpoints, managed(b"endpoints.kubernetes.io/1"));
    let slice = "endpointslices/a/db-x";
    let owned = |address: u8| {
        json!({"metadata": {"uid": "3", "ownerReferences": [{"apiVersion": "v1", "uid": "1"}]}, "endpoints": address}).to_string()
    };
    let last = it.put(slice, owned(1));
    let remedy = "--delete-newer";
    assert_refused(&it.restore("", first - 1).await, remedy);
    assert_refused(&it.undo(first, first).await, remedy);
    let moved = it.put(endpoints, managed(b"endpoints.kubernetes.io/2"));
    assert_refused(&it.undo(first, last).await, remedy);
    assert_written(&it.undo(first, moved).await, &[endpoints, service, slice]);

    // The selector is gone already, so no controller would mend the endpoints.
    it.put(endpoints, managed(b"endpoints.kubernetes.io/3"));
    assert_written(&it.restore("", first - 1).await, &[endpoints]);
}

#[tokio::test(start_paused = true)]
async fn an_undo_spares_no_workload_that_may_need_what_it_deletes() {
    let owner = json!([{"apiVersion": "v1", "uid": "9"}]);
    for (path, owners) in [("deployments/a/web", owner), ("jobs/a/web", json!([]))] {
        let workload = |spec: u8| {
            json!({"metadata": {"uid": "1", "ownerReferences": owners}, "spec": spec}).to_string()
        };
        let mut it = Stopped::new();
        it.put("configmaps/a/owner", r#"{"metadata":{"uid":"9"}}"#);
        it.put(path, workload(1));
        let first = it.put("configmaps/a/new", r#"{"metadata":{"uid":"2"}}"#);
        let last = it.put(path, workload(2));
        it.put(path, workload(3));
        assert_refused(&it.undo(first, last).await, "was changed again");
    }
}
