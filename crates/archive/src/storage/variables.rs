//! The environment variables that configure an object store, and the checks of their values.
//!
//! The crate `object_store` panics on values that do not fit into a URL or a header, so none
//! reaches it unchecked. Messages name the variable and never show its value, which may be a secret
//! in the wrong place.

use std::collections::BTreeMap;
use std::ffi::OsString;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::error::SettingError;

/// Length of an endpoint's URL.
const URL_BYTES_MAX: usize = 2048;

/// The environment of a process.
pub(super) type Variables = BTreeMap<OsString, OsString>;

/// What a value has to look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    /// A URL to which paths are appended.
    Endpoint,
    /// A URL to which paths are appended, and which may have a query.
    EndpointWithQuery,
    /// The URL of a service for credentials.
    Url,
    /// Part of a host name.
    Label,
    /// Printable ASCII without spaces.
    Word,
    Base64,
    Boolean,
    /// Any one line.
    Line,
    /// Any text; its consumer validates it.
    Document,
}

/// The checked value of a variable. An empty one counts as unset, as in the providers' tools,
/// except for an endpoint: requests meant for another store would go to the provider's.
pub(super) fn read(
    variables: &Variables,
    name: &str,
    syntax: Syntax,
) -> Result<Option<String>, SettingError> {
    let Some(value) = variables.get(&OsString::from(name)) else {
        return Ok(None);
    };
    if value.is_empty() && !matches!(syntax, Syntax::Endpoint | Syntax::EndpointWithQuery) {
        return Ok(None);
    }
    let value = value.to_str().ok_or("is not valid UTF-8");
    let value = value.and_then(|value| parse(value, syntax));
    value.map(Some).map_err(|defect| SettingError::Variable {
        name: name.to_owned(),
        defect,
    })
}

/// The value as the crate takes it, or what is wrong with it.
pub(super) fn parse(value: &str, syntax: Syntax) -> Result<String, &'static str> {
    let is_label = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    Err(match syntax {
        Syntax::Document => return Ok(value.to_owned()),
        _ if value.contains('\r') => {
            "contains a carriage return: save the file that sets it with Unix line endings"
        }
        _ if value.contains(char::is_control) => "contains a control character: remove it",
        _ if value.trim() != value => "begins or ends with a space: remove it",
        Syntax::Line => return Ok(value.to_owned()),
        _ if value.contains(' ') => "contains a space: put comments on a separate line",
        _ if !value.is_ascii() => "contains a character that is not ASCII: type it again",
        Syntax::Endpoint | Syntax::EndpointWithQuery | Syntax::Url if !is_url(value) => {
            "is not a URL such as https://store.example:9000"
        }
        Syntax::Endpoint if value.contains('?') => "must not have a query",
        Syntax::Label if !value.chars().all(is_label) || !is_url(&format!("http://{value}.a")) => {
            "must contain only letters, digits and hyphens"
        }
        Syntax::Base64 if BASE64_STANDARD.decode(value).is_err() => {
            "is not valid base64: copy the whole key again"
        }
        Syntax::Boolean => match value.to_ascii_lowercase().as_str() {
            "1" | "true" | "on" | "yes" | "y" => return Ok(true.to_string()),
            "0" | "false" | "off" | "no" | "n" => return Ok(false.to_string()),
            _ => "must be true or false",
        },
        _ => return Ok(value.to_owned()),
    })
}

/// The crate passes URLs through both parsers.
fn is_url(text: &str) -> bool {
    let uri = text.parse::<http::Uri>();
    let is_http = uri.is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    is_http && url::Url::parse(text).is_ok() && !text.contains('#') && text.len() <= URL_BYTES_MAX
}
