//! Replays HTTP/1.1 requests recorded from etcd 3.7.1 (`http.jsonl` and `gateway.jsonl` in
//! `tests/golden`) and compares the raw responses: status line, headers and body, except for
//! `Date`, `Connection` and our directory IDs.
//!
//! Each line of the recording is a request with its response, a WebSocket session, or a gRPC call
//! that affects later responses. IDs, tokens and addresses are replaced by names; `Content-Length`
//! and `Transfer-Encoding` are only recorded if they are constant.

use etcd_harness::{Member, flag_for_alarms, free_port};
use prost_reflect::DynamicMessage;
use serde::Deserialize;
use serde_json::Value;
use tonic::Request;

use crate::http;
use crate::rpc::{self, DynamicCodec};
use crate::websocket::Session;

/// Headers with which a client listener allows every origin.
const CORS: [&str; 3] = [
    "Access-Control-Allow-Headers: accept, content-type, authorization",
    "Access-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE",
    "Access-Control-Allow-Origin: *",
];

#[derive(Deserialize)]
#[serde(untagged)]
enum Step {
    Call {
        rpc: String,
        request: Value,
        /// What the token in the response is called from now on.
        save: Option<String>,
    },
    Http(Exchange),
    WebSocket(Session),
}

#[derive(Deserialize)]
struct Exchange {
    /// `client`, `peer` or `metrics`.
    target: String,
    /// The request line.
    request: String,
    host: Option<String>,
    #[serde(default)]
    headers: Vec<String>,
    /// The request's body.
    send: Option<String>,
    status: String,
    #[serde(rename = "reply_headers")]
    response_headers: Vec<String>,
    body: Option<String>,
    /// The constant beginning of a body that varies after that.
    body_start: Option<String>,
    /// The body does not end.
    #[serde(default)]
    open: bool,
}

/// Addresses and IDs with their names in the recording.
struct Names(Vec<(String, String)>);

impl Names {
    fn put(&self, text: &str) -> String {
        self.0.iter().fold(text.to_owned(), |text, (name, value)| {
            text.replace(value.as_str(), name)
        })
    }

    fn value(&self, name: &str) -> &str {
        let found = self
            .0
            .iter()
            .find(|(known, _)| known.trim_matches(['<', '>']) == name);
        &found.expect("known name").1
    }
}

#[test]
fn http_responses_match_the_recording() {
    replay(include_str!("../golden/http.jsonl"));
}

/// Where our errors say more than etcd's, the recording has ours.
#[test]
fn json_responses_match_the_recording() {
    replay(include_str!("../golden/gateway.jsonl"));
}

