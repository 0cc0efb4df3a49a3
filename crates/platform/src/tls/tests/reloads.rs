//! Handshakes that begin while another thread checks the files.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Instant;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::sync::oneshot;

use crate::tls::files::{RELOAD_TIMEOUT, Watched};

#[tokio::test]
async fn handshakes_share_a_check_that_begins_after_them() {
    let files = Watched::new(vec!["server.crt".into()]);
    let ((begin, begun), (resume, resumed)) = (oneshot::channel(), mpsc::channel::<()>());
    let start = Instant::now();
    let mut first = pin!(files.check_in_background(move || {
        begin.send(()).unwrap();
        resumed.recv().unwrap_err();
    }));
    assert!(first.as_mut().now_or_never().is_none());
    begun.await.unwrap();

    let checks = Arc::new(AtomicUsize::new(0));
    let mut others = pin!(join_all((0..20).map(|_| {
        let checks = checks.clone();
        files.check_in_background(move || _ = checks.fetch_add(1, Ordering::Relaxed))
    })));
    assert!(others.as_mut().now_or_never().is_none());
    drop(resume);
    others.await;
    assert!(checks.load(Ordering::Relaxed) == 1 || start.elapsed() >= RELOAD_TIMEOUT);
}

#[tokio::test]
async fn no_handshake_waits_for_a_check_that_has_timed_out() {
    let files = Watched::new(vec!["server.crt".into()]);
    let (resume, resumed) = mpsc::channel::<()>();
    files.check_in_background(move || _ = resumed.recv()).await;
    assert!(files.check_in_background(|| ()).now_or_never().is_some());

    drop(resume);
    let (start, (check, checked)) = (Instant::now(), mpsc::channel());
    while checked.try_recv().is_err() {
        assert!(start.elapsed() < 60 * RELOAD_TIMEOUT, "no further check");
        let check = check.clone();
        files.check_in_background(move || _ = check.send(())).await;
    }
}
