//! The global flags, the `ETCDCTL_*` variables, and the client they configure.
//!
//! The environment is read when a client is created, not earlier: commands that compute their
//! deadline before that ignore `ETCDCTL_COMMAND_TIMEOUT`, and commands without a client ignore the
//! environment entirely. This is etcd's behaviour, and scripts rely on it.

use super::print::{Display, Format, eprint};
use super::{local_member, prompt};
use clap::ValueEnum;
use etcd_base::go::GoDuration;
use etcd_base::secrets::without_secrets;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Flag, FlagKind, FlagValue, Flags, Invocation};
use etcd_client::{
    Client, ClientConfig, Credentials, Deadline, Endpoint, TlsOptions, discover_endpoints,
};
use etcd_config::{secret, without_password};
use etcd_platform::logging::{Line, Logger};
use etcd_platform::net::{ForwardProxies, HttpClient, HttpOptions, Resolver};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;
use tokio::time::Instant;

/// Help refers to `etcdctl options` for the global flags.
const fn hidden<const N: usize>(mut flags: [Flag; N]) -> [Flag; N] {
    let mut at = 0;
    while at < N {
        flags[at].hidden = true;
        at += 1;
    }
    flags
}

/// The format of the output.
pub(crate) const WRITE_OUT: Flag = Flag::text(
    "write-out",
    "output format: fields, json, protobuf, simple or table",
)
.short('w')
.or("simple")
.offering(&["fields", "json", "protobuf", "simple", "table"]);

pub(crate) static FLAGS: [Flag; 21] = hidden([
    Flag::list("endpoints", "server endpoints, separated by commas").or("127.0.0.1:2379"),
    Flag::bool("debug", "print the settings in effect to stderr"),
    WRITE_OUT,
    Flag::bool("hex", "print bytes and IDs in hexadecimal"),
    Flag::duration(
        "dial-timeout",
        "timeout for authentication and for the first connection (at least 10s for the latter), 0s to disable",
    ).or("2s"),
    Flag::duration("command-timeout", "timeout for short-running commands").or("5s"),
    Flag::duration(
        "keepalive-time",
        "idle time before a keepalive ping on a connection in use, 0 for no pings",
    )
    .or("2s"),
    Flag::duration(
        "keepalive-timeout",
        "time to wait for a keepalive response before closing the connection",
    )
    .or("6s"),
    Flag::int(
        "max-request-bytes",
        "maximum request size in bytes, 0 for 2 MiB",
    ),
    Flag::int(
        "max-recv-bytes",
        "maximum response size in bytes, 0 for 2 GiB",
    ),
    Flag::bool(
        "insecure-transport",
        "do not use TLS unless an endpoint or a certificate requires it",
    )
    .or("true"),
    Flag::bool(
        "insecure-discovery",
        "accept endpoints without TLS from DNS discovery",
    )
    .or("true"),
    Flag::bool(
        "insecure-skip-tls-verify",
        "skip verification of server certificates (for testing only)",
    ),
    Flag::text("cert", "client certificate file"),
    Flag::text("key", "key file of the client certificate"),
    Flag::text("cacert", "CA bundle for verifying server certificates"),
    Flag::text(
        "auth-jwt-token",
        "authentication token, instead of --user",
    ),
    Flag::text(
        "user",
        "user[:password] to authenticate as; prompts for a missing password",
    ),
    Flag::text(
        "password",
        "password; --user then contains only the user name",
    ),
    Flag::text(
        "discovery-srv",
        "domain to query for DNS SRV records of the endpoints",
    )
    .short('d'),
    Flag::text(
        "discovery-srv-name",
        "suffix of the service name in the SRV records",
    ),
]);

const PREFIX: &str = "ETCDCTL_";
/// Variables that `watch` reads itself.
const WATCH_VARIABLES: [&str; 2] = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];

