//! Entries that upstream etcd can commit, however unusual, and entries that nobody can apply.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::tests::{Fixture, data, put};
use super::{APPLY_LEVEL, Applied, ApplyError, Command, Fatal, Request, redact};
use crate::auth::tests::{loaded, permission, user};
use crate::auth::{Auth, AuthError};
use etcd_base::pb::TXN_DEPTH_MAX;
use etcd_base::pb::archivepb::FollowResponse;
use etcd_base::pb::etcdserverpb::compare::{CompareResult, TargetUnion};
use etcd_base::pb::etcdserverpb::request_op::Request as Op;
use etcd_base::pb::etcdserverpb::{
    AuthRoleGrantPermissionRequest, Compare, DeleteRangeRequest, InternalRaftRequest,
    LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, RequestHeader, RequestOp, TxnRequest,
};
use etcd_base::pb::raftpb::{Entry, EntryType};

const USER: &[u8] = b"caf\xe9";

fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.as_ref().to_vec(), &mut encoded);
    encoded
}

/// Wraps an encoded transaction in others.
fn nest(txn: Vec<u8>, levels: usize) -> Vec<u8> {
    let (mut heads, mut length) = (Vec::new(), txn.len());
    for tag in [4 << 3 | 2, 2 << 3 | 2].repeat(levels) {
        let mut head = vec![tag];
        encode_varint(length as u64, &mut head);
        length += 1 + encoded_len_varint(length as u64);
        heads.push(head);
    }
    heads.into_iter().rev().flatten().chain(txn).collect()
}

fn nested_put(levels: usize) -> Vec<u8> {
    nest(field(2, field(2, field(1, "k"))), levels)
}

impl Fixture {
    fn raw(&mut self, data: Vec<u8>) -> Applied {
        self.entry(EntryType::EntryNormal, data.into())
    }

    fn as_user(&mut self, name: &[u8], request: Vec<u8>) -> Applied {
        let latest_revision = vec![3 << 3, 127];
        let header = field(100, [field(2, name), latest_revision].concat());
        self.raw([request, header].concat())
    }

    /// Enables authentication. `USER` may access the keys from `a` to `d`.
    fn with_users() -> Self {
        let pair = |one: &[u8], two: &[u8]| [field(1, one), field(2, two)].concat();
        let permission = [vec![8, 2], field(2, "a"), field(3, "e")].concat();
        let mut fixture = Self::new(None);
        for request in [
            field(1100, field(1, "root")),
            field(1104, pair(b"root", b"root")),
            field(1100, field(1, USER)),
            field(1100, field(1, b"caf\xe8")),
            field(1200, field(1, "z")),
            field(1200, field(1, b"r\xff")),
            field(1203, pair(b"r\xff", &permission)),
            field(1104, pair(USER, b"z")),
            field(1104, pair(USER, b"r\xff")),
            field(1000, ""),
        ] {
            fixture.raw(request).result.unwrap();
        }
        fixture
    }
}

#[test]
fn transactions_of_any_depth_are_applied() {
    let mut fixture = Fixture::new(None);
    for levels in (0..300).chain([5_000, 150_000]) {
        let txn = nested_put(levels);
        assert_eq!(TxnRequest::decode(&txn[..]).is_ok(), levels < TXN_DEPTH_MAX);
        let changes = fixture.raw(field(6, txn)).changes;
        assert_eq!(changes.map(|it| it.len()), Some(1), "{levels}");
    }
}

fn random_txn(random: &mut StdRng, depth: usize) -> TxnRequest {
    let key = |random: &mut StdRng| {
        if random.random_ratio(1, 100) {
            "forbidden"
        } else {
            ["a", "b", "c", "d"][random.random_range(0..4)]
        }
    };
    let branch = |random: &mut StdRng| {
        let ops = (0..random.random_range(0..4)).map(|_| match random.random_range(0..40) {
            0 => Op::RequestRange(RangeRequest {
                key: "a".into(),
                revision: i64::MAX,
                ..RangeRequest::default()
            }),
            1..10 => Op::RequestDeleteRange(DeleteRangeRequest {
                key: key(random).into(),
                ..DeleteRangeRequest::default()
            }),
            10..28 if depth > 0 => Op::RequestTxn(random_txn(random, depth - 1)),
            value => Op::RequestPut(put(key(random), &[value], 0)),
        });
        ops.map(|op| RequestOp { request: Some(op) }).collect()
    };
    TxnRequest {
        compare: vec![Compare {
            key: key(random).into(),
            result: CompareResult::Less as i32,
            target_union: Some(TargetUnion::Version(random.random_range(1..4))),
            ..Compare::default()
        }],
        success: branch(random),
        failure: branch(random),
    }
}

