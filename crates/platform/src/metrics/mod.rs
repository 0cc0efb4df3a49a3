//! All metrics of the server, and the two formats they are served in.
//!
//! The single static [`Metrics`] has one field per family;
//! `metrics::global().wal_fsync.observe(seconds)` costs a bucket search and two relaxed atomic
//! additions. Names, types, labels, bucket bounds, order and number format are etcd's, because
//! dashboards and etcd's own tests depend on them; a golden list next to this file ensures that.
//!
//! No Prometheus crate can keep this output. `prometheus` formats numbers with Rust's `Display`,
//! also in labels: etcd's bucket `le="1.048576e+06"` would become `le="1048576"`, which is another
//! series to Prometheus 2 and to the queries that name it. `prometheus-client` writes OpenMetrics,
//! which adds `_total` to the names of counters.
//!
//! Invariants: families appear when they do in etcd, either from the start or with their first
//! label value. Values that other modules keep anyway (revision, key count, index) are only read
//! when metrics are gathered, by the function registered with [`Metrics::on_gather`].
//!
//! Deliberately absent: HTTP (`etcd_http` serves the text), timers, and decisions about data.

mod family;
mod grpc;
mod process;
mod request;
mod table;
mod value;

#[cfg(test)]
mod tests;

pub use family::{encode_delimited, encode_text};
pub use grpc::{ARCHIVE_SERVICE, GrpcMethod, grpc_code_name};
pub use process::Runtime;
pub use request::Request;
pub use table::{Metrics, global};
pub use value::{Counter, Gauge, GaugeGuard, HistogramSnapshot};
