//! A log entry's request on one line, without values and passwords.
//!
//! etcd formats some requests by hand (`name:<…>`) and the others in protobuf's text format
//! (`name:{…}`).

use std::fmt::{self, Display, Formatter};

use super::etcdserverpb::internal_raft_request::Command;
use super::etcdserverpb::{InternalRaftRequest, RequestHeader};
use super::membershippb::Attributes;
use super::text::{Fields, Redacted};

impl Display for Redacted<'_, InternalRaftRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let header = Header(self.0.header.as_ref());
        match &self.0.command {
            Some(Command::Put(put)) => write!(f, "header:<{header}> put:<{}>", Redacted(put)),
            Some(Command::Txn(txn)) => write!(f, "header:<{header}> txn:<{}>", Redacted(txn)),
            Some(Command::LeaseGrant(grant)) => {
                let (ttl, id) = (grant.ttl, grant.id);
                write!(
                    f,
                    "header:<{header}> lease_grant:<ttl:{ttl}-second id:{id:016x}>"
                )
            }
            Some(Command::LeaseRevoke(revoke)) => {
                write!(f, "header:<{header}> lease_revoke:<id:{:016x}>", revoke.id)
            }
            // etcd shows the token as well, but it is as good as the password.
            Some(Command::Authenticate(login)) => {
                write!(f, "header:<{header}> authenticate:<name:{}>", login.name)
            }
            Some(Command::AuthUserAdd(user)) => {
                write!(f, "header:<{header}> auth_user_add:<name:{}>", user.name)
            }
            Some(Command::AuthUserChangePassword(user)) => {
                let name = &user.name;
                write!(
                    f,
                    "header:<{header}> auth_user_change_password:<name:{name}>"
                )
            }
            command => {
                write!(f, "header:{{{header}}} ")?;
                command.as_ref().map_or(Ok(()), |command| plain(f, command))
            }
        }
    }
}

struct Header<'a>(Option<&'a RequestHeader>);

impl Display for Header<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Some(header) = self.0 else { return Ok(()) };
        let mut fields = Fields::new(f, "");
        fields.plain("ID", &header.id)?;
        fields.bytes("username", &header.username)?;
        fields.plain("auth_revision", &header.auth_revision)
    }
}

struct MemberAttributes<'a>(&'a Attributes);

impl Display for MemberAttributes<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        let mut fields = Fields::new(f, "");
        fields.bytes("name", &self.0.name)?;
        for url in &self.0.client_urls {
            fields.bytes("client_urls", url)?;
        }
        f.write_str("}")
    }
}

