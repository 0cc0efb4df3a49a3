//! Applies a transaction of any depth without recursion (ADR 47).
//!
//! All conditions of a transaction, nested ones included, refer to the state before it. So they can
//! be evaluated first, which leaves a plain list of operations with the same effect. Only the
//! response has another shape, and nobody waits for it: this path is for entries of upstream
//! members that prost cannot decode.

use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{Compare, RequestOp, TxnRequest};
use etcd_base::pb::lenient::{self, Value};
use etcd_base::pb::schema::{ETCDSERVERPB_COMPARE, ETCDSERVERPB_REQUESTOP};

/// Field numbers.
const ENTRY_TXN: u64 = 6;
const COMPARE: u64 = 1;
const SUCCESS: u64 = 2;
const FAILURE: u64 = 3;
const OP_TXN: u64 = 4;

/// The nodes of a transaction in preorder, which is the order of execution.
pub(super) struct FlatTxn(Vec<Step>);

struct Step {
    /// The position of the enclosing transaction, and whether this is in its success branch.
    parent: Option<(usize, bool)>,
    kind: Kind,
}

enum Kind {
    Txn(Vec<Compare>),
    Op(RequestOp),
}

impl FlatTxn {
    /// Decodes the data of an entry with a transaction. `None` if it is malformed.
    pub(super) fn decode(entry: &[u8]) -> Option<Self> {
        let (mut nodes, mut stack) = (Vec::new(), vec![(None, entry)]);
        while let Some((parent, data)) = stack.pop() {
            let number = if parent.is_some() { OP_TXN } else { ENTRY_TXN };
            let Some(txn) = messages(&lenient::fields(data)?, number).next_back() else {
                let kind = Kind::Op(lenient::decode(data, &ETCDSERVERPB_REQUESTOP)?);
                nodes.push(Step { parent, kind });
                continue;
            };
            let fields = lenient::fields(txn)?;
            for branch in [FAILURE, SUCCESS] {
                let parent = Some((nodes.len(), branch == SUCCESS));
                stack.extend(messages(&fields, branch).rev().map(|op| (parent, op)));
            }
            let compares =
                messages(&fields, COMPARE).map(|it| lenient::decode(it, &ETCDSERVERPB_COMPARE));
            let kind = Kind::Txn(compares.collect::<Option<_>>()?);
            nodes.push(Step { parent, kind });
        }
        Some(Self(nodes))
    }

    /// Lists all conditions and operations in one transaction, for readers of the log. A leading
    /// empty operation, which no member proposes, marks the result as a listing.
    pub(super) fn listing(self) -> TxnRequest {
        let mut listing = TxnRequest::default();
        listing.success.push(RequestOp::default());
        for node in self.0 {
            match node.kind {
                Kind::Txn(compares) => listing.compare.extend(compares),
                Kind::Op(op) => listing.success.push(op),
            }
        }
        listing
    }

    pub(super) fn is_listing(txn: &TxnRequest) -> bool {
        txn.success.first().is_some_and(|op| op.request.is_none())
    }

    /// Returns a flat transaction with the same effect, using `hold` to evaluate conditions.
    /// Operations that do not run go into the failure branch, because permissions and the NOSPACE
    /// alarm apply to them too.
    pub(super) fn resolve<E>(
        self,
        hold: impl Fn(&[Compare]) -> Result<bool, E>,
    ) -> Result<TxnRequest, E> {
        let (mut resolved, mut unused) = (TxnRequest::default(), TxnRequest::default());
        let mut outcomes = vec![None; self.0.len()];
        for (position, Step { parent, kind }) in self.0.into_iter().enumerate() {
            let runs = parent.is_none_or(|(parent, branch)| outcomes[parent] == Some(branch));
            match kind {
                Kind::Txn(compares) => {
                    outcomes[position] = runs.then(|| hold(&compares)).transpose()?;
                    unused.compare.extend(compares);
                }
                Kind::Op(op) if runs => resolved.success.push(op),
                Kind::Op(op) => unused.success.push(op),
            }
        }
        let request = Some(Request::RequestTxn(unused));
        resolved.failure.push(RequestOp { request });
        Ok(resolved)
    }
}

fn messages<'a>(
    fields: &[(u64, Value<'a>)],
    wanted: u64,
) -> impl DoubleEndedIterator<Item = &'a [u8]> {
    fields.iter().filter_map(move |field| match *field {
        (number, Value::Bytes(bytes)) if number == wanted => Some(bytes),
        _ => None,
    })
}
