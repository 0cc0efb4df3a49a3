//! Members that discover each other through a mock of discovery.etcd.io, whose responses are those
//! of etcd 3.5's v2 API.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::*;

#[derive(Default)]
struct Service {
    size: Option<&'static str>,
    /// IDs and values, in the order of registration.
    keys: Vec<(String, String)>,
    /// Numbers of the requests that take effect, but get status 503.
    failing: Vec<usize>,
    requests: Vec<String>,
}

impl Service {
    fn respond(&mut self, method: &Method, path: &str, form: &[u8]) -> (u16, Value) {
        let missing = (404, json!({"errorCode": 100, "message": "Key not found"}));
        match (method.as_str(), path.strip_prefix("/token")) {
            (_, None) => (404, json!("no such page")),
            ("GET", Some("/_config/size")) => self
                .size
                .map_or(missing, |size| (200, json!({"node": {"value": size}}))),
            ("GET", _) => {
                let node = |(index, (id, value)): (usize, &(String, String))| json!({"key": format!("/_etcd/registry/token/{id}"), "value": value, "createdIndex": index + 1});
                // The order of a listing is arbitrary.
                let nodes: Vec<_> = self.keys.iter().enumerate().rev().map(node).collect();
                (200, json!({"node": {"dir": true, "nodes": nodes}}))
            }
            (_, Some(key)) if self.keys.iter().any(|(id, _)| *id == key[1..]) => (
                412,
                json!({"errorCode": 105, "message": "Key already exists"}),
            ),
            (_, Some(key)) => {
                let (_, value) = url::form_urlencoded::parse(form).next().unwrap();
                self.keys.push((key[1..].to_owned(), value.into_owned()));
                (201, json!({"node": {"key": key}}))
            }
        }
    }
}

async fn handle(service: &Mutex<Service>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let form = body.collect().await.unwrap().to_bytes();
    let response = Response::builder();
    if let Some(rest) = head.uri.to_string().strip_prefix("/moved") {
        let response = response
            .status(307)
            .header("location", format!("/token{rest}"));
        return response.body(Full::default()).unwrap();
    }
    let mut service = service.lock();
    let (status, body) = service.respond(&head.method, head.uri.path(), &form);
    let fails = service.failing.contains(&service.requests.len());
    service.requests.push(head.uri.to_string());
    let response = response.status(if fails { 503 } else { status });
    response.body(body.to_string().into()).unwrap()
}

/// Returns the service's state and address.
async fn serve(size: Option<&'static str>, keys: &[(&str, &str)]) -> (Arc<Mutex<Service>>, String) {
    let keys = keys
        .iter()
        .map(|(id, value)| ((*id).to_owned(), (*value).to_owned()));
    let service = Arc::new(Mutex::new(Service {
        size,
        keys: keys.collect(),
        ..Service::default()
    }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let state = service.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let state = state.clone();
            tokio::spawn(async move {
                let handler = service_fn(|request| async {
                    Ok::<_, Infallible>(handle(&state, request).await)
                });
                let _ = http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), handler)
                    .await;
            });
        }
    });
    (service, address)
}

async fn join_as(url: &str, proxy: &str, id: u64, own: &str) -> Result<String, UrlError> {
    let url = DiscoveryUrl::parse(url, proxy).unwrap();
    let joined = join(&url, MemberId(id), &InitialCluster::parse(own).unwrap()).await;
    joined.map(|cluster| cluster.to_string())
}

