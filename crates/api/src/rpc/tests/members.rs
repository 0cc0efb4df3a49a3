//! Changes of membership.

use std::time::Duration;

use tokio::time::timeout;

use super::run;
use etcd_base::pb::etcdserverpb::*;

/// Each response matches that of etcd 3.7.1.
#[test]
fn the_members_of_a_cluster_of_one_change_as_in_etcd() {
    run(async |world| {
        let call = |rpc: &str| format!("/etcdserverpb.Cluster/Member{rpc}");
        let list: MemberListResponse = world
            .call(&call("List"), &MemberListRequest::default())
            .await;
        let own = list.members[0].id;
        let rejected = |code: &str, text: &str| (code.to_owned(), text.to_owned());
        let response = world
            .rejected(&call("Remove"), &MemberRemoveRequest { id: own })
            .await;
        let text = "etcdserver: re-configuration failed due to not enough started members";
        assert_eq!(response, rejected("2", text));
        let response = world
            .rejected(&call("Remove"), &MemberRemoveRequest { id: 5 })
            .await;
        assert_eq!(response, rejected("5", "etcdserver: member not found"));
        let response = world
            .rejected(&call("Promote"), &MemberPromoteRequest { id: own })
            .await;
        assert_eq!(
            response,
            rejected("9", "etcdserver: can only promote a learner member")
        );
        let add = |url: &str| MemberAddRequest {
            peer_ur_ls: vec![url.to_owned()],
            is_learner: true,
            promote: false,
        };
        let response = world
            .rejected(&call("Add"), &add(&list.members[0].peer_ur_ls[0]))
            .await;
        assert_eq!(
            response,
            rejected("9", "etcdserver: Peer URLs already exists")
        );

        // Nothing listens there.
        let added: MemberAddResponse = world.call(&call("Add"), &add("http://127.0.0.1:1")).await;
        let learner = added.member.unwrap();
        assert!(learner.is_learner && learner.name.is_empty());
        assert_eq!(added.members.len(), 2);
        let response = world
            .rejected(&call("Add"), &add("http://127.0.0.1:2"))
            .await;
        assert_eq!(
            response,
            rejected("9", "etcdserver: too many learner members in cluster")
        );
        let id = learner.id;
        let response = world
            .rejected(&call("Promote"), &MemberPromoteRequest { id })
            .await;
        let text = "etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!(response, rejected("9", text));
        let update = MemberUpdateRequest {
            id,
            peer_ur_ls: vec!["http://127.0.0.1:3".to_owned()],
        };
        let updated: MemberUpdateResponse = world.call(&call("Update"), &update).await;
        let found = updated.members.iter().find(|member| member.id == id);
        assert_eq!(found.unwrap().peer_ur_ls, update.peer_ur_ls);
        let removed: MemberRemoveResponse = world
            .call(&call("Remove"), &MemberRemoveRequest { id })
            .await;
        assert_eq!(removed.members, list.members);
        // An ID is never used again, not even within the same second.
        let again: MemberAddResponse = world.call(&call("Add"), &add("http://127.0.0.1:1")).await;
        assert_ne!(again.member.unwrap().id, id);
    });
}

/// The member cannot know whether the others have enabled a downgrade.
#[test]
fn a_member_without_a_quorum_does_not_confirm_that_a_downgrade_is_cancelled() {
    run(async |world| {
        let add = MemberAddRequest {
            peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
            is_learner: false,
            promote: false,
        };
        let _: MemberAddResponse = world.call("/etcdserverpb.Cluster/MemberAdd", &add).await;
        let node = &world.running.as_ref().unwrap().handle;
        let limit = Duration::from_millis(200);
        while matches!(timeout(limit, node.read_index()).await, Ok(Ok(()))) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let cancel = DowngradeRequest {
            action: downgrade_request::DowngradeAction::Cancel as i32,
            version: String::new(),
        };
        let path = "/etcdserverpb.Maintenance/Downgrade";
        let call = world.call_with::<_, DowngradeResponse>(path, &[], &cancel);
        let code = timeout(limit, call).await.map(|(_, code, _)| code);
        assert_ne!(code.ok().as_deref(), Some("0"));
    });
}
