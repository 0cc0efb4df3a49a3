//! Failed calls as JSON.

use http::header::WWW_AUTHENTICATE;
use http::{HeaderValue, StatusCode};
use serde_json::json;
use tonic::{Code, Status};

use etcd_platform::net::response::{HttpResponse, JSON, ok};

pub(super) fn not_found() -> Status {
    Status::not_found("Not Found")
}

/// The response to a call that has failed.
pub(super) fn reject(status: &Status) -> HttpResponse {
    let mut response = reject_with(status, error_text(status));
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::try_from(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, message);
    }
    response
}

pub(super) fn reject_with(status: &Status, text: String) -> HttpResponse {
    let mut response = ok(JSON, text);
    *response.status_mut() = http_status(status.code());
    response
}

pub(super) fn error_text(status: &Status) -> String {
    let (code, message) = (status.code() as i32, status.message());
    json!({ "code": code, "message": message }).to_string()
}

/// An error as the last line of a stream.
pub(super) fn error_line(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", error_text(status))
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // Nginx's status for clients that have gone.
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