#[tokio::test]
async fn the_first_to_register_agree_on_the_cluster_despite_failures() {
    let run = async |seed| {
        let mut random = SmallRng::seed_from_u64(seed);
        let (service, address) = serve(Some("3"), &[]).await;
        service.lock().failing = (0..2).map(|_| random.random_range(0..20)).collect();
        let url = &format!("{address}/token");
        let members = (1..=5).map(|id| {
            let delay = Duration::from_millis(random.random_range(0..20));
            async move {
                sleep(delay).await;
                join_as(url, "", id, &format!("m{id}=http://h{id}:1")).await
            }
        });
        let outcomes = join_all(members).await;
        let mut first = service.lock().keys[..3].to_vec();
        first.sort();
        let cluster: Vec<_> = first.iter().map(|(_, value)| value.as_str()).collect();
        for (id, outcome) in (1..).zip(outcomes) {
            let is_in = first.iter().any(|(key, _)| *key == id.to_string());
            let expected = is_in.then(|| cluster.join(",")).ok_or(UrlError::Full);
            assert_eq!(outcome, expected, "seed {seed}, member {id}");
        }
    };
    join_all((0..20).map(run)).await;
}

#[tokio::test]
async fn a_rejected_member_does_not_register() {
    let (own, other) = (("1", "a=http://a:1"), ("2", "b=http://b:1"));
    for (size, keys, error) in [
        (None, vec![], UrlError::SizeNotFound),
        (Some("0"), vec![], UrlError::BadSize),
        (Some("x"), vec![], UrlError::BadSize),
        (Some("1"), vec![other], UrlError::Full),
        (
            Some("3"),
            vec![("2", "a=http://b:1")],
            UrlError::DuplicateName,
        ),
        (
            Some("3"),
            vec![("1", "b=http://a:1")],
            UrlError::DuplicateId,
        ),
        // It may have lost its data.
        (Some("2"), vec![own, other], UrlError::DuplicateId),
    ] {
        let (service, address) = serve(size, &keys).await;
        assert_eq!(
            join_as(&format!("{address}/token"), "", 1, own.1).await,
            Err(error)
        );
        assert_eq!(service.lock().keys.len(), keys.len());
    }
    let (_, address) = serve(Some("1"), &[]).await;
    let wrong = join_as(&format!("{address}/other"), "", 1, own.1).await;
    assert!(matches!(wrong, Err(UrlError::BadEndpoint(_))), "{wrong:?}");
}

#[tokio::test]
async fn others_with_the_same_name_end_the_bootstrap() {
    let (_, address) = serve(Some("3"), &[("2", "b=http://b:1"), ("3", "b=http://c:1")]).await;
    let joined = join_as(&format!("{address}/token"), "", 1, "a=http://a:1").await;
    assert_eq!(joined, Err(UrlError::DuplicateName));
}

#[tokio::test]
async fn an_interrupted_member_resumes_while_the_cluster_is_incomplete() {
    let (service, address) = serve(Some("2"), &[("1", "a=http://a:1")]).await;
    let url = format!("{address}/moved/");
    let second = async {
        while !service
            .lock()
            .requests
            .iter()
            .any(|uri| uri.contains("wait=true"))
        {
            sleep(Duration::from_millis(10)).await;
        }
        join_as(&url, "", 2, "b=http://b:1").await
    };
    let cluster = || Ok("a=http://a:1,b=http://b:1".to_owned());
    assert_eq!(
        tokio::join!(join_as(&url, "", 1, "a=http://a:1"), second),
        (cluster(), cluster())
    );
}

#[tokio::test]
async fn the_proxy_gets_every_request_even_for_loopback() {
    // The mock is the proxy; nothing listens at the URL.
    let (url, own) = ("http://127.0.0.1:1/token", "a=http://a:1");
    let (service, address) = serve(Some("1"), &[]).await;
    let proxy = address.trim_start_matches("http://");
    assert_eq!(join_as(url, proxy, 1, own).await, Ok(own.to_owned()));
    assert!(
        service
            .lock()
            .requests
            .iter()
            .all(|uri| uri.starts_with(url))
    );
    let rejected = join_as(url, "socks5://127.0.0.1:1", 1, own).await;
    assert!(
        matches!(rejected, Err(UrlError::BadProxy(_))),
        "{rejected:?}"
    );
}
