//! The command lines of `etcd gateway` and `etcd grpc-proxy`.

use super::process::run;
use super::{grpc, tcp};
use etcd_cli::{Command, Flag};

pub(super) static ROOT: Command = Command {
    name: "etcd",
    children: &[&GATEWAY, &GRPC_PROXY],
    ..Command::NEW
};

static GATEWAY: Command = Command {
    name: "gateway",
    short: "gateway related command",
    children: &[&Command {
        name: "start",
        short: "start the gateway",
        flags: &[
            Flag::text("listen-addr", "address to listen on").or("127.0.0.1:23790"),
            ENDPOINTS,
            DISCOVERY_SRV,
            DISCOVERY_SRV_NAME,
            INSECURE_DISCOVERY,
            Flag::text(
                "trusted-ca-file",
                "CA bundle for verifying endpoints from DNS discovery",
            ),
            Flag::duration(
                "retry-delay",
                "delay before retrying an unreachable endpoint",
            )
            .or("1m0s"),
        ],
        run: Some(|invocation| {
            tcp::use_batch_scheduling();
            Box::pin(run(invocation, tcp::start))
        }),
        ..Command::NEW
    }],
    ..Command::NEW
};

static GRPC_PROXY: Command = Command {
    name: "grpc-proxy",
    short: "grpc-proxy related command",
    children: &[&Command {
        name: "start",
        short: "start the grpc proxy",
        flags: &[
            Flag::text("listen-addr", "address to listen on").or("127.0.0.1:23790"),
            Flag::text(
                "metrics-addr",
                "URL of a second listener, for metrics and health only",
            ),
            DISCOVERY_SRV,
            DISCOVERY_SRV_NAME,
            INSECURE_DISCOVERY,
            ENDPOINTS,
            Flag::duration(
                "endpoints-auto-sync-interval",
                "interval for syncing the endpoints with the cluster's member list, 0s to disable",
            )
            .or("0s"),
            Flag::duration(
                "dial-keepalive-time",
                "idle time before a keepalive ping to the cluster, at least 10s",
            )
            .or("0s"),
            Flag::duration(
                "dial-keepalive-timeout",
                "time to wait for a keepalive response before closing the connection",
            )
            .or("20s"),
            Flag::bool(
                "permit-without-stream",
                "no effect: connections without calls are not pinged",
            ),
            Flag::text(
                "advertise-client-url",
                "address advertised to clients as the only member (empty: advertise the cluster's members)",
            )
            .or("127.0.0.1:23790"),
            Flag::text(
                "resolver-prefix",
                "key prefix under which proxies register, so that clients see all of them as members",
            ),
            Flag::int(
                "resolver-ttl",
                "TTL of the proxy's registration in seconds",
            ),
            Flag::text(
                "namespace",
                "prefix added to all keys, transparently to clients",
            ),
            Flag::bool("enable-pprof", "serve a CPU profile at /debug/pprof/profile"),
            Flag::text("data-dir", "directory for the certificate of --auto-tls")
                .or("default.proxy"),
            Flag::int("max-send-bytes", "maximum request size in bytes").or("1572864"),
            Flag::int("max-recv-bytes", "maximum response size in bytes").or("2147483647"),
            Flag::duration(
                "grpc-keepalive-min-time",
                "no effect: client pings are not rate-limited",
            )
            .or("5s"),
            Flag::duration(
                "grpc-keepalive-interval",
                "idle time before a keepalive ping to a client, 0s to disable",
            )
            .or("2h0m0s"),
            Flag::duration(
                "grpc-keepalive-timeout",
                "time to wait for a client's keepalive response before closing its connection",
            )
            .or("20s"),
            Flag::text(
                "cert",
                "client certificate file for connections to the cluster; must not have a common name (CN)",
            ),
            Flag::text("key", "key file for --cert"),
            Flag::text("cacert", "CA bundle for verifying the cluster's certificates"),
            Flag::bool(
                "insecure-skip-tls-verify",
                "skip verification of the cluster's certificates (for testing only)",
            ),
            Flag::text("cert-file", "server certificate file presented to clients"),
            Flag::text("key-file", "key file for --cert-file"),
            Flag::text(
                "trusted-ca-file",
                "CA bundle for verifying client certificates; enables mutual TLS (mTLS)",
            ),
            Flag::list(
                "listen-cipher-suites",
                "TLS 1.2 cipher suites for clients, separated by commas",
            ),
            Flag::bool("auto-tls", "serve clients with a self-signed certificate"),
            Flag::text("client-crl-file", "certificate revocation list (CRL) file for client certificates"),
            Flag::uint(
                "self-signed-cert-validity",
                "validity of the self-signed certificate in years",
            )
            .or("1"),
            Flag::text("tls-min-version", "minimum TLS version for clients: TLS1.2 or TLS1.3")
                .or("TLS1.2"),
            Flag::text(
                "tls-max-version",
                "maximum TLS version for clients: TLS1.2 or TLS1.3 (empty: no limit)",
            ),
            Flag::bool(
                "experimental-serializable-ordering",
                "guarantee that the revisions of serializable reads never decrease, even across members",
            ),
            Flag::text(
                "experimental-leasing-prefix",
                "key prefix under which other proxies record key ownership (leasing protocol)",
            ),
            Flag::bool("experimental-enable-grpc-logging", "log every gRPC call"),
            Flag::list(
                "cors",
                "origins of web pages that may use the proxy, separated by commas (*: all)",
            ),
            Flag::bool("enable-grpc-gateway", "serve the JSON API under /v3/"),
            Flag::list(
                "host-whitelist",
                "host names accepted from HTTP clients without TLS, separated by commas (*: all)",
            )
            .or("*"),
            Flag::bool("debug", "enable debug logging"),
            Flag::uint(
                "max-concurrent-streams",
                "maximum number of concurrent streams per client connection",
            )
            .or("4294967295"),
        ],
        run: Some(|invocation| Box::pin(run(invocation, grpc::start))),
        ..Command::NEW
    }],
    ..Command::NEW
};

const ENDPOINTS: Flag =
    Flag::list("endpoints", "endpoints of the cluster, separated by commas").or("127.0.0.1:2379");
const DISCOVERY_SRV: Flag = Flag::text(
    "discovery-srv",
    "domain to query for DNS SRV records of the endpoints",
);
const DISCOVERY_SRV_NAME: Flag = Flag::text(
    "discovery-srv-name",
    "suffix of the service name in the SRV records",
);
const INSECURE_DISCOVERY: Flag = Flag::bool(
    "insecure-discovery",
    "accept endpoints without TLS from DNS discovery",
);
