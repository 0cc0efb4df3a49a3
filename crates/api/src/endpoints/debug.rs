//! `/debug/vars`: variables of the process.

use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request};
use nix::sys::resource::{Resource, getrlimit};
use procfs::FromRead;
use procfs::process::StatM;
use serde_json::{Value, json};

use super::member::ServedMember;
use etcd_platform::net::response::{HttpResponse, chunked, method_not_allowed};

/// Serves `/debug/vars` in the format of Go's `expvar`.
pub(super) fn vars<B>(
    member: &impl ServedMember,
    command_line: &[String],
    request: &Request<B>,
) -> HttpResponse {
    if request.method() != Method::GET {
        return method_not_allowed(Some("GET"));
    }
    let lines = variables(member, command_line).map(|(name, value)| format!("{name:?}: {value}"));
    let mut response = HttpResponse::new(chunked(format!("{{\n{}\n}}\n", lines.join(",\n"))));
    let content_type = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

fn variables(member: &impl ServedMember, command_line: &[String]) -> [(&'static str, Value); 4] {
    let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    [
        ("cmdline", json!(command_line)),
        ("file_descriptor_limit", json!(descriptors)),
        ("memstats", memory()),
        ("raft.status", member.raft_status()),
    ]
}

/// Memory sizes in bytes, under the names Go's tools expect.
fn memory() -> Value {
    let pages = StatM::from_file("/proc/self/statm").map(|pages| [pages.resident, pages.data]);
    let [resident, data] = pages.unwrap_or_default().map(|it| it * procfs::page_size());
    json!({ "Alloc": resident, "HeapAlloc": resident, "HeapSys": data, "Sys": data, "NumGC": 0 })
}
