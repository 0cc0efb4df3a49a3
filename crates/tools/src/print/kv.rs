//! Output of responses to get, put and del.

use super::{Display, Encoded, Out, Printable, Printed, encode, fields};
use etcd_base::pb::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse};
use etcd_base::pb::{EncodedRangeResponse, KeyValue, schema};

/// For each pair a line for the key and a line for the value.
pub(super) fn pairs(out: Out<'_>, pairs: &[KeyValue], display: &Display) -> Printed {
    pairs.iter().try_for_each(|pair| {
        let pair = pair.fields();
        lines(out, &pair.key, &pair.value, display)
    })
}

fn lines(out: Out<'_>, key: &[u8], value: &[u8], display: &Display) -> Printed {
    if !display.value_only {
        line(out, key, display.hex)?;
    }
    line(out, value, display.hex)
}

fn line(out: Out<'_>, bytes: &[u8], hex: bool) -> Printed {
    if hex {
        for byte in bytes {
            write!(out, "\\x{byte:02x}")?;
        }
    } else {
        out.write_all(bytes)?;
    }
    Ok(out.write_all(b"\n")?)
}

impl Printable for RangeResponse {
    fn simple(&self, out: Out<'_>, display: &Display) -> Printed {
        pairs(out, &self.kvs, display)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        fields::pairs(out, "", &self.kvs, hex)?;
        fields::plain(out, "More", self.more)?;
        fields::plain(out, "Count", self.count)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_RANGERESPONSE, self)
    }
}

impl Printable for EncodedRangeResponse {
    fn simple(&self, out: Out<'_>, display: &Display) -> Printed {
        self.visit(|key, value| lines(out, key, value, display))
    }

    fn json(&self, out: &mut String, hex: bool) -> Printed {
        self.decoded()?.json(out, hex)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        self.decoded()?.fields(out, hex)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_RANGERESPONSE, self)
    }
}

impl Printable for PutResponse {
    fn simple(&self, out: Out<'_>, display: &Display) -> Printed {
        writeln!(out, "OK")?;
        pairs(out, self.prev_kv.as_slice(), display)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        fields::pairs(out, "Prev", self.prev_kv.as_slice(), hex)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_PUTRESPONSE, self)
    }
}

impl Printable for DeleteRangeResponse {
    fn simple(&self, out: Out<'_>, display: &Display) -> Printed {
        writeln!(out, "{}", self.deleted)?;
        pairs(out, &self.prev_kvs, display)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        fields::plain(out, "Deleted", self.deleted)?;
        fields::pairs(out, "Prev", &self.prev_kvs, hex)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_DELETERANGERESPONSE, self)
    }
}
