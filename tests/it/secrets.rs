//! Passwords, tokens and keys are not written anywhere, and failed logins are logged without
//! flooding the log.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::{Member, free_port};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

const FIRST_PASSWORD: &str = "password-one";
const SECOND_PASSWORD: &str = "password-two";
const WRONG_PASSWORD: &str = "password-three";
const INVALID_TOKEN: &str = "invalidtokentext.7";
/// Set by options.
const OPTION_PASSWORD: &str = "password-four";

struct Root {
    auth: AuthClient<Channel>,
    kv: KvClient<Channel>,
}

impl Root {
    async fn log_in(&mut self, password: &str) -> Result<String, Code> {
        let request = pb::AuthenticateRequest {
            name: "root".to_owned(),
            password: password.to_owned(),
        };
        let response = self.auth.authenticate(request).await;
        response
            .map(|response| response.into_inner().token)
            .map_err(|status| status.code())
    }

    async fn read(&mut self, token: &str) -> Result<(), Code> {
        let mut request = Request::new(pb::RangeRequest {
            key: "k".into(),
            ..pb::RangeRequest::default()
        });
        request
            .metadata_mut()
            .insert("token", token.parse().expect("token"));
        self.kv
            .range(request)
            .await
            .map(drop)
            .map_err(|status| status.code())
    }
}

/// Makes every kind of request that contains a secret. Returns the tokens.
async fn use_secrets(endpoint: &str) -> [String; 2] {
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).expect("endpoint");
    let channel = endpoint
        .timeout(Duration::from_secs(60))
        .connect()
        .await
        .expect("connect");
    let mut root = Root {
        auth: AuthClient::new(channel.clone()),
        kv: KvClient::new(channel),
    };
    let user = pb::AuthUserAddRequest {
        name: "root".to_owned(),
        password: FIRST_PASSWORD.to_owned(),
        ..pb::AuthUserAddRequest::default()
    };
    root.auth.user_add(user).await.expect("user");
    let role = pb::AuthUserGrantRoleRequest {
        user: "root".to_owned(),
        role: "root".to_owned(),
    };
    root.auth.user_grant_role(role).await.expect("role");
    root.auth
        .auth_enable(pb::AuthEnableRequest {})
        .await
        .expect("enabled");

    let first = root.log_in(FIRST_PASSWORD).await.expect("login");
    assert_eq!(root.read(&first).await, Ok(()));
    let mut change = Request::new(pb::AuthUserChangePasswordRequest {
        name: "root".to_owned(),
        password: SECOND_PASSWORD.to_owned(),
        ..pb::AuthUserChangePasswordRequest::default()
    });
    change
        .metadata_mut()
        .insert("token", first.parse().expect("token"));
    root.auth
        .user_change_password(change)
        .await
        .expect("password");
    let second = root.log_in(SECOND_PASSWORD).await.expect("login");
    for _ in 0..5 {
        assert_eq!(
            root.log_in(WRONG_PASSWORD).await,
            Err(Code::InvalidArgument)
        );
    }
    for token in [&first, INVALID_TOKEN] {
        assert_eq!(root.read(token).await, Err(Code::Unauthenticated));
    }
    [first, second]
}

fn assert_absent(secrets: &[&str], text: &[u8], place: &Path) {
    // Most of a WAL segment is zeros.
    let used: Vec<_> = text.chunks(4096).filter(|it| **it != [0; 4096]).collect();
    let used = used.concat();
    let text = String::from_utf8_lossy(&used);
    for secret in secrets {
        let is_here = text.contains(secret);
        assert!(!is_here, "{secret} is in {}", place.display());
    }
}

/// What any client that reaches the port can read.
fn get(endpoint: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(endpoint).expect("connection");
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n"
    )
    .expect("request");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("response");
    text
}