fn replay(recording: &str) {
    let metrics = free_port();
    let flag = format!("--listen-metrics-urls=http://127.0.0.1:{metrics}");
    // etcd admits every web page by default.
    let mut flags = vec![flag.as_str(), "--cors=*"];
    flags.extend(flag_for_alarms(recording));
    let member = Member::start_as_recorded(&flags);
    let mut names = Names(vec![
        ("<client>".to_owned(), member.endpoint.clone()),
        ("<peer>".to_owned(), member.peer_endpoint.clone()),
        ("<metrics>".to_owned(), format!("127.0.0.1:{metrics}")),
    ]);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let header = runtime.block_on(call(&member.endpoint, "Maintenance/Status", &Value::Null));
    for (name, field) in [("member id", "member_id"), ("cluster id", "cluster_id")] {
        let id: u64 = header["header"][field]
            .as_str()
            .expect("id")
            .parse()
            .expect("number");
        names.0.push((format!("<{name}>"), id.to_string()));
        names.0.push((format!("<{name} hex>"), format!("{id:x}")));
    }

    let mut wrong = Vec::new();
    for (number, line) in recording.lines().enumerate() {
        match serde_json::from_str(line).expect("step") {
            Step::Call { rpc, request, save } => {
                let response = runtime.block_on(call(&member.endpoint, &rpc, &request));
                if let Some(name) = save {
                    let token = response["token"].as_str().expect("token");
                    names.0.push((format!("<{name}>"), token.to_owned()));
                }
            }
            Step::WebSocket(session) => {
                let headers = headers(&session.headers, &names);
                let replay = session.replay(&member.endpoint, &headers, |text| names.put(text));
                if let Err(difference) = runtime.block_on(replay) {
                    let path = &session.websocket;
                    wrong.push(format!(
                        "line {}: WebSocket {path}\n{difference}",
                        number + 1
                    ));
                }
            }
            Step::Http(exchange) => {
                if let Err(difference) = exchange.replay(&names) {
                    wrong.push(format!(
                        "line {}: {}\n{difference}",
                        number + 1,
                        exchange.request
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

async fn call(endpoint: &str, name: &str, request: &Value) -> Value {
    let method = rpc::method(name);
    let message = match request {
        Value::Null => DynamicMessage::new(method.input()),
        request => rpc::build(method.input(), request),
    };
    let mut client = rpc::connect(endpoint).await;
    client.ready().await.expect("connection");
    let codec = DynamicCodec(method.clone());
    let response = client
        .unary(Request::new(message), rpc::path(&method), codec)
        .await;
    rpc::to_json(&response.expect(name).into_inner())
}

/// Lines of a request, with values in place of their names.
fn headers(lines: &[String], names: &Names) -> String {
    let lines = lines.iter().map(|line| {
        let value = |line: String, (name, value): &(String, String)| line.replace(name, value);
        names.0.iter().fold(line.clone(), value) + "\r\n"
    });
    lines.collect()
}

impl Exchange {
    fn replay(&self, names: &Names) -> Result<(), String> {
        let expected = self.body.as_deref().unwrap_or_default();
        let is_enough = |body: &str| self.open && names.put(body).len() >= expected.len();
        let address = names.value(&self.target);
        let (head, body) = http::exchange_until(address, &self.request(names), is_enough);
        let mut lines = head.iter().map(String::as_str);
        let status = lines.next().unwrap_or_default();
        let headers: Vec<&str> = lines.collect();
        let body = names.put(&body);
        let headers = self.comparable(&headers, names);
        let body_agrees = match (&self.body, &self.body_start) {
            (Some(want), _) => body == *want,
            (None, Some(start)) => body.starts_with(start.as_str()),
            (None, None) => true,
        };
        if status == self.status && headers == self.response_headers && body_agrees {
            return Ok(());
        }
        Err(format!(
            "  want {} {:?}\n       {:?}\n  got  {status} {headers:?}\n       {body:?}",
            self.status,
            self.response_headers,
            self.body.as_ref().or(self.body_start.as_ref()),
        ))
    }

    fn request(&self, names: &Names) -> String {
        let host = self.host.as_deref().unwrap_or(names.value(&self.target));
        let headers = headers(&self.headers, names);
        let mut text = format!("{}\r\nHost: {host}\r\n{headers}", self.request);
        let body = self.send.as_deref();
        if let Some(body) = body.filter(|_| !headers.contains("Transfer-Encoding")) {
            text.push_str(&format!("Content-Length: {}\r\n", body.len()));
        }
        text + "Connection: close\r\n\r\n" + body.unwrap_or_default()
    }

    /// Headers in the format of the recording.
    fn comparable(&self, headers: &[&str], names: &Names) -> Vec<String> {
        let varies = |header: &str| {
            let name = header.split(':').next().unwrap_or_default();
            let is_recorded = || {
                self.response_headers
                    .iter()
                    .any(|want| want.starts_with(name))
            };
            match name {
                "Date" | "Connection" | "X-Etcd-Directory-Ids" => true,
                "Content-Length" | "Transfer-Encoding" => !is_recorded(),
                _ => false,
            }
        };
        let mut kept: Vec<String> = headers
            .iter()
            .filter(|header| !varies(header))
            .map(|header| names.put(header))
            .collect();
        kept.sort();
        if CORS
            .iter()
            .all(|header| kept.iter().any(|kept| kept == header))
        {
            kept.retain(|header| !CORS.contains(&header.as_str()));
            kept.push("(cors)".to_owned());
        }
        kept
    }
}