/// Client settings, before TLS files are read and a connection is made.
#[derive(Clone)]
pub(crate) struct Spec {
    /// Everything but TLS.
    pub client: ClientConfig,
    pub tls: TlsOptions,
}

impl Spec {
    /// Reads the TLS files and returns the client's configuration.
    pub(crate) fn config(&self) -> Result<ClientConfig, Failure> {
        Ok(ClientConfig {
            tls: self.tls.load().map_err(Failure::args)?,
            ..self.client.clone()
        })
    }

    /// Creates the client and logs in.
    pub(crate) async fn connect(&self) -> Result<Client, Failure> {
        let connected = Client::connect(self.config()?).await;
        connected.map_err(|error| Failure::new(code::BAD_CONNECTION, error))
    }

    /// Fetches a page over plain HTTP or TLS, as the endpoint says. `None`: that has failed, or has
    /// taken longer than `timeout`.
    pub(crate) async fn probe(
        &self,
        endpoint: &str,
        path: &str,
        timeout: Duration,
        bytes_max: usize,
    ) -> Option<http::Response<bytes::Bytes>> {
        let endpoint = Endpoint::parse(endpoint);
        let tls = endpoint.tls(self.tls.load().ok()?).ok()?;
        let url = endpoint.url(tls.is_some()).ok()?;
        let http = HttpClient::new(HttpOptions {
            tls,
            dial_timeout: timeout,
            pause_max: timeout,
            ..HttpOptions::default()
        });
        let response = Box::pin(http.get(&url, path, bytes_max));
        tokio::time::timeout(timeout, response).await.ok()?.ok()
    }

    /// These settings, restricted to a single endpoint.
    pub(crate) fn at(&self, endpoint: &str) -> Self {
        let mut spec = self.clone();
        spec.client.endpoints = vec![endpoint.to_owned()];
        spec
    }

    /// Without log output, for clients whose failures are no errors.
    pub(crate) fn quiet(mut self) -> Self {
        self.client.logger = Logger::silent();
        self
    }
}

/// Whether watches ask for fragments. Only with a receive limit: etcd takes quadratic time to
/// fragment a response.
pub(crate) fn needs_fragments(flags: &Flags) -> bool {
    let limit = usize::try_from(flags.int("max-recv-bytes"));
    matches!(limit, Ok(1..ClientConfig::RESPONSE_BYTES_MAX))
}

/// Interprets the global flags of an invocation.
#[allow(async_fn_in_trait, reason = "commands run on one thread")]
pub(crate) trait GlobalFlags {
    /// Creates a client from flags and environment; also returns the output format.
    async fn connect(&mut self) -> Result<(Client, Display), Failure>;

    /// Reads the environment and returns the client's settings and the output format.
    async fn spec(&mut self) -> Result<(Spec, Display), Failure>;

    /// Settings with the timeouts and limits from the flags.
    fn spec_for(&self, endpoints: Vec<String>, tls: TlsOptions, credentials: Credentials) -> Spec;

    /// The deadline of this command, counted from now.
    fn deadline(&self) -> Deadline;

    /// The endpoints: discovered through DNS, or from `--endpoints`.
    async fn endpoints(&self) -> Result<Vec<String>, Failure>;

    /// These endpoints with the TLS flags, or the host's own member if it is the default.
    fn target(&self, endpoints: Vec<String>) -> Result<(Vec<String>, TlsOptions), Failure>;

    /// The credentials; prompts for a missing password.
    fn credentials(&self) -> Result<Credentials, Failure>;

    /// The value of a duration flag; negative ones count as zero.
    fn duration(&self, name: &str) -> Duration;

    /// The output options.
    fn display(&self, hex: bool) -> Result<Display, Failure>;
}

impl GlobalFlags for Invocation {
    async fn connect(&mut self) -> Result<(Client, Display), Failure> {
        let (spec, display) = self.spec().await?;
        Ok((spec.connect().await?, display))
    }

