//! Requests whose log entries some members could not apply.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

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
async fn requests_are_proposed_only_if_every_member_applies_them_alike() {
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

    // Its level is remembered, if it was connected for long enough, until the proposer restarts.
    for attempt in 1.. {
        members[2].terminate();
        if nested_put(&members[0], 50).await.is_ok() {
            break;
        }
        assert!(attempt < 5, "the level is not remembered");
        members[2].restart();
        tokio::time::sleep(Duration::from_secs(attempt)).await;
    }
    members[0].terminate();
    members[0].restart();
    assert_eq!(nested_put(&members[0], 49).await, Ok(8));
    let error = nested_put(&members[0], 50).await.unwrap_err();
    assert!(error.contains("is unreachable"), "{error}");

    // An earlier release responds to this route with 405, and upstream etcd with 404.
    let status = Arc::new(AtomicU16::new(405));
    let (listener, served) = (
        TcpListener::bind(&members[2].peer_endpoint).unwrap(),
        status.clone(),
    );
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|it| !it.is_empty()).collect();
            let status = if head.contains("/leases/many") {
                served.load(Ordering::SeqCst)
            } else {
                404
            };
            let _ = write!(
                stream,
                "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
            );
        }
    });
    let error = nested_put(&members[0], 50).await.unwrap_err();
    assert!(error.contains("upgrade it"), "{error}");
    // Only a grant after which Go's sort reorders equal keys needs the other members.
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
    let error = grant('f', "").await.unwrap_err();
    assert!(error.message().contains("upgrade it"), "{error}");

    status.store(404, Ordering::SeqCst);
    assert_eq!(nested_put(&members[0], 50).await, Ok(9));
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