/// Formats a request for which etcd uses protobuf's text format.
fn plain(f: &mut Formatter<'_>, command: &Command) -> fmt::Result {
    macro_rules! message {
        ($name:literal, |$fields:ident| $body:expr) => {{
            f.write_str(concat!($name, ":{"))?;
            let mut $fields = Fields::new(f, "");
            $body?;
            f.write_str("}")
        }};
        ($name:literal $(, $message:ident: $($kind:ident $field:ident),+)?) => {{
            f.write_str(concat!($name, ":{"))?;
            $(let mut fields = Fields::new(f, "");
            $(fields.$kind(stringify!($field), &$message.$field)?;)+)?
            f.write_str("}")
        }};
    }
    match command {
        Command::Range(range) => message!("range", |fields| fields.raw(Redacted(range.as_ref()))),
        Command::DeleteRange(delete) => {
            message!("delete_range", |fields| fields.raw(Redacted(delete)))
        }
        Command::Compaction(compaction) => {
            message!("compaction", compaction: plain revision, plain physical)
        }
        Command::Alarm(alarm) => message!("alarm", |fields| {
            if alarm.action != 0 {
                fields.value("action", alarm.action().as_str_name())?;
            }
            fields.plain("memberID", &alarm.member_id)?;
            match alarm.alarm {
                0 => Ok(()),
                _ => fields.value("alarm", alarm.alarm().as_str_name()),
            }
        }),
        Command::LeaseCheckpoint(request) => message!("lease_checkpoint", |fields| {
            request.checkpoints.iter().try_for_each(|lease| {
                let (id, left) = (lease.id, lease.remaining_ttl);
                fields.value(
                    "checkpoints",
                    format_args!("{{ID:{id} remaining_TTL:{left}}}"),
                )
            })
        }),
        Command::AuthEnable(_) => message!("auth_enable"),
        Command::AuthDisable(_) => message!("auth_disable"),
        Command::AuthStatus(_) => message!("auth_status"),
        Command::AuthUserList(_) => message!("auth_user_list"),
        Command::AuthRoleList(_) => message!("auth_role_list"),
        Command::AuthUserDelete(user) => message!("auth_user_delete", user: bytes name),
        Command::AuthUserGet(user) => message!("auth_user_get", user: bytes name),
        Command::AuthUserGrantRole(grant) => {
            message!("auth_user_grant_role", grant: bytes user, bytes role)
        }
        Command::AuthUserRevokeRole(revoke) => {
            message!("auth_user_revoke_role", revoke: bytes name, bytes role)
        }
        Command::AuthRoleAdd(role) => message!("auth_role_add", role: bytes name),
        Command::AuthRoleDelete(role) => message!("auth_role_delete", role: bytes role),
        Command::AuthRoleGet(role) => message!("auth_role_get", role: bytes role),
        Command::AuthRoleGrantPermission(grant) => {
            message!("auth_role_grant_permission", grant: bytes name)
        }
        Command::AuthRoleRevokePermission(revoke) => {
            message!("auth_role_revoke_permission", revoke: bytes role, bytes key, bytes range_end)
        }
        Command::ClusterVersionSet(set) => message!("cluster_version_set", set: bytes ver),
        Command::DowngradeInfoSet(set) => {
            message!("downgrade_info_set", set: plain enabled, bytes ver)
        }
        Command::ClusterMemberAttrSet(set) => message!("cluster_member_attr_set", |fields| {
            fields.plain("member_ID", &set.member_id)?;
            match &set.member_attributes {
                Some(attributes) => fields.value("member_attributes", MemberAttributes(attributes)),
                None => Ok(()),
            }
        }),
        // All others are handled above or only written by tests.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::etcdserverpb::*;
    use super::*;

    fn text(command: Command) -> String {
        let header = RequestHeader {
            id: 14024950376791761155,
            ..Default::default()
        };
        Redacted(&InternalRaftRequest {
            header: Some(header),
            command: Some(command),
            ..Default::default()
        })
        .to_string()
    }

    #[test]
    fn entry_text_matches_upstream() {
        let put = PutRequest {
            key: "q".into(),
            value: "secret".into(),
            lease: 77,
            ..Default::default()
        };
        let delete = DeleteRangeRequest {
            key: "nope".into(),
            ..Default::default()
        };
        let compaction = CompactionRequest {
            revision: 2,
            physical: false,
        };
        for (command, expected) in [
            (
                Command::Put(put),
                r#"<ID:14024950376791761155> put:<key:"q" value_size:6 lease:77 >"#,
            ),
            (
                Command::LeaseGrant(LeaseGrantRequest { ttl: 60, id: 5 }),
                "<ID:14024950376791761155> lease_grant:<ttl:60-second id:0000000000000005>",
            ),
            (
                Command::DeleteRange(delete),
                r#"{ID:14024950376791761155} delete_range:{key:"nope"}"#,
            ),
            (
                Command::Compaction(compaction),
                "{ID:14024950376791761155} compaction:{revision:2}",
            ),
            (
                Command::AuthStatus(AuthStatusRequest {}),
                "{ID:14024950376791761155} auth_status:{}",
            ),
        ] {
            assert_eq!(text(command), format!("header:{expected}"));
        }
    }

    #[test]
    fn passwords_are_not_shown_and_users_are() {
        let add = AuthUserAddRequest {
            name: "u".into(),
            password: "hidden".into(),
            ..Default::default()
        };
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id: 1,
                username: "bob".into(),
                auth_revision: 3,
                time_milliseconds: 1_798_020_930_000,
                apply_level: 2,
            }),
            command: Some(Command::AuthUserAdd(add)),
            ..Default::default()
        };
        assert_eq!(
            Redacted(&request).to_string(),
            r#"header:<ID:1 username:"bob" auth_revision:3> auth_user_add:<name:u>"#
        );
    }
}
