//! Ports for the servers of tests, which run in several processes at once.

use std::net::TcpStream;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};

/// Ports below the ephemeral range, any of which might be taken by a connection.
const PORTS: Range<u16> = 20_000..32_000;
/// Reservations that a process holds. Each takes a file descriptor, so the oldest end early.
const RESERVATIONS_MAX: usize = 256;

/// A port without a listener, which no other test gets, even while its server restarts.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    static RESERVATIONS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());
    let begin = std::process::id().wrapping_mul(61) as u16;
    for _ in PORTS {
        let step = begin.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = PORTS.start + step % (PORTS.end - PORTS.start);
        // Like a port, an abstract socket belongs to the network namespace and ends with its
        // process.
        let name =
            SocketAddr::from_abstract_name(format!("etcd-test-port-{port}")).expect("a name");
        // Binding the port would not do: a child that another thread is spawning could inherit the
        // listener.
        if let Ok(reservation) = UnixDatagram::bind_addr(&name)
            && TcpStream::connect(("127.0.0.1", port)).is_err()
        {
            let mut reservations = RESERVATIONS.lock().expect("reservations");
            if reservations.len() == RESERVATIONS_MAX {
                reservations.remove(0);
            }
            reservations.push(reservation);
            return port;
        }
    }
    panic!("every port of {PORTS:?} is taken");
}
