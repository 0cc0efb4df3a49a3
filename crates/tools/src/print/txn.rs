//! Output of responses to transactions.

use super::{Display, Encoded, Out, Printable, Printed, encode, fields};
use etcd_base::pb::etcdserverpb::TxnResponse;
use etcd_base::pb::etcdserverpb::response_op::Response;
use etcd_base::pb::schema;

/// The responses to the requests of a transaction.
fn responses(txn: &TxnResponse) -> impl Iterator<Item = &dyn Printable> {
    let responses = txn.responses.iter().flat_map(|op| &op.response);
    responses.map(|response| -> &dyn Printable {
        match response {
            Response::ResponseRange(range) => range,
            Response::ResponsePut(put) => put,
            Response::ResponseDeleteRange(delete) => delete,
            Response::ResponseTxn(txn) => txn,
        }
    })
}

impl Printable for TxnResponse {
    fn simple(&self, out: Out<'_>, display: &Display) -> Printed {
        let outcome = if self.succeeded { "SUCCESS" } else { "FAILURE" };
        writeln!(out, "{outcome}")?;
        for response in responses(self) {
            writeln!(out)?;
            response.simple(out, display)?;
        }
        Ok(())
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        fields::plain(out, "Succeeded", self.succeeded)?;
        responses(self).try_for_each(|response| response.fields(out, hex))
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_TXNRESPONSE, self)
    }
}
