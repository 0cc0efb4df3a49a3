//! Draining a member before its removal.

use super::*;

#[tokio::test]
async fn drained_clients_can_reconnect_later() {
    let serving = serving(9);
    let address = clients(&serving, BOTH, true, None, endpoints(Fake::default()));
    let mut open = TcpStream::connect(address).await.unwrap();
    let keep_open = b"GET /version HTTP/1.1\r\nHost: h\r\n\r\n";
    open.write_all(keep_open).await.unwrap();
    assert!(open.read(&mut [0; 4096]).await.unwrap() > 0);
    serving.shutdown.start_drain();
    assert_eq!(open.read(&mut [0]).await.unwrap(), 0, "it is closed");
    // The request may be there before the server looks at the connection.
    for _ in 0..50 {
        assert!(!is_ok(&plain_exchange(address, GET_VERSION).await));
    }
    serving.shutdown.end_drain();
    assert!(is_ok(&plain_exchange(address, GET_VERSION).await));
}

#[tokio::test]
async fn only_its_own_cluster_can_drain_a_member() {
    let member = Fake::default();
    let endpoints = peer_endpoints(member.clone());
    const OWN: &str = "cdf818194e3a8c32";
    for (method, path, cluster, status, done) in [
        ("GET", "", "", 405, 0),
        ("POST", "", "7b", 412, 0),
        ("POST", "/x", OWN, 404, 0),
        ("POST", "x", OWN, 404, 0),
        ("POST", "", OWN, 200, -1),
        ("POST", "/17", OWN, 200, 17),
    ] {
        let request = Request::builder()
            .method(method)
            .uri(format!("/members/farewell{path}"))
            .header("x-etcd-cluster-id", cluster);
        let request = request.body(Empty::<Bytes>::new()).unwrap();
        let response = ask_peer(&endpoints, request).await;
        assert_eq!(response.status(), status, "{method} {path} {cluster}");
        assert_eq!(member.alarm.load(Ordering::Relaxed), done);
    }
}