#[test]
fn no_secret_is_logged_or_exposed() {
    let mut member = Member::start(&[
        "--log-level=debug",
        "--bcrypt-cost=4",
        "--warning-apply-duration=1ns",
        "--warning-unary-request-duration=1ns",
        &format!("--discovery-password={OPTION_PASSWORD}"),
        &format!("--cors=http://me:{OPTION_PASSWORD}@web.example:80"),
    ]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let [first, second] = runtime.block_on(use_secrets(&member.endpoint));
    let variables = get(&member.endpoint, "/debug/vars");
    assert!(
        variables.contains("--discovery-password=***"),
        "{variables}"
    );
    assert_absent(
        &[OPTION_PASSWORD],
        variables.as_bytes(),
        Path::new("/debug/vars"),
    );
    member.terminate();

    let log = member.log();
    let passwords = [
        FIRST_PASSWORD,
        SECOND_PASSWORD,
        WRONG_PASSWORD,
        OPTION_PASSWORD,
    ];
    assert_absent(&passwords, log.as_bytes(), Path::new("the log"));
    assert_absent(
        &[&first, &second, INVALID_TOKEN],
        log.as_bytes(),
        Path::new("the log"),
    );
    let mut directories = vec![member.data_dir()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).expect("directory") {
            let path = entry.expect("entry").path();
            if path.is_dir() {
                directories.push(path)
            } else {
                assert_absent(&passwords, &std::fs::read(&path).expect("file"), &path)
            }
        }
    }

    let failures: Vec<_> = log
        .lines()
        .filter(|line| line.contains("failed to authenticate a user"))
        .collect();
    assert_eq!(failures.len(), 1, "{failures:?}");
    assert!(
        failures[0].contains(r#""remote-addr":"127.0.0.1:"#),
        "{failures:?}"
    );
    assert!(
        failures[0].contains(r#""user-name":"root""#),
        "{failures:?}"
    );
}

/// What a program prints that is given a key in this form, and what the unit's status says.
fn say(program: &str, args: &[&str], key: &str) -> String {
    let directory = tempfile::tempdir().expect("directory");
    let socket = directory.path().join("notify");
    let notified = UnixDatagram::bind(&socket).expect("socket");
    notified.set_nonblocking(true).expect("socket");
    let output = Command::new(program)
        .args(args)
        .env("ETCD_KEY_FILE", key)
        .env("ETCDCTL_KEY", key)
        .env("NOTIFY_SOCKET", &socket)
        .current_dir(directory.path())
        .output()
        .expect("program");
    assert!(!output.status.success(), "{output:?}");
    let mut text = String::from_utf8_lossy(&output.stderr).into_owned();
    text += &String::from_utf8_lossy(&output.stdout);
    let mut message = [0; 64 << 10];
    while let Ok(length) = notified.recv(&mut message) {
        text += &String::from_utf8_lossy(&message[..length]);
    }
    text
}

#[test]
fn a_key_that_cannot_be_read_is_not_quoted() {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("certificate");
    let directory = tempfile::tempdir().expect("directory");
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).expect("file");
        path.display().to_string()
    };
    let cert = write("cert", &made.cert.pem());
    let key = made.signing_key.serialize_pem();
    let body: String = key.lines().filter(|line| !line.starts_with('-')).collect();
    let numbers: Vec<_> = body.bytes().take(6).map(|byte| byte.to_string()).collect();
    let numbers = numbers.join(", ");
    let broken = write("key", &key.replace('\n', "\\n").replace("-----END", ""));
    let cert = [format!("--cert-file={cert}"), format!("--cert={cert}")];
    let url = format!("127.0.0.1:{}", free_port());
    let listen = format!("--listen-client-urls=https://{url}");
    let advertise = format!("--advertise-client-urls=https://{url}");
    let endpoint = format!("--endpoints=https://{url}");
    let member = [cert[0].as_str(), "--data-dir=data", &listen, &advertise];
    let client = [cert[1].as_str(), &endpoint, "get", "k"];
    for (text, reason) in [
        (
            say(env!("CARGO_BIN_EXE_etcd"), &member, &broken),
            "PEM data in key input",
        ),
        (
            say(env!("CARGO_BIN_EXE_etcdctl"), &client, &broken),
            "PEM data in key input",
        ),
        // The key itself instead of the name of its file.
        (
            say(env!("CARGO_BIN_EXE_etcd"), &member, &key),
            "open (file contents",
        ),
        (
            say(
                env!("CARGO_BIN_EXE_etcd"),
                &["config", "show", "--log-level=loud"],
                &key,
            ),
            "key-file = \"***",
        ),
        (
            say(env!("CARGO_BIN_EXE_etcdctl"), &client, &key),
            "open (file contents",
        ),
    ] {
        assert!(text.contains(reason), "{text}");
        assert_absent(&[&body[..12], &numbers], text.as_bytes(), Path::new(&text));
    }
}

/// Commands name their endpoints, and some write a login into them.
#[test]
fn etcdctl_prints_no_password_of_an_endpoint() {
    let endpoint = format!("http://me:{OPTION_PASSWORD}@127.0.0.1:{}", free_port());
    for command in [
        ["endpoint", "health"],
        ["endpoint", "status"],
        ["endpoint", "hashkv"],
        ["defrag", "--debug"],
        ["get", "k"],
        ["doctor", "--write-out=json"],
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_etcdctl"))
            .args(command)
            .arg("--command-timeout=100ms")
            .env("ETCDCTL_ENDPOINTS", &endpoint)
            .output()
            .expect("etcdctl");
        let text = [output.stdout, output.stderr].concat();
        assert!(!text.is_empty(), "{command:?}");
        assert_absent(&[OPTION_PASSWORD], &text, Path::new(&command.join(" ")));
    }
}

#[test]
fn a_watch_ends_with_the_password_that_opened_it() {
    let member = Member::start(&["--bcrypt-cost=4"]);
    for line in [
        "user add root:old",
        "user grant-role root root",
        "auth enable",
    ] {
        member.ctl(line).expect_success();
    }
    let request = |path: &str, token: &str, body: &str| {
        let bytes = body.len();
        format!("POST /v3/{path} HTTP/1.0\r\n{token}Content-Length: {bytes}\r\n\r\n{body}")
    };
    let post = |request: String| {
        let (head, body) = crate::http::exchange(&member.endpoint, &request);
        assert!(head[0].ends_with("200 OK"), "{body}");
        serde_json::from_str::<serde_json::Value>(&body).expect("JSON")
    };
    let login = post(request(
        "auth/authenticate",
        "",
        r#"{"name":"root","password":"old"}"#,
    ));
    let token = format!(
        "Authorization: {}\r\n",
        login["token"].as_str().expect("token")
    );
    let mut watch = TcpStream::connect(&member.endpoint).expect("connect");
    watch
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("timeout");
    let create = request("watch", &token, r#"{"create_request":{"key":"aw=="}}"#);
    watch.write_all(create.as_bytes()).expect("send");
    let mut read_until = |ends: &[&str]| {
        let mut text = String::new();
        while !ends.iter().any(|end| text.contains(end)) {
            let mut byte = [0];
            watch.read_exact(&mut byte).expect(&text);
            text.push(char::from(byte[0]));
        }
        text
    };
    read_until(&["\"created\""]);
    post(request(
        "auth/user/changepw",
        &token,
        r#"{"name":"root","password":"new"}"#,
    ));
    member.ctl("--user=root:new put k v").expect_success();
    let rest = read_until(&["\"events\"", "log in and watch again"]);
    assert!(!rest.contains("\"events\""), "{rest}");
}