#[test]
fn a_flattened_transaction_has_the_effect_of_the_nested_one() {
    let mut random = StdRng::seed_from_u64(1);
    let mut fixtures = [
        (Fixture::with_users(), 0),
        (Fixture::with_users(), TXN_DEPTH_MAX),
    ];
    let (mut written, mut denied, mut failed) = (0, 0, 0);
    for _ in 0..400 {
        let txn = random_txn(&mut random, 4);
        let [nested, flat] = fixtures.each_mut().map(|(fixture, levels)| {
            let applied = fixture.as_user(USER, field(6, nest(txn.encode_to_vec(), *levels)));
            (
                applied.result.err(),
                applied.changes.map(|it| format!("{it:?}")),
            )
        });
        assert_eq!(nested, flat, "{txn:?}");
        match nested {
            (None, changes) => written += usize::from(changes.is_some()),
            (Some(ApplyError::Auth(_)), _) => denied += 1,
            (Some(_), _) => failed += 1,
        }
    }
    assert!(
        written > 100 && denied > 10 && failed > 5,
        "{written} {denied} {failed}"
    );
}

#[test]
fn names_that_are_not_utf8_keep_their_bytes_order_and_permissions() {
    let mut fixture = Fixture::with_users();
    let write = field(4, field(1, "a"));
    fixture.as_user(USER, write.clone()).result.unwrap();
    let denied = fixture.as_user(b"caf\xe8", write).result;
    assert_eq!(denied, Err(AuthError::PermissionDenied.into()));

    let rows = fixture.machine.take_checkpoint().buckets;
    let stored = rows.iter().rfind(|row| row.key == USER).unwrap();
    let expected = [
        field(1, USER),
        field(3, b"r\xff"),
        field(3, "z"),
        field(4, ""),
    ];
    assert_eq!(stored.value, Some(expected.concat().into()));
    let mut restored = Auth::default();
    for row in &rows {
        restored
            .restore(row.bucket, &row.key, row.value.as_ref().unwrap())
            .unwrap();
    }
    assert!(restored.users().eq(fixture.machine.auth().users()));
    assert_eq!(restored.users().last(), Some("root"));

    let entry = Entry {
        data: field(1101, field(1, USER)).into(),
        ..Entry::default()
    };
    assert!(!Request::of_entry(&entry).unwrap().is_utf8());
}

#[test]
fn unknown_fields_that_go_preserves_are_ignored() {
    let deep_group = [[15 << 3 | 3].repeat(10_000), [15 << 3 | 4].repeat(10_000)].concat();
    let mut fixture = Fixture::new(None);
    for unknown in [
        &b"\x08\x01"[..],
        b"\x1a\x01x",
        b"\x7b\x0a\x01x\x74",
        b"\x80\x80\x80\x80\x11\x00",
        b"\x78\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
        &deep_group,
    ] {
        let put = [&field(1, "k"), unknown].concat();
        for entry in [field(4, &put), field(6, field(2, field(2, &put)))] {
            assert!(InternalRaftRequest::decode(&entry[..]).is_err());
            assert_eq!(fixture.raw(entry).changes.unwrap()[0].row.key, "k");
        }
    }
}

#[test]
fn an_entry_that_cannot_be_interpreted_is_fatal() {
    let put = data(Command::Put(put("k", b"", 0)));
    for (entry_type, data) in [
        (0, Bytes::from_static(b"\xff\xff\xff")),
        (0, field(2000, "").into()),
        (0, field(6, nest(vec![0xff], 300)).into()),
        (1, Bytes::from_static(b"\x10\x09")),
        (2, Bytes::new()),
        (3, put),
    ] {
        let entry = Entry {
            entry_type,
            data,
            index: 1,
            ..Entry::default()
        };
        let applied = Fixture::new(None)
            .machine
            .apply(&entry, Request::of_entry(&entry));
        assert!(
            matches!(applied, Err(Fatal::UnknownEntry { index: 1, .. })),
            "{entry:?}"
        );
    }
}