    async fn spec(&mut self) -> Result<(Spec, Display), Failure> {
        read_environment(self)?;
        if self.flags.bool("debug") {
            print_settings(self);
        }
        let endpoints = self.endpoints().await?;
        let (endpoints, tls) = self.target(endpoints)?;
        let spec = self.spec_for(endpoints, tls, self.credentials()?);
        Ok((spec, self.display(self.flags.bool("hex"))?))
    }

    fn spec_for(&self, endpoints: Vec<String>, tls: TlsOptions, credentials: Credentials) -> Spec {
        let limit = |flag: &str, default: usize| match usize::try_from(self.flags.int(flag)) {
            Ok(bytes @ 1..) => bytes,
            _ => default,
        };
        let client = ClientConfig {
            endpoints,
            dial_timeout: self.duration("dial-timeout"),
            keepalive_time: self.duration("keepalive-time"),
            keepalive_timeout: self.duration("keepalive-timeout"),
            request_bytes_max: limit("max-request-bytes", ClientConfig::REQUEST_BYTES_MAX),
            response_bytes_max: limit("max-recv-bytes", ClientConfig::RESPONSE_BYTES_MAX),
            tls: None,
            proxies: Some(ForwardProxies::from_environment().into()),
            credentials,
            logger: Logger::client("etcd-client"),
        };
        Spec { client, tls }
    }

    fn deadline(&self) -> Deadline {
        Some(Instant::now() + self.duration("command-timeout"))
    }

    async fn endpoints(&self) -> Result<Vec<String>, Failure> {
        let domain = self.flags.text("discovery-srv");
        if !domain.is_empty() {
            let resolver = Resolver::of_system();
            let suffix = self.flags.text("discovery-srv-name");
            let found = discover_endpoints(&resolver, &domain, &suffix).await?;
            let found = without_insecure(self, found);
            if !found.is_empty() {
                return Ok(found);
            }
        }
        let given = self.flags.list("endpoints").into_iter();
        // A login in a URL is not used, and results name their endpoint.
        let given = given.map(|endpoint| without_secrets(endpoint.trim()).into_owned());
        Ok(given.collect())
    }

    fn target(&self, endpoints: Vec<String>) -> Result<(Vec<String>, TlsOptions), Failure> {
        if let Some(local) = local_member::connection(self, &endpoints) {
            return Ok(local);
        }
        for name in ["cert", "key", "cacert"] {
            if self.flags.is_given(name) && self.flags.bytes(name).is_empty() {
                return Err(Failure::args(format!(
                    "empty string is passed to --{name} option"
                )));
            }
        }
        let server_name = if self.flags.bool("insecure-discovery") {
            String::new()
        } else {
            self.flags.text("discovery-srv")
        };
        let tls = TlsOptions {
            cert: self.flags.text("cert"),
            key: self.flags.text("key"),
            cacert: self.flags.text("cacert"),
            server_name,
            insecure_transport: self.flags.bool("insecure-transport"),
            insecure_skip_verify: self.flags.bool("insecure-skip-tls-verify"),
        };
        Ok((endpoints, tls))
    }

    fn credentials(&self) -> Result<Credentials, Failure> {
        let token = self.flags.text("auth-jwt-token");
        if !token.is_empty() {
            return Ok(Credentials::Token(token));
        }
        let password = self.flags.text("password");
        user_and_password(self.flags.text("user"), password, "Password: ")
    }

    fn duration(&self, name: &str) -> Duration {
        self.flags.duration(name)
    }

    fn display(&self, hex: bool) -> Result<Display, Failure> {
        let unsupported = |_| Failure::new(code::BAD_FEATURE, "unsupported output format");
        Ok(Display {
            format: Format::from_str(&self.flags.text("write-out"), false).map_err(unsupported)?,
            hex,
            value_only: false,
        })
    }
}

