//! Handshakes that begin while another thread reloads the files.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use crate::tls::files::{RELOAD_TIMEOUT, Watched};

/// Changes the file, and calls `beside` while another thread is in `reload`.
fn during(files: &Watched, path: &Path, reload: impl FnOnce() + Send, beside: impl FnOnce()) {
    let longer = fs::read_to_string(path).unwrap_or_default() + "x";
    fs::write(path, longer).unwrap();
    let (begin, begun) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            files.check(|| {
                begin.send(()).unwrap();
                reload();
            });
        });
        begun.recv().unwrap();
        beside();
    });
}

#[test]
fn a_handshake_waits_for_a_reload_unless_that_has_timed_out() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("server.crt");
    let files = Watched::new(vec![path.clone()]);
    let check = || files.check(|| panic!("the files are reloaded twice"));
    // The second round shows that handshakes wait again after a timeout.
    for _ in 0..2 {
        let is_reloaded = AtomicBool::new(false);
        let slow = || {
            thread::sleep(RELOAD_TIMEOUT / 5);
            is_reloaded.store(true, Ordering::Relaxed);
        };
        during(&files, &path, slow, || {
            let start = Instant::now();
            check();
            assert!(is_reloaded.load(Ordering::Relaxed) || start.elapsed() >= RELOAD_TIMEOUT);
        });

        let (resume, resumed) = mpsc::channel::<()>();
        let hanging = move || assert!(resumed.recv().is_err());
        during(&files, &path, hanging, || {
            let (start, _resume) = (Instant::now(), resume);
            (0..100).for_each(|_| check());
            assert!(start.elapsed() < RELOAD_TIMEOUT * 50);
        });
    }
}
