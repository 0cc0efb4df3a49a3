//! Reasons for rejecting peer requests.

use std::borrow::Cow;

use http::StatusCode;

use super::handshake::{
    CLUSTER_MISMATCH, INCOMPATIBLE_VERSION, OTHER_DATA, OTHER_DATA_THAN_CLUSTER, REMOVED_SENDER,
};

/// The response, and the log line.
#[derive(Debug)]
pub(super) struct Rejection {
    pub(super) status: StatusCode,
    pub(super) response: Cow<'static, str>,
    pub(super) line: &'static str,
}

macro_rules! rejections {
    ($($name:ident = $status:ident $response:expr, $line:literal;)+) => {$(
        pub(super) const $name: Rejection = Rejection {
            status: StatusCode::$status,
            response: Cow::Borrowed($response),
            line: $line,
        };
    )+};
}

rejections! {
    INCOMPATIBLE = PRECONDITION_FAILED INCOMPATIBLE_VERSION, "failed version compatibility check";
    OTHER_CLUSTER = PRECONDITION_FAILED CLUSTER_MISMATCH, "request cluster ID mismatch";
    OF_OTHER_DATA = PRECONDITION_FAILED OTHER_DATA,
        "rejected a member that was not restored from the same snapshot as this one";
    OF_OTHER_DATA_THAN_CLUSTER = PRECONDITION_FAILED OTHER_DATA_THAN_CLUSTER,
        "rejected a member whose data has diverged from the cluster";
    WITHOUT_DATA = PRECONDITION_FAILED OTHER_DATA, "rejected a member that has lost its data";
    WITHOUT_DATA_OF_CLUSTER = PRECONDITION_FAILED OTHER_DATA_THAN_CLUSTER,
        "rejected a member that has lost its data";
    OF_UNKNOWN_DATA = SERVICE_UNAVAILABLE "restore ID not known yet",
        "rejected a member until it accepts this one";
    NO_STREAM = NOT_FOUND "invalid path", "ignored unexpected streaming request path";
    NO_ID = NOT_FOUND "invalid from", "failed to parse path into ID";
    STREAM_OF_REMOVED = GONE "removed member",
        "rejected stream from remote peer because it was removed";
    UNKNOWN_SENDER = NOT_FOUND "error sender not found", "failed to find remote peer in cluster";
    STREAM_TO_OTHER = PRECONDITION_FAILED "to field mismatch",
        "ignored streaming request; ID mismatch";
    MESSAGE_OF_REMOVED = FORBIDDEN REMOVED_SENDER, "rejected Raft message from removed member";
    MESSAGE_TO_OTHER = PRECONDITION_FAILED "cannot process message to mismatch member",
        "rejected Raft message to mismatch member";
    UNREADABLE = BAD_REQUEST "error reading raft message", "failed to read Raft message";
    MALFORMED = BAD_REQUEST "error unmarshalling raft message", "failed to unmarshal Raft message";
    WRONG_TYPE = BAD_REQUEST "wrong raft message type", "unexpected Raft message type";
}