fn without_insecure(invocation: &Invocation, endpoints: Vec<String>) -> Vec<String> {
    if invocation.flags.bool("insecure-discovery") {
        return endpoints;
    }
    let (insecure, secure): (Vec<_>, Vec<_>) = endpoints
        .into_iter()
        .partition(|endpoint| endpoint.starts_with("http://"));
    for endpoint in insecure {
        eprint(format_args!(
            "ignoring discovered insecure endpoint {endpoint:?}"
        ));
    }
    secure
}

/// Sets every inherited flag that was not given from its variable, ignoring invalid values.
fn read_environment(invocation: &mut Invocation) -> Result<(), Failure> {
    let (mut used, mut shadowed) = (Vec::new(), Vec::new());
    for flag in invocation.path.inherited_flags() {
        let variable = variable_of(flag.name);
        let value = std::env::var_os(&variable).unwrap_or_default();
        if invocation.flags.is_given(flag.name) {
            shadowed.push(variable);
        } else if !value.is_empty() {
            let _ = invocation.flags.set(flag, value.as_bytes());
            used.push(variable);
        }
    }
    if invocation.path.command().name == "watch" {
        used.extend(WATCH_VARIABLES.map(str::to_owned));
    }
    for (variable, value) in std::env::vars_os() {
        let variable = variable.to_string_lossy().into_owned();
        if shadowed.contains(&variable) {
            let line = Line::fatal(SHADOWED).with("environment-variable", variable);
            Logger::json().log(line);
            return Err(Failure::silent(code::ERROR));
        }
        if variable.starts_with(PREFIX) && (value.is_empty() || !used.contains(&variable)) {
            // Without its value, which may be a password.
            let line = Line::warn("unrecognized environment variable");
            Logger::json().log(line.with("environment-variable", variable));
        }
    }
    Ok(())
}

fn print_settings(invocation: &Invocation) {
    let mut flags: Vec<_> = invocation.path.inherited_flags().collect();
    flags.sort_by_key(|flag| flag.name);
    for flag in flags {
        let value = match invocation.flags.get(flag.name) {
            FlagValue::Bool(value) => value.to_string(),
            FlagValue::Text(text) => {
                let text = String::from_utf8_lossy(&text);
                match flag.name {
                    "user" => without_password(&text),
                    "password" | "auth-jwt-token" => secret(&text),
                    _ => text.into_owned(),
                }
            }
            FlagValue::List(list) => format!("[{}]", list.join(",")),
            FlagValue::Int(number) if flag.kind == FlagKind::Duration => {
                GoDuration::from_nanos(number).to_string()
            }
            FlagValue::Int(number) => number.to_string(),
            FlagValue::Uint(number) => number.to_string(),
        };
        eprint(format_args!("{}={value}", variable_of(flag.name)));
    }
}

const SHADOWED: &str = "conflicting environment variable is shadowed by corresponding command-line flag \
                        (either unset environment variable or disable flag))";

fn variable_of(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_uppercase().replace('-', "_"))
}

/// Parses `user[:password]`; prompts if neither source has a password.
pub(crate) fn user_and_password(
    user: String,
    password: String,
    prompt: &str,
) -> Result<Credentials, Failure> {
    if user.is_empty() {
        return Ok(Credentials::None);
    }
    let (user, password) = match user.split_once(':') {
        _ if !password.is_empty() => (user, password),
        Some((user, password)) => (user.to_owned(), password.to_owned()),
        None => {
            let password = prompt::password(prompt)?;
            // In the stored passwords of earlier releases, invalid UTF-8 is replaced like this.
            (user, String::from_utf8_lossy(&password).into_owned())
        }
    };
    Ok(Credentials::Password { user, password })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_are_requested_only_with_a_receive_limit() {
        for (limit, expected) in [(0, false), (4 << 20, true), (i32::MAX, false)] {
            let mut flags = Flags::new(&FLAGS);
            let flag = format!("--max-recv-bytes={limit}");
            flags.parse(&[flag.into_bytes()]).unwrap();
            assert_eq!(needs_fragments(&flags), expected);
        }
    }
}
