//! Output of responses about users, roles and authentication.

use super::{Display, Encoded, Out, Printable, Printed, encode, fields};
use etcd_base::go::quote;
use etcd_base::pb::authpb::permission::Type;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::schema;
use etcd_client::{ALL_KEYS, prefix_end};

impl Printable for pb::AuthStatusResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        writeln!(out, "Authentication Status: {}", self.enabled)?;
        Ok(writeln!(out, "AuthRevision: {}", self.auth_revision)?)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_AUTHSTATUSRESPONSE, self)
    }
}

/// The roles of a user. The response does not contain the name.
pub(crate) struct UserGet {
    pub name: String,
    pub response: pb::AuthUserGetResponse,
}

impl Printable for UserGet {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        writeln!(out, "User: {}", self.name)?;
        write!(out, "Roles:")?;
        for role in &self.response.roles {
            write!(out, " {role}")?;
        }
        Ok(writeln!(out)?)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_AUTHUSERGETRESPONSE, &self.response)
    }
}

impl Printable for pb::AuthUserListResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        for user in &self.users {
            writeln!(out, "{user}")?;
        }
        Ok(())
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_AUTHUSERLISTRESPONSE, self)
    }
}

impl Printable for pb::AuthRoleListResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        for role in &self.roles {
            writeln!(out, "{role}")?;
        }
        Ok(())
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        write!(out, "\"Roles\" :")?;
        for role in &self.roles {
            write!(out, " {}", quote(role))?;
        }
        Ok(writeln!(out)?)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_AUTHROLELISTRESPONSE, self)
    }
}

/// The permissions of a role. The response does not contain the name.
pub(crate) struct RoleGet {
    pub name: String,
    pub response: pb::AuthRoleGetResponse,
}

impl Printable for RoleGet {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let permissions = &self.response.perm;
        // The role root has all permissions without storing any.
        let all = self.name == "root" && permissions.is_empty();
        writeln!(out, "Role {}", self.name)?;
        for (title, own) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            writeln!(out, "{title}")?;
            if all {
                writeln!(out, "\t[, <open ended>")?;
            }
            let wanted = [own, Type::Readwrite];
            for permission in permissions
                .iter()
                .filter(|p| wanted.contains(&p.perm_type()))
            {
                let (key, range_end) = (&permission.key[..], &permission.range_end[..]);
                out.write_all(&[b"\t", &range(key, range_end)[..]].concat())?;
                if !key.is_empty() && prefix_end(key) == range_end {
                    out.write_all(&[b" (prefix ", key, b")"].concat())?;
                }
                writeln!(out)?;
            }
        }
        Ok(())
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.response.header, hex)?;
        for permission in &self.response.perm {
            // Two spaces, as in etcd.
            let kind = permission.perm_type().as_str_name();
            fields::plain(out, "PermType", format_args!(" {kind}"))?;
            fields::quoted(out, "Key", &permission.key)?;
            fields::quoted(out, "RangeEnd", &permission.range_end)?;
        }
        Ok(())
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_AUTHROLEGETRESPONSE, &self.response)
    }
}

/// A key, or a range of keys. They need not be valid UTF-8.
pub(crate) fn range(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        b"" => key.to_vec(),
        ALL_KEYS => [b"[", key, b", <open ended>"].concat(),
        end => [b"[", key, b", ", end, b")"].concat(),
    }
}
