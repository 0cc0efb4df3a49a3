//! Requests whose log entries some members could not apply.

use etcd_base::pb::authpb::Permission;
use etcd_base::pb::etcdserverpb::auth_client::AuthClient;
use etcd_base::pb::etcdserverpb::cluster_client::ClusterClient;
use etcd_base::pb::etcdserverpb::kv_client::KvClient;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest, MemberAddRequest,
    PutRequest, RequestOp, TxnRequest,
};
use etcd_base::pb::{TXN_DEPTH_MAX, names};
use etcd_harness::{Member, free_port};

/// Returns the revision.
async fn nested_put(member: &Member, depth: usize) -> Result<i64, String> {
    let wrap = |request| TxnRequest {
        success: vec![RequestOp {
            request: Some(request),
        }],
        ..TxnRequest::default()
    };
    let put = Request::RequestPut(PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    });
    let txn = (1..depth).fold(wrap(put), |txn, _| wrap(Request::RequestTxn(txn)));
    let mut client = KvClient::connect(format!("http://{}", member.endpoint))
        .await
        .unwrap();
    let response = client
        .txn(txn)
        .await
        .map_err(|it| it.message().to_owned())?;
    Ok(response.into_inner().header.unwrap().revision)
}

#[tokio::test]
async fn deep_transactions_and_large_roles_need_only_a_quorum() {
    // Also formats each request.
    let flags = ["--max-txn-ops=1000", "--warning-apply-duration=1ns"];
    let mut members = Member::cluster(3, &flags);
    for (number, depth) in [50, 128, TXN_DEPTH_MAX, 1, 1].into_iter().enumerate() {
        assert_eq!(
            nested_put(&members[number % 3], depth).await,
            Ok(number as i64 + 2)
        );
    }
    let error = nested_put(&members[0], TXN_DEPTH_MAX + 1)
        .await
        .unwrap_err();
    assert!(error.contains("nested more than 256 deep"), "{error}");

    members[2].terminate();
    members[0].terminate();
    members[0].restart();
    assert_eq!(nested_put(&members[0], 50).await, Ok(7));

    let mut client = AuthClient::connect(format!("http://{}", members[0].endpoint))
        .await
        .unwrap();
    client
        .role_add(AuthRoleAddRequest {
            name: "r".to_owned(),
        })
        .await
        .unwrap();
    let mut grant = async |key: char, range_end: &'static str| {
        let perm = Some(Permission {
            key: key.to_string().into(),
            range_end: range_end.into(),
            ..Permission::default()
        });
        let name = "r".to_owned();
        client
            .role_grant_permission(AuthRoleGrantPermissionRequest { name, perm })
            .await
            .map(drop)
    };
    for key in ('b'..='n').chain(['a']) {
        grant(key, "z").await.unwrap();
    }
    // Go's sort reorders the equal keys.
    grant('f', "").await.unwrap();
    let role = client
        .role_get(AuthRoleGetRequest {
            role: "r".to_owned(),
        })
        .await
        .unwrap();
    assert_eq!(role.into_inner().perm[5].range_end, "");
}

#[tokio::test]
async fn a_member_that_has_never_started_blocks_no_request() {
    let member = Member::start(&["--max-txn-ops=1000", "--strict-reconfig-check=false"]);
    let mut client = ClusterClient::connect(format!("http://{}", member.endpoint))
        .await
        .unwrap();
    let request = MemberAddRequest {
        peer_ur_ls: vec![format!("http://127.0.0.1:{}", free_port())],
        is_learner: true,
        promote: false,
    };
    client.member_add(request).await.unwrap();
    assert_eq!(nested_put(&member, 50).await, Ok(2));
}

#[tokio::test]
async fn names_on_which_etcd_would_panic_are_not_proposed() {
    let member = Member::start(&[]);
    let mut client = AuthClient::connect(format!("http://{}", member.endpoint))
        .await
        .unwrap();
    for (length, is_accepted) in [(32_768, true), (32_769, false)] {
        let added = client
            .role_add(AuthRoleAddRequest {
                name: "x".repeat(length),
            })
            .await;
        assert_eq!(added.is_ok(), is_accepted);
    }
    let name = names::escape(b"caf\xe9".to_vec());
    let status = client
        .role_add(AuthRoleAddRequest { name })
        .await
        .unwrap_err();
    assert_eq!(
        status.message(),
        "grpc: error unmarshalling request: string field contains invalid UTF-8"
    );
}
