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
                "CA bundle to verify endpoints from DNS discovery with",
            ),
            Flag::duration(
                "retry-delay",
                "time until an endpoint that could not be reached is tried again",
            )
            .or("1m0s"),
        ],
        run: Some(|invocation| {
            tcp::interrupt_nobody();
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
                "interval for taking the endpoints from the cluster's member list, 0s for never",
            )
            .or("0s"),
            Flag::duration(
                "dial-keepalive-time",
                "inactivity after which a connection to the cluster is pinged, at least 10s",
            )
            .or("0s"),
            Flag::duration(
                "dial-keepalive-timeout",
                "time to wait for a ping response before the connection is closed",
            )
            .or("20s"),
            Flag::bool(
                "permit-without-stream",
                "no effect: connections without calls are not pinged",
            ),
            Flag::text(
                "advertise-client-url",
                "address that clients see as the only member; empty: they see the cluster's members",
            )
            .or("127.0.0.1:23790"),
            Flag::text(
                "resolver-prefix",
                "prefix below which proxies register, so that clients see all of them as members",
            ),
            Flag::int(
                "resolver-ttl",
                "seconds after which the registration of a lost proxy ends",
            ),
            Flag::text(
                "namespace",
                "prefix put in front of all keys, which clients do not see",
            ),
            Flag::bool("enable-pprof", "serve a CPU profile at /debug/pprof/profile"),
            Flag::text("data-dir", "directory for the certificate of --auto-tls")
                .or("default.proxy"),
            Flag::int("max-send-bytes", "maximum request size in bytes").or("1572864"),
            Flag::int("max-recv-bytes", "maximum response size in bytes").or("2147483647"),
            Flag::duration(
                "grpc-keepalive-min-time",
                "no effect: clients may ping as often as they want",
            )
            .or("5s"),
            Flag::duration(
                "grpc-keepalive-interval",
                "inactivity after which a client is pinged, 0s for never",
            )
            .or("2h0m0s"),
            Flag::duration(
                "grpc-keepalive-timeout",
                "time to wait for a client's ping response before its connection is closed",
            )
            .or("20s"),
            Flag::text(
                "cert",
                "certificate to identify with to the cluster; without a common name",
            ),
            Flag::text("key", "key file of that certificate"),
            Flag::text("cacert", "CA bundle to verify the cluster's certificates with"),
            Flag::bool(
                "insecure-skip-tls-verify",
                "accept any certificate of the cluster (for tests only)",
            ),
            Flag::text("cert-file", "certificate for clients"),
            Flag::text("key-file", "key file of the certificate for clients"),
            Flag::text(
                "trusted-ca-file",
                "CA bundle to verify clients with, which then need certificates",
            ),
            Flag::list(
                "listen-cipher-suites",
                "TLS 1.2 cipher suites for clients, separated by commas",
            ),
            Flag::bool("auto-tls", "serve clients with a self-signed certificate"),
            Flag::text("client-crl-file", "list of revoked client certificates"),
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
                "never answer with an older revision than before, whichever member responds",
            ),
            Flag::text(
                "experimental-leasing-prefix",
                "prefix below which other proxies keep notes of the keys that they own",
            ),
            Flag::bool("experimental-enable-grpc-logging", "log every call"),
            Flag::list(
                "cors",
                "web origins allowed to use the JSON API, separated by commas (*: all)",
            )
            .or("*"),
            Flag::list(
                "host-whitelist",
                "host names accepted from HTTP clients without TLS, separated by commas (*: all)",
            )
            .or("*"),
            Flag::bool("debug", "log more"),
            Flag::uint(
                "max-concurrent-streams",
                "maximum number of concurrent calls of a client's connection",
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
    "domain whose SRV records list the endpoints",
);
const DISCOVERY_SRV_NAME: Flag = Flag::text(
    "discovery-srv-name",
    "suffix of the service name in the SRV records",
);
const INSECURE_DISCOVERY: Flag = Flag::bool(
    "insecure-discovery",
    "accept endpoints without TLS from DNS discovery",
);
