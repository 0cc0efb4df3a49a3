//! Sets failpoints like gofail, the library in etcd's test builds: at startup by the environment
//! variable `GOFAIL_FAILPOINTS` (`NAME=TERMS;…`), later by HTTP requests to the address in
//! `GOFAIL_HTTP`.
//!
//! | request | effect |
//! |---|---|
//! | `GET /` | lists all names with their terms |
//! | `PUT /NAME` with terms as body | sets a failpoint |
//! | `GET /NAME`, `GET /NAME/count` | its terms; how often it was hit since they were set |
//! | `DELETE /NAME` | turns it off |
//!
//! Terms are `panic`, which ends the process like `kill -9`, or `sleep("1s")`. The server has its
//! own threads, so that it responds whatever the failpoints do to others.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use http::StatusCode;
use nix::sys::signal::{Signal, raise};
use parking_lot::Mutex;

use super::NAMES;
use crate::go::parse_duration;

/// Maximum size of a request.
const REQUEST_BYTES_MAX: u64 = 16 << 10;

/// The failpoints that are on.
static SET: Mutex<BTreeMap<&str, Setting>> = Mutex::new(BTreeMap::new());

struct Setting {
    terms: String,
    action: Action,
    hits: u64,
}

#[derive(Clone, Copy)]
enum Action {
    Kill,
    Sleep(Duration),
}

/// Marks the place of a failpoint.
pub fn hit(name: &'static str) {
    let action = SET.lock().get_mut(name).map(|setting| {
        setting.hits += 1;
        setting.action
    });
    match action {
        None => {}
        Some(Action::Kill) => {
            eprintln!("failpoint {name} ends the process");
            let _ = raise(Signal::SIGKILL);
        }
        // Inside an async task, this moves the other tasks to another thread.
        Some(Action::Sleep(duration)) => {
            tokio::task::block_in_place(|| std::thread::sleep(duration));
        }
    }
}

/// Lets tests set failpoints.
#[cfg(feature = "failpoints")]
pub fn start() -> Result<(), String> {
    tracing::warn!("this build has failpoints, which can end the process: use it for tests only");
    let variable = |name| std::env::var(name).unwrap_or_default();
    for setting in variable("GOFAIL_FAILPOINTS").split_terminator(';') {
        let (name, terms) = setting.split_once('=').unwrap_or((setting, ""));
        set(&mut SET.lock(), name, terms).map_err(|error| format!("GOFAIL_FAILPOINTS: {error}"))?;
    }
    let address = variable("GOFAIL_HTTP");
    if !address.is_empty() {
        let listener = TcpListener::bind(&address);
        let listener = listener.map_err(|error| format!("GOFAIL_HTTP={address}: {error}"))?;
        std::thread::spawn(move || serve(&listener));
    }
    Ok(())
}

/// Prints the authority of a request as Go's HTTP library does; etcd's tests check their `etcdctl`
/// by it.
#[cfg(feature = "failpoints")]
pub fn show_authority(uri: &http::Uri) {
    let wanted = std::env::var("GODEBUG").is_ok_and(|value| value.contains("http2debug=2"));
    if let (true, Some(authority)) = (wanted, uri.authority()) {
        let name = r#"http2: decoded hpack field header field ":authority""#;
        // In one write, because log lines go to the same output.
        let line = format!("{name} = {:?}\n", authority.as_str());
        let _ = io::stderr().write_all(line.as_bytes());
    }
}

fn serve(listener: &TcpListener) {
    for connection in listener.incoming().flatten() {
        // A broken connection only concerns its client.
        std::thread::spawn(move || respond(&connection));
    }
}

fn respond(mut connection: &TcpStream) -> io::Result<()> {
    let mut request = BufReader::new(connection.take(REQUEST_BYTES_MAX));
    let mut head = String::new();
    // An empty line ends it.
    while request.read_line(&mut head)? > "\r\n".len() {}
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let length = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let length = length.and_then(|(_, value)| value.trim().parse().ok());
    let mut terms = String::new();
    request
        .take(length.unwrap_or(0))
        .read_to_string(&mut terms)?;
    let mut words = head.split(' ');
    let method = words.next().unwrap_or_default();
    let name = words.next().unwrap_or_default().trim_start_matches('/');

    // Locked until the response has been sent, because a failpoint may end the process.
    let mut settings = SET.lock();
    let (status, text) = match method {
        "GET" => match get(&settings, name) {
            Some(text) => (StatusCode::OK, text),
            None => (StatusCode::NOT_FOUND, format!("{name:?} is not set")),
        },
        "PUT" => match set(&mut settings, name, &terms) {
            Ok(()) => (StatusCode::NO_CONTENT, String::new()),
            Err(error) => (StatusCode::BAD_REQUEST, error),
        },
        "DELETE" => match settings.remove(name) {
            Some(_) => (StatusCode::NO_CONTENT, String::new()),
            None => (StatusCode::BAD_REQUEST, format!("{name:?} is not set")),
        },
        _ => (StatusCode::METHOD_NOT_ALLOWED, String::new()),
    };
    write!(
        connection,
        "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{text}"
    )
}