#[test]
fn keeping_a_deleted_key_is_found_on_every_path_and_no_other() {
    let delete = field(3, [field(1, "a"), field(2, [0])].concat());
    let keep = field(2, [field(1, "k"), vec![5 << 3, 1]].concat());
    let delete_above = field(3, [field(1, "l"), field(2, [0])].concat());
    let either = nest([field(2, &delete), field(3, &delete_above)].concat(), 1);
    for (ops, is_found) in [
        ([field(2, &delete_above), field(2, &keep)], false),
        ([either, field(2, &keep)], true),
        ([field(2, &delete), field(2, &keep)], true),
        ([nest(field(3, &delete), 1), nest(field(2, &keep), 2)], true),
        ([field(2, &keep), field(2, &delete)], false),
        ([field(2, &delete), field(3, &keep)], false),
    ] {
        let command = Command::Txn(TxnRequest::decode(&ops.concat()[..]).unwrap());
        let request = Request {
            header: Default::default(),
            command,
        };
        assert_eq!(request.keeps_deleted_key(), is_found, "{request:?}");
    }
}

/// Does not end in any reasonable time if each put is compared with each deletion.
#[test]
fn a_wide_transaction_is_checked_for_deleted_keys() {
    const COUNT: u32 = 200_000;
    let delete = |number: u32| field(2, field(3, field(1, number.to_be_bytes())));
    let keep = |key: &str| field(2, field(2, [field(1, key), vec![6 << 3, 1]].concat()));
    let ops = [
        (0..COUNT).flat_map(delete).collect(),
        keep("k").repeat(COUNT as usize),
        keep("missing"),
    ];
    let txn = TxnRequest::decode(&ops.concat()[..]).unwrap();
    let mut mvcc = crate::mvcc::Mvcc::new(etcd_storage::store::Values::new(None, 1, 0));
    let put = etcd_base::pb::etcdserverpb::PutRequest {
        key: "k".into(),
        ..Default::default()
    };
    mvcc.put(&put, &|_| true).unwrap();
    let applied = mvcc.txn(&txn, &|_| true);
    assert!(matches!(applied, Err(crate::mvcc::MvccError::KeyNotFound)));
    let request = Request {
        header: Default::default(),
        command: Command::Txn(txn),
    };
    assert!(!request.keeps_deleted_key());
}

/// The time and level in the entries of upstream etcd, this release and earlier ones, and whether
/// they have etcd's effect.
const PROPOSERS: [((u64, u32), bool); 4] = [
    ((0, 0), true),
    ((1, APPLY_LEVEL), true),
    ((1, 1), false),
    ((1, 0), false),
];

impl Fixture {
    fn with_role(permissions: &[&str]) -> Self {
        let mut fixture = Self::new(None);
        fixture.machine.auth = loaded(&[permissions]).into();
        fixture
    }

    fn proposed(
        &mut self,
        (time_milliseconds, apply_level): (u64, u32),
        name: &str,
        command: &Command,
    ) -> Result<(), ApplyError> {
        let header = RequestHeader {
            id: 1,
            username: name.to_owned(),
            auth_revision: self.machine.auth.revision(),
            time_milliseconds,
            apply_level,
        };
        let command = command.clone();
        self.raw(Request { header, command }.to_data().into())
            .result
            .map(drop)
    }
}

#[test]
fn a_permission_with_an_empty_key_permits_only_what_an_earlier_release_has_proposed() {
    let denied = AuthError::PermissionDenied;
    let write = |key, lease| Command::Put(put(key, b"", lease));
    let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: 7 });
    for (proposer, is_etcd) in PROPOSERS {
        let mut fixture = Fixture::with_role(&["readwrite ..m", "readwrite own"]);
        let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 });
        for command in [grant, write("a", 7)] {
            fixture.proposed(proposer, "root", &command).unwrap();
        }
        for (command, by_etcd, by_earlier) in [
            (write("own", 0), true, true),
            (write("z", 0), false, false),
            (write("b", 0), false, true),
            (write("own", 7), false, true),
            (revoke.clone(), false, true),
        ] {
            let is_permitted = if is_etcd { by_etcd } else { by_earlier };
            let error = fixture.proposed(proposer, "u", &command).err();
            assert_eq!(
                error,
                (!is_permitted).then_some(denied.into()),
                "{proposer:?} {command:?}"
            );
        }
    }
}

