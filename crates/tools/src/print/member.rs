//! Output of responses about members.

use super::{Display, Encoded, Out, Printable, Printed, encode, fields};
use etcd_base::pb::etcdserverpb::{Member, MemberAddResponse, MemberListResponse};
use etcd_base::pb::schema;

impl Printable for MemberListResponse {
    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        for member in &self.members {
            fields::id(out, "ID", member.id, hex)?;
            fields::quoted(out, "Name", &member.name)?;
            for url in &member.peer_ur_ls {
                fields::quoted(out, "PeerURL", url)?;
            }
            for url in &member.client_ur_ls {
                fields::quoted(out, "ClientURL", url)?;
            }
            fields::plain(out, "IsLearner", member.is_learner)?;
            writeln!(out)?;
        }
        Ok(())
    }

    fn titles(&self) -> &'static [&'static str] {
        &[
            "ID",
            "Status",
            "Name",
            "Peer Addrs",
            "Client Addrs",
            "Is Learner",
        ]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let row = |member: &Member| {
            let is_started = !member.name.is_empty();
            vec![
                format!("{:x}", member.id),
                if is_started { "started" } else { "unstarted" }.to_owned(),
                member.name.clone(),
                member.peer_ur_ls.join(","),
                member.client_ur_ls.join(","),
                member.is_learner.to_string(),
            ]
        };
        self.members.iter().map(row).collect()
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_MEMBERLISTRESPONSE, self)
    }

    fn has_hex_ids(&self) -> bool {
        true
    }
}

impl Printable for MemberAddResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let Member { id, is_learner, .. } = self.member.clone().unwrap_or_default();
        let role = if is_learner { " as learner" } else { "" };
        let cluster = self.header.unwrap_or_default().cluster_id;
        Ok(writeln!(
            out,
            "Member {id:16x} added{role} to cluster {cluster:16x}"
        )?)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_MEMBERADDRESPONSE, self)
    }

    fn has_hex_ids(&self) -> bool {
        true
    }
}

/// The ID of a member, what was done to it, and the remaining members.
pub(crate) struct MemberChange(pub u64, pub &'static str, pub MemberListResponse);

impl Printable for MemberChange {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let Self(id, done, response) = self;
        let cluster = response.header.unwrap_or_default().cluster_id;
        Ok(writeln!(
            out,
            "Member {id:16x} {done} cluster {cluster:16x}"
        )?)
    }

    fn encoded(&self) -> Encoded {
        self.2.encoded()
    }

    fn has_hex_ids(&self) -> bool {
        true
    }
}
