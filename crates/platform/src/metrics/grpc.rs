//! Per-method gRPC counters, as kept by etcd's gRPC library.
//!
//! The set of methods is fixed, so a request costs one lookup of its path followed by plain
//! additions, and all combinations of method and code exist from the start, as in etcd. Two
//! services only appear once they are used.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tonic::Code;

use super::family::{Family, MetricType, Series, labels};
use super::value::{Counter, Histogram, Metric};
use etcd_base::pb::schema;

/// gRPC's status codes by number, as Go names them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// A status code as Go's gRPC names it.
pub fn grpc_code_name(code: Code) -> &'static str {
    CODES[code as usize]
}

const UNARY: &str = "unary";
const SERVER_STREAM: &str = "server_stream";
const BIDI_STREAM: &str = "bidi_stream";

/// The methods of gRPC's own service, which is not in the schema of the JSON API.
const HEALTH: [(&str, &str); 3] = [
    ("/grpc.health.v1.Health/Check", UNARY),
    ("/grpc.health.v1.Health/List", UNARY),
    ("/grpc.health.v1.Health/Watch", SERVER_STREAM),
];
/// Archivers call this service several times a second, however idle the cluster is.
pub const ARCHIVE_SERVICE: &str = "archivepb.Archive";
/// Services whose methods only appear after their first call.
const LATE_SERVICES: [&str; 4] = [
    ARCHIVE_SERVICE,
    "inspectpb.Inspection",
    "v3electionpb.Election",
    "v3lockpb.Lock",
];

/// Prometheus' default histogram bounds in seconds.
const HANDLING_BOUNDS: &[f64] = &[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// The counters of one method.
pub struct GrpcMethod {
    service: &'static str,
    method: &'static str,
    kind: &'static str,
    from_start: bool,
    pub started: Counter,
    pub received: Counter,
    pub sent: Counter,
    /// Size of received messages after decompression.
    received_bytes: Counter,
    /// Size of sent messages before compression.
    sent_bytes: Counter,
    handled: [Counter; CODES.len()],
    handling: Histogram,
}

impl GrpcMethod {
    fn new(path: &'static str, kind: &'static str) -> Option<Self> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        Some(Self {
            service,
            method,
            kind,
            from_start: !LATE_SERVICES.contains(&service),
            started: Counter::new(),
            received: Counter::new(),
            sent: Counter::new(),
            received_bytes: Counter::new(),
            sent_bytes: Counter::new(),
            handled: Default::default(),
            handling: Histogram::new(HANDLING_BOUNDS),
        })
    }

    /// Counts the end of a request stream: etcd's library also counts the attempt to read one more
    /// message.
    pub fn received_end(&self) {
        if self.kind == BIDI_STREAM {
            self.received.inc();
        }
    }

    /// Counts the rejection of a unary call, which etcd's library counts as a message.
    pub fn sent_rejection(&self) {
        self.sent.inc();
    }

    pub fn received(&self, bytes: usize) {
        self.received.inc();
        self.received_bytes.add(bytes as u64);
    }

    pub fn sent(&self, bytes: usize) {
        self.sent.inc();
        self.sent_bytes.add(bytes as u64);
    }

    /// Counts a call that ended with this code after `seconds`. The duration is only recorded after
    /// [`GrpcMethods::show_handling`].
    pub fn handled(&self, code: Code, seconds: f64) {
        self.handled[code as usize].inc();
        self.handling.observe(seconds);
    }

    fn shows(&self) -> bool {
        self.from_start || self.started.get() > 0
    }

    fn labels(&self) -> [&'static str; 3] {
        [self.method, self.service, self.kind]
    }
}

const LABELS: &[&str] = &["grpc_method", "grpc_service", "grpc_type"];
const HANDLED_LABELS: &[&str] = &["grpc_code", "grpc_method", "grpc_service", "grpc_type"];

/// The counters of all methods.
pub struct GrpcMethods {
    methods: LazyLock<Vec<GrpcMethod>>,
    show_handling: AtomicBool,
}

