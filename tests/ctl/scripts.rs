//! What scripts for upstream's `etcdctl` rely on.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use etcd_harness::{Member, Running};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::{Options, ensure, words};

const WAIT_MAX: Duration = Duration::from_secs(60);

fn etcdctl(options: &Options, endpoint: &str, line: &str) -> Command {
    let mut command = Command::new(&options.etcdctl);
    command.args(["--command-timeout=60s", "--endpoints", endpoint]);
    command.args(line.split(' '));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn start(command: &mut Command, input: &str) -> Result<Child, String> {
    let mut child = command.spawn().map_err(words)?;
    let stdin = child.stdin.as_mut().ok_or("no input")?;
    stdin.write_all(input.as_bytes()).map_err(words)?;
    Ok(child)
}

fn run(command: &mut Command, input: &str) -> Result<Output, String> {
    start(command, input)?.wait_with_output().map_err(words)
}

fn succeed(command: &mut Command, input: &str) -> Result<String, String> {
    let output = run(command, input)?;
    ensure(output.status.success(), || {
        format!("{command:?}: {output:?}")
    })?;
    String::from_utf8(output.stdout).map_err(words)
}

fn until(what: &str, is_so: impl Fn() -> Result<bool, String>) -> Result<(), String> {
    let deadline = Instant::now() + WAIT_MAX;
    while !is_so()? {
        ensure(Instant::now() < deadline, || {
            format!("timed out waiting for {what}")
        })?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Exit statuses and warnings.
pub fn statuses(options: &Options) -> Result<String, String> {
    let member = Member::start_binary(&options.server, &[]);
    let file = member.data_dir().join(OsStr::from_bytes(b"caf\xe9.db"));
    succeed(
        etcdctl(options, &member.endpoint, "snapshot save").arg(&file),
        "",
    )?;
    let mut wrong =
        Vec::from_iter((!file.exists()).then(|| "the snapshot has another name".to_owned()));
    let add_taken = format!("member add n --peer-urls=http://{}", member.endpoint);
    let cases = [
        ("txn", "\ndel k\n\n\n", 0, ""),
        ("txn", "\ndel k\n\n", 3, "Error: EOF\n"),
        ("txn", "\nput k v", 3, "Error: EOF\n"),
        ("watch -i", "watch k --", 3, "EOF"),
        ("watch -i", "watch a\rwatch b\r", 3, "line endings"),
        ("auth e", "", 1, "root user does not exist"),
        (&add_taken, "", 1, "would lose quorum"),
        (
            "member add n --peer-urls=http://member.invalid:2380",
            "",
            0,
            "Warning: the cluster will have no quorum",
        ),
    ];
    for (line, input, code, text) in cases {
        let output = run(&mut etcdctl(options, &member.endpoint, line), input)?;
        let said = String::from_utf8_lossy(&output.stderr);
        if output.status.code() != Some(code)
            || !said.contains(text)
            || said.is_empty() != text.is_empty()
        {
            wrong.push(format!("{line} with {input:?}: {output:?}"));
        }
    }
    ensure(wrong.is_empty(), || wrong.join("\n"))?;
    Ok(format!("{} commands", cases.len()))
}

/// A holder survives a restart, and ends when its key is deleted or its member stays silent.
pub fn lost_locks(options: &Options) -> Result<String, String> {
    let mut member = Member::start_binary(&options.server, &[]);
    let endpoint = member.endpoint.clone();
    let hold = |line: &str| {
        let mut holder = Running(start(&mut etcdctl(options, &endpoint, line), "")?);
        let output = holder.0.stdout.as_mut().ok_or("no output")?;
        output.read_exact(&mut [0]).map_err(words)?;
        Ok::<_, String>(holder)
    };
    let ends_with = |holder: Running, code: i32| {
        let holder = std::cell::RefCell::new(holder);
        let status = || holder.borrow_mut().0.try_wait().map_err(words);
        until("the end of a holder", || Ok(status()?.is_some()))?;
        let status = status()?;
        ensure(status.and_then(|it| it.code()) == Some(code), || {
            format!("{status:?} instead of {code}")
        })
    };
    // `yes` blocks once the pipe is full.
    let mut holders = [
        (hold("lock --ttl=600 held/a yes")?, 5),
        (hold("lock --ttl=600 held/b")?, 1),
        (hold("elect held/c proposal")?, 1),
    ];
    member.terminate();
    member.restart();
    let silenced = hold("lock --ttl=3 other yes")?;
    for (holder, _) in &mut holders {
        let status = holder.0.try_wait().map_err(words)?;
        ensure(status.is_none(), || format!("{status:?} after a restart"))?;
    }
    succeed(&mut etcdctl(options, &endpoint, "del held/ --prefix"), "")?;
    for (holder, code) in holders {
        ends_with(holder, code)?;
    }
    let mut killed = hold("lock killed yes")?;
    killed.0.kill().map_err(words)?;
    killed.0.wait().map_err(words)?;
    let output = std::cell::RefCell::new(killed.0.stdout.take().ok_or("no output")?);
    until("the end of a killed holder's command", || {
        let read = output.borrow_mut().read(&mut vec![0; 1 << 16]);
        Ok(read.map_err(words)? == 0)
    })?;
    member.signal(Signal::SIGSTOP);
    ends_with(silenced, 5)?;
    Ok("5 holders".to_owned())
}

/// Forwards one connection to a member, and counts the bytes of its responses.
fn counting_relay(member: &Member) -> Result<(String, Arc<AtomicUsize>), String> {
    let listener = TcpListener::bind("127.0.0.1:0").map_err(words)?;
    let address = listener.local_addr().map_err(words)?.to_string();
    let count = Arc::new(AtomicUsize::new(0));
    let (endpoint, counted) = (member.endpoint.clone(), count.clone());
    std::thread::spawn(move || -> std::io::Result<()> {
        let (mut client, _) = listener.accept()?;
        let mut server = TcpStream::connect(endpoint)?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        let mut buffer = vec![0; 1 << 16];
        while let length @ 1.. = server.read(&mut buffer)? {
            client.write_all(&buffer[..length])?;
            counted.fetch_add(length, Ordering::Relaxed);
        }
        Ok(())
    });
    Ok((address, count))
}

/// A watch goes on receiving events while nobody reads its output.
pub fn unread_watch(options: &Options) -> Result<String, String> {
    // Together, several times the window of HTTP/2.
    const EVENTS: usize = 12;
    const VALUE_BYTES: usize = 1 << 20;
    let member = Member::start_binary(&options.server, &[]);
    for _ in 0..EVENTS {
        succeed(
            &mut etcdctl(options, &member.endpoint, "put k"),
            &"v".repeat(VALUE_BYTES),
        )?;
    }
    for (line, input) in [("watch k --rev=1", ""), ("watch -i", "watch k --rev=1\n")] {
        let (relay, received) = counting_relay(&member)?;
        let _watch = Running(start(&mut etcdctl(options, &relay, line), input)?);
        until(line, || {
            Ok(received.load(Ordering::Relaxed) > EVENTS * VALUE_BYTES)
        })?;
    }
    Ok(format!("{EVENTS} events"))
}

/// A mirror survives a compaction during its initial copy.
pub fn compacted_mirror(options: &Options) -> Result<String, String> {
    // More than one page.
    const KEYS: usize = 1001;
    const LARGE_BYTES: usize = 1 << 20;
    let member = Member::start_binary(&options.server, &["--max-txn-ops=2000"]);
    let target = Member::start_binary(&options.server, &["--unsafe-no-fsync"]);
    let at_source =
        |line, input: &str| succeed(&mut etcdctl(options, &member.endpoint, line), input);
    let has = |key| {
        succeed(
            etcdctl(options, &target.endpoint, "get --keys-only").arg(key),
            "",
        )
        .map(|found| !found.is_empty())
    };
    let puts: Vec<_> = (0..KEYS).map(|key| format!("put {key:04} v")).collect();
    at_source("txn", &format!("\n{}\n\n\n", puts.join("\n")))?;
    at_source("put old", &"v".repeat(LARGE_BYTES))?;

    let (relay, received) = counting_relay(&member)?;
    let mut command = etcdctl(options, &relay, "make-mirror --keepalive-timeout=60s");
    let _mirror = Running(start(command.arg(&target.endpoint), "")?);
    let has_received = |bytes| Ok(received.load(Ordering::Relaxed) > bytes);
    let signal = |signal| kill(Pid::from_raw(target.pid() as i32), signal).map_err(words);
    until("the first page", || has_received(KEYS))?;
    signal(Signal::SIGSTOP)?;
    at_source("put new", &"v".repeat(LARGE_BYTES))?;
    until("the last page and the event", || {
        has_received(2 * LARGE_BYTES)
    })?;
    at_source("put newest v", "")?;
    at_source("compaction --physical 5", "")?;
    signal(Signal::SIGCONT)?;
    for key in ["0000", "1000", "old", "new", "newest"] {
        until(key, || has(key))?;
    }
    Ok(format!("{KEYS} keys"))
}