#[test]
fn only_entries_whose_effect_may_depend_on_the_level_state_it() {
    let grant = Command::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest::default());
    let write = Command::Put(put("a", b"", 0));
    for (role, command, revisions_ahead, expected) in [
        ("write a..m", &write, 0, false),
        ("write a..m", &write, 1, true),
        ("write a..m", &grant, 0, true),
        ("write ..m", &write, 0, true),
        ("write m..a", &write, 0, true),
    ] {
        let auth = loaded(&[&[role]]);
        let mut header = user().into_header(1, &auth);
        header.auth_revision += revisions_ahead;
        let command = command.clone();
        assert_eq!(
            Request { header, command }.depends_on_level(&auth),
            expected,
            "{role}"
        );
    }
}

#[test]
fn a_large_role_is_sorted_as_by_the_proposer_of_the_grant() {
    let grant = |text: &str| {
        Command::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: "role 0".to_owned(),
            perm: Some(permission(text)),
        })
    };
    let mut differences = 0;
    for key in 'a'..='l' {
        let prefixes = Vec::from_iter(('a'..='l').map(|it| format!("readwrite {it}..{it}z")));
        let prefixes = Vec::from_iter(prefixes.iter().map(String::as_str));
        let command = grant(&format!("read {key}"));
        let is_single_key_first = |proposer| {
            let mut fixture = Fixture::with_role(&prefixes);
            fixture.proposed(proposer, "root", &command).unwrap();
            let role = fixture.machine.auth.role("role 0").unwrap();
            let first = role.iter().find(|it| it.key == key.to_string()).unwrap();
            first.range_end.is_empty()
        };
        let is_reordered_by_etcd = is_single_key_first(PROPOSERS[0].0);
        differences += u32::from(is_reordered_by_etcd);
        for (proposer, is_etcd) in PROPOSERS {
            assert_eq!(
                is_single_key_first(proposer),
                is_etcd && is_reordered_by_etcd,
                "{proposer:?} {key}"
            );
        }
    }
    assert!((1..12).contains(&differences), "{differences}");
}

#[test]
fn redacted_entries_have_no_secret_and_the_same_effect() {
    let secret = |number| field(number, "###");
    let requests = [
        field(1012, [field(1, USER), secret(3)].concat()),
        field(1012, [field(1, "root"), secret(2)].concat()),
        field(
            1100,
            [field(1, "new"), secret(2), field(4, "JDJh")].concat(),
        ),
        field(1103, [field(1, USER), secret(2), field(3, "JDJi")].concat()),
        field(1103, [field(1, "root"), field(3, "JDJj")].concat()),
        field(4, field(1, "k")),
    ];
    let header = field(100, [field(2, "root"), vec![3 << 3, 127]].concat());
    let entries = Vec::from_iter(requests.into_iter().zip(1..).map(|(request, index)| Entry {
        index,
        data: [request, header.clone()].concat().into(),
        ..Entry::default()
    }));
    let mut response = FollowResponse {
        entries: entries.iter().map(|it| it.encode_to_vec().into()).collect(),
        ..FollowResponse::default()
    };
    for _ in 0..2 {
        redact(&mut response);
        assert!(response.redactions.iter().map(|it| it.index).eq(1..=4));
    }
    let (mut original, mut restored) = (Fixture::with_users(), Fixture::with_users());
    for (entry, redacted) in entries.into_iter().zip(response.entries) {
        assert!(!redacted.windows(2).any(|it| it == b"##"), "{redacted:?}");
        original.raw(entry.data.into()).result.unwrap();
        restored
            .raw(Entry::decode(redacted).unwrap().data.into())
            .result
            .unwrap();
    }
    let [original, restored] = [original, restored].map(|it| format!("{:?}", it.machine.auth));
    assert_eq!(original, restored);
}