fn get(settings: &BTreeMap<&str, Setting>, path: &str) -> Option<String> {
    if path.is_empty() {
        let terms = |name| settings.get(name).map_or("", |setting| &setting.terms);
        return Some(
            NAMES
                .map(|name| format!("{name}={}\n", terms(name)))
                .concat(),
        );
    }
    match path.strip_suffix("/count") {
        Some(name) => settings.get(name).map(|setting| setting.hits.to_string()),
        None => settings.get(path).map(|setting| setting.terms.clone()),
    }
}

fn set(settings: &mut BTreeMap<&str, Setting>, name: &str, terms: &str) -> Result<(), String> {
    let known = NAMES.into_iter().find(|known| *known == name);
    let known = known.ok_or_else(|| format!("there is no failpoint {name:?}"))?;
    let action =
        parse(terms).ok_or_else(|| format!(r#"{terms:?} is neither panic nor sleep("1s")"#))?;
    let terms = terms.to_owned();
    settings.insert(
        known,
        Setting {
            terms,
            action,
            hits: 0,
        },
    );
    Ok(())
}

fn parse(terms: &str) -> Option<Action> {
    if terms == "panic" {
        return Some(Action::Kill);
    }
    let duration = terms.strip_prefix("sleep(\"")?.strip_suffix("\")")?;
    let nanoseconds = parse_duration(duration).ok()?.try_into().ok()?;
    Some(Action::Sleep(Duration::from_nanos(nanoseconds)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use super::*;

    const OTHER_PROCESS: &str = "FAILPOINTS_TEST";

    fn request(address: &str, method_and_path: &str, body: &str) -> String {
        let mut connection = TcpStream::connect(address).unwrap();
        let length = body.len();
        let request =
            format!("{method_and_path} HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{body}");
        connection.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        response
    }

    /// Runs itself in another process, which prints its address.
    #[test]
    fn a_failpoint_ends_the_process_after_the_response() {
        if std::env::var_os(OTHER_PROCESS).is_some() {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            println!("\naddress {}", listener.local_addr().unwrap());
            std::thread::spawn(move || serve(&listener));
            loop {
                hit("raftBeforeSave");
            }
        }
        let name = "failpoint::gofail::tests::a_failpoint_ends_the_process_after_the_response";
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name, "--nocapture"])
            .env(OTHER_PROCESS, "1")
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let address = lines.find_map(|line| Some(line.ok()?.strip_prefix("address ")?.to_owned()));
        let address = address.unwrap();
        for (method_and_path, body, expected) in [
            ("PUT /raftBeforeSave", r#"sleep("1ms")"#, "204"),
            ("GET /raftBeforeSave/count", "", "200"),
            ("DELETE /raftBeforeSave", "", "204"),
            ("DELETE /raftBeforeSave", "", "400"),
            ("GET /raftBeforeSave", "", "404"),
            ("PUT /raftBeforeSave", "explode", "400"),
            ("PUT /raftBeforeSave", r#"sleep("soon")"#, "400"),
            ("PUT /raftBeforeLunch", "panic", "400"),
            ("POST /raftBeforeSave", "panic", "405"),
            ("PUT /raftAfterSave", r#"sleep("1s")"#, "204"),
        ] {
            let response = request(&address, method_and_path, body);
            assert_eq!(response.split(' ').nth(1), Some(expected), "{response}");
        }
        let all = request(&address, "GET /", "");
        assert!(all.contains("\nraftBeforeSave=\n"), "{all}");
        assert!(all.contains("\nraftAfterSave=sleep(\"1s\")\n"), "{all}");

        let response = request(&address, "PUT /raftBeforeSave", "panic");
        assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
        assert_eq!(process.wait().unwrap().signal(), Some(libc::SIGKILL));
    }
}
