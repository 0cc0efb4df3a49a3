//! Parts shared by all responses in the `fields` format: header, key-value pairs, lease IDs.

use super::output::{Out, Printed};
use etcd_base::go::quote;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::ResponseHeader;

pub(super) fn header(out: Out<'_>, header: Option<ResponseHeader>, hex: bool) -> Printed {
    let header = header.unwrap_or_default();
    id(out, "ClusterID", header.cluster_id, hex)?;
    id(out, "MemberID", header.member_id, hex)?;
    if header.revision > 0 {
        plain(out, "Revision", header.revision)?;
    }
    plain(out, "RaftTerm", header.raft_term)
}

/// Key-value pairs; `prefix` is `Prev` for previous values.
pub(super) fn pairs(out: Out<'_>, prefix: &str, pairs: &[KeyValue], hex: bool) -> Printed {
    for pair in pairs {
        let pair = pair.fields();
        writeln!(out, "\"{prefix}Key\" : {}", quote(&pair.key))?;
        writeln!(out, "\"{prefix}CreateRevision\" : {}", pair.create_revision)?;
        writeln!(out, "\"{prefix}ModRevision\" : {}", pair.mod_revision)?;
        writeln!(out, "\"{prefix}Version\" : {}", pair.version)?;
        writeln!(out, "\"{prefix}Value\" : {}", quote(&pair.value))?;
        lease(out, &format!("{prefix}Lease"), pair.lease, hex)?;
    }
    Ok(())
}

pub(super) fn lease(out: Out<'_>, name: &str, id: i64, hex: bool) -> Printed {
    if hex {
        plain(out, name, format_args!("{id:016x}"))
    } else {
        plain(out, name, id)
    }
}

pub(super) fn id(out: Out<'_>, name: &str, id: u64, hex: bool) -> Printed {
    if hex {
        plain(out, name, format_args!("{id:x}"))
    } else {
        plain(out, name, id)
    }
}

pub(super) fn quoted(out: Out<'_>, name: &str, text: impl AsRef<[u8]>) -> Printed {
    plain(out, name, quote(text))
}

pub(crate) fn plain(out: Out<'_>, name: &str, value: impl std::fmt::Display) -> Printed {
    Ok(writeln!(out, "\"{name}\" : {value}")?)
}