fn methods() -> Vec<GrpcMethod> {
    let served = schema::METHODS.iter().map(|method| {
        let kind = match (method.has_many_requests, method.has_many_responses) {
            (true, _) => BIDI_STREAM,
            (false, true) => SERVER_STREAM,
            (false, false) => UNARY,
        };
        (method.path, kind)
    });
    let all = served.chain(HEALTH);
    all.filter_map(|(path, kind)| GrpcMethod::new(path, kind))
        .collect()
}

impl GrpcMethods {
    pub(super) const fn new() -> Self {
        Self {
            methods: LazyLock::new(methods),
            show_handling: AtomicBool::new(false),
        }
    }

    /// The counters for a request path such as `/etcdserverpb.KV/Put`.
    pub fn method(&self, path: &str) -> Option<&GrpcMethod> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        self.methods
            .iter()
            .find(|row| row.method == method && row.service == service)
    }

    /// Number of unary calls so far, without those of archivers.
    pub fn unary_started(&self) -> u64 {
        let unary = self.methods.iter().filter(|method| method.kind == UNARY);
        let unary = unary.filter(|method| method.service != ARCHIVE_SERVICE);
        unary.map(|method| method.started.get()).sum()
    }

    /// Enables the latency histograms (`--metrics=extensive`).
    pub fn show_handling(&self) {
        self.show_handling.store(true, Ordering::Relaxed);
    }

    /// Appends all families.
    pub(super) fn collect(&self, out: &mut Vec<Family>) {
        let shown = || self.methods.iter().filter(|method| method.shows());
        let mut handled = Vec::new();
        for method in shown() {
            for (code, count) in CODES.into_iter().zip(&method.handled) {
                if method.from_start || count.get() > 0 {
                    let [method, service, kind] = method.labels();
                    let label = labels(HANDLED_LABELS, [code, method, service, kind]);
                    handled.push(count.series(label));
                }
            }
        }
        let (name, help) = (
            "grpc_server_handled_total",
            "Number of completed calls by status code.",
        );
        out.push(Family::new(name, help, MetricType::Counter, handled));
        if self.show_handling.load(Ordering::Relaxed) {
            let (name, help) = (
                "grpc_server_handling_seconds",
                "Duration of calls in seconds.",
            );
            let series = |row: &GrpcMethod| row.handling.series(labels(LABELS, row.labels()));
            let series = shown().map(series).collect();
            out.push(Family::new(name, help, MetricType::Histogram, series));
        }
        for (name, help, of) in BYTES {
            let total: u64 = self.methods.iter().map(|row| of(row).get()).sum();
            let series = Series::number(MetricType::Counter, Vec::new(), total as f64);
            out.push(Family::new(name, help, MetricType::Counter, vec![series]));
        }
        for (name, help, of) in NUMBERS {
            let series = |row: &GrpcMethod| of(row).series(labels(LABELS, row.labels()));
            let series = shown().map(series).collect();
            out.push(Family::new(name, help, MetricType::Counter, series));
        }
    }
}

type Number = (&'static str, &'static str, fn(&GrpcMethod) -> &Counter);

/// Families summed over all methods.
const BYTES: [Number; 2] = [
    (
        "etcd_network_client_grpc_received_bytes_total",
        "Total size of messages received from gRPC clients.",
        |row| &row.received_bytes,
    ),
    (
        "etcd_network_client_grpc_sent_bytes_total",
        "Total size of messages sent to gRPC clients.",
        |row| &row.sent_bytes,
    ),
];

const NUMBERS: [Number; 3] = [
    (
        "grpc_server_msg_received_total",
        "Number of messages received from clients.",
        |row| &row.received,
    ),
    (
        "grpc_server_msg_sent_total",
        "Number of messages sent to clients.",
        |row| &row.sent,
    ),
    (
        "grpc_server_started_total",
        "Number of started calls.",
        |row| &row.started,
    ),
];
