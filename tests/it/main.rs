//! Tests with real processes: one module per topic, one member per scenario.

#![allow(unreachable_pub)] // Modules of one test binary.

mod advice;
mod archive;
mod awkward_names;
mod backup_health;
mod backup_service;
mod browser;
mod certificates;
mod cluster;
mod compatibility;
mod configuration;
mod console;
mod conventions;
mod ctl_input;
mod diagnostics;
mod disks;
mod doctor;
mod durability;
mod entries;
mod extreme_requests;
mod failover;
mod files;
mod forcing;
mod foreign_units;
mod gateway;
mod golden_http;
mod golden_log;
mod golden_requests;
mod history;
mod http;
mod json_chunks;
mod metrics;
mod migration;
mod ml_dsa;
mod one_connection;
mod options;
mod origins;
mod oversized;
mod package;
mod peer_check;
mod proxy;
mod refusals;
mod released;
mod restore;
mod restore_prefix;
mod routes;
mod rpc;
mod scale;
mod secrets;
mod setup;
mod skip;
mod stalled_clients;
mod stopping;
mod store;
mod tenants;
mod unit_check;
#[cfg(feature = "diff")]
mod v2_keys;
mod websocket;
mod witness;

/// Whether `make samples` runs the tests. They then include the costly parts whose code a cheaper
/// test covers in `make test`.
fn is_long_run() -> bool {
    std::env::var_os("LONG_RUN").is_some()
}
