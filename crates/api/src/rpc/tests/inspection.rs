//! Permission checks of the Inspection service.

use prost::Message;

use super::users::{User, root_and};
use super::{TestMember, framed, run};
use etcd_base::pb::authpb::permission::Type::{Read, Readwrite};
use etcd_base::pb::inspectpb::*;

async fn ask<R: Message + Default>(
    world: &TestMember,
    user: &User,
    method: &str,
    request: &impl Message,
) -> Result<R, String> {
    let path = format!("/inspectpb.Inspection/{method}");
    let (messages, code, text) = world
        .exchange(&path, &user.headers(), framed(request))
        .await;
    match code.as_str() {
        "0" => Ok(R::decode(messages.into_iter().next().unwrap()).unwrap()),
        _ => Err(text),
    }
}

#[test]
fn inspection_reveals_only_readable_keys() {
    run(async |world| {
        let anonymous = User::anonymous();
        for key in ["/a/1", "/a/2", "/b/1", "/c"] {
            anonymous.put(world, key, 0).await;
        }
        let session = SessionRequest {};
        let open: SessionResponse = ask(world, &anonymous, "Session", &session).await.unwrap();
        assert!(!open.is_authentication_enabled && !open.member.is_empty());

        anonymous.add_user(world, "stranger", &[]).await;
        let permissions = [(Read, "/a/", "/a0"), (Readwrite, "/c", "")];
        let (root, reader) = root_and(world, "reader", &permissions).await;
        let stranger = User::log_in(world, "stranger").await;

        let who: SessionResponse = ask(world, &reader, "Session", &session).await.unwrap();
        assert!(who.is_authentication_enabled && who.user == "reader");

        let rows = async |user: &User| {
            let level: Result<LevelResponse, _> =
                ask(world, user, "Level", &LevelRequest::default()).await;
            level.map(|level| {
                level
                    .rows
                    .into_iter()
                    .map(|row| row.name)
                    .collect::<Vec<_>>()
            })
        };
        assert_eq!(rows(&root).await.unwrap(), ["/a/", "/b/", "/c"]);
        assert_eq!(rows(&reader).await.unwrap(), ["/a/", "/c"]);
        let denied = Err("etcdserver: permission denied".to_owned());
        assert_eq!(rows(&stranger).await, denied);
        assert_eq!(
            rows(&anonymous).await,
            Err("etcdserver: user name is empty".to_owned())
        );

        let search = async |user: &User, next: &'static str| {
            let request = SearchRequest {
                text: "1".into(),
                next: next.into(),
            };
            let found: SearchResponse = ask(world, user, "Search", &request).await.unwrap();
            (found.keys, found.total)
        };
        assert_eq!(search(&reader, "").await, (vec![], 3));
        assert_eq!(search(&reader, "\0").await, (vec!["/a/1".into()], 3));
        assert_eq!(
            search(&root, "\0").await,
            (vec!["/a/1".into(), "/b/1".into()], 4)
        );

        let history = async |key: &'static str| {
            let request = HistoryRequest {
                key: key.into(),
                limit: 0,
            };
            let past: Result<HistoryResponse, _> = ask(world, &reader, "History", &request).await;
            past.map(|past| (past.versions.len(), past.is_writable))
        };
        assert_eq!(history("/a/1").await, Ok((1, false)));
        assert_eq!(history("/c").await, Ok((1, true)));
        assert!(history("/b/1").await.is_err());

        let space: Result<SpaceResponse, _> = ask(world, &reader, "Space", &SpaceRequest {}).await;
        assert!(space.is_err());
        let space: SpaceResponse = ask(world, &root, "Space", &SpaceRequest {}).await.unwrap();
        assert_eq!((space.usage.unwrap().keys, space.quota), (4, 1 << 20));

        let explain = async |by: &User, user: &str| {
            let request = ExplainRequest {
                user: user.to_owned(),
                key: "/a/1".into(),
            };
            let why: Result<ExplainResponse, _> = ask(world, by, "Explain", &request).await;
            why.map(|why| (why.reading, why.writing))
        };
        let by_role = ("reader".to_owned(), String::new());
        assert_eq!(explain(&reader, "reader").await, Ok(by_role.clone()));
        assert_eq!(explain(&root, "reader").await, Ok(by_role));
        assert!(explain(&reader, "root").await.is_err());
    });
}

#[test]
fn leases_are_listed_with_the_keys_that_one_may_read() {
    run(async |world| {
        let anonymous = User::anonymous();
        for (id, ttl, keys) in [
            (1, 500, &["/a/1"][..]),
            (2, 900, &["/a/2", "/a/3"]),
            (3, 100, &["/b/1"]),
        ] {
            let grant = etcd_base::pb::etcdserverpb::LeaseGrantRequest { ttl, id };
            anonymous.must(world, "Lease/LeaseGrant", &grant).await;
            for key in keys {
                anonymous.put(world, key, id).await;
            }
        }
        let leases = async |user: &User, by_keys, skip| {
            let request = LeasesRequest { by_keys, skip };
            let found: LeasesResponse = ask(world, user, "Leases", &request).await.unwrap();
            let ids: Vec<_> = found
                .leases
                .iter()
                .map(|lease| (lease.id, lease.keys))
                .collect();
            (ids, found.total)
        };
        assert_eq!(
            leases(&anonymous, false, 0).await,
            (vec![(3, 1), (1, 1), (2, 2)], 3)
        );
        assert_eq!(leases(&anonymous, true, 0).await.0[0], (2, 2));
        assert_eq!(leases(&anonymous, false, 2).await, (vec![(2, 2)], 3));
        let (_, reader) = root_and(world, "reader", &[(Read, "/a/", "/a0")]).await;
        assert_eq!(leases(&reader, false, 0).await, (vec![(1, 1), (2, 2)], 2));
    });
}

#[test]
fn backup_errors_require_read_permission_for_all_keys() {
    run(async |world| {
        let report = etcd_base::pb::archivepb::ReportRequest {
            archiver: "host".to_owned(),
            error: "s3://bucket is full".to_owned(),
            details: Some(etcd_base::pb::archivepb::BackupDetails {
                location: "s3://bucket".to_owned(),
                verification_error: "s3://bucket is empty".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let (code, text) = User::anonymous()
            .exchange(world, "/archivepb.Archive/Report", framed(&report))
            .await;
        assert_eq!(code, "0", "{text}");
        let (root, reader) = root_and(world, "reader", &[(Read, "/a/", "/a0")]).await;
        for (user, sees) in [(&root, true), (&reader, false)] {
            let known: BackupsResponse = ask(world, user, "Backups", &BackupsRequest {})
                .await
                .unwrap();
            assert_eq!(
                format!("{known:?}").matches("s3://").count(),
                if sees { 3 } else { 0 }
            );
            let error = &known.backups[0].error;
            assert!(
                !error.is_empty() && (*error == report.error) == sees,
                "{error}"
            );
        }
    });
}
