//! Output of responses about leases. JSON and protobuf follow etcd's client types: the header's
//! fields are embedded in the object, and only the header has a protobuf form.

use super::json::{header_fields, push_value};
use super::{Display, Encoded, Out, Printable, Printed, encode, fields};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_base::pb::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse,
    ResponseHeader,
};
use etcd_base::pb::schema;
use serde_json::{Value, json};

fn bare_header(header: Option<ResponseHeader>) -> Encoded {
    encode(
        &schema::ETCDSERVERPB_RESPONSEHEADER,
        &header.unwrap_or_default(),
    )
}

/// Writes an object with the fields of the header, followed by these.
fn with_header<const N: usize>(
    out: &mut String,
    header: Option<ResponseHeader>,
    fields: [(&str, Value); N],
) -> Printed {
    let fields = header_fields(header).into_iter().chain(fields);
    let object = fields.map(|(name, value)| (name.to_owned(), value));
    push_value(out, &object.collect::<serde_json::Map<_, _>>())
}

impl Printable for LeaseGrantResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let Self { id, ttl, .. } = self;
        Ok(writeln!(out, "lease {id:016x} granted with TTL({ttl}s)")?)
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        let error = self.error.as_str().into();
        let own = [
            ("ID", self.id.into()),
            ("TTL", self.ttl.into()),
            ("Error", error),
        ];
        with_header(out, self.header, own)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        fields::lease(out, "ID", self.id, hex)?;
        fields::plain(out, "TTL", self.ttl)
    }

    fn encoded(&self) -> Encoded {
        bare_header(self.header)
    }
}

impl Printable for LeaseKeepAliveResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let Self { id, ttl, .. } = self;
        Ok(writeln!(out, "lease {id:016x} keepalived with TTL({ttl})")?)
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        let own = [("ID", self.id.into()), ("TTL", self.ttl.into())];
        with_header(out, self.header, own)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        fields::lease(out, "ID", self.id, hex)?;
        fields::plain(out, "TTL", self.ttl)
    }

    fn encoded(&self) -> Encoded {
        bare_header(self.header)
    }
}

/// The response to `lease timetolive`.
pub(crate) struct Remaining {
    pub response: LeaseTimeToLiveResponse,
    /// Whether keys were requested.
    pub keys: bool,
}

impl Printable for Remaining {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let response = &self.response;
        if response.granted_ttl == 0 && response.ttl == -1 {
            return Ok(writeln!(out, "lease {:016x} already expired", response.id)?);
        }
        write!(
            out,
            "lease {:016x} granted with TTL({}s), remaining({}s)",
            response.id, response.granted_ttl, response.ttl
        )?;
        if self.keys {
            out.write_all(b", attached keys([")?;
            out.write_all(&response.keys.join(&b' '))?;
            out.write_all(b"])")?;
        }
        Ok(writeln!(out)?)
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        let response = &self.response;
        let keys: Vec<_> = response
            .keys
            .iter()
            .map(|key| STANDARD.encode(key))
            .collect();
        let own = [
            ("id", response.id.into()),
            ("ttl", response.ttl.into()),
            ("granted-ttl", response.granted_ttl.into()),
            ("keys", json!(Some(keys).filter(|keys| !keys.is_empty()))),
        ];
        with_header(out, response.header, own)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        let response = &self.response;
        fields::header(out, response.header, hex)?;
        fields::lease(out, "ID", response.id, hex)?;
        fields::plain(out, "TTL", response.ttl)?;
        fields::plain(out, "GrantedTTL", response.granted_ttl)?;
        let mut keys = response.keys.iter();
        keys.try_for_each(|key| fields::quoted(out, "Key", key))
    }

    fn encoded(&self) -> Encoded {
        bare_header(self.response.header)
    }
}

impl Printable for LeaseLeasesResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        writeln!(out, "found {} leases", self.leases.len())?;
        for lease in &self.leases {
            writeln!(out, "{:016x}", lease.id)?;
        }
        Ok(())
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        let leases = self.leases.iter().map(|lease| json!({"id": lease.id}));
        with_header(out, self.header, [("leases", leases.collect())])
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        let mut leases = self.leases.iter();
        leases.try_for_each(|lease| fields::lease(out, "ID", lease.id, hex))
    }

    fn encoded(&self) -> Encoded {
        bare_header(self.header)
    }
}
