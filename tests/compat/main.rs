//! The compatibility gate: what a release accepted or printed must still be accepted or printed.
//!
//! Each test observes one area of the programs, as a black box, and compares it with the corpus.
//! `COMPAT_PROGRAMS=directory` observes other programs; with `COMPAT_RECORD=release`, the
//! observations are added to the corpus instead.

mod commands;
mod corpus;
mod corrections;
mod doctor;
mod fields;
mod gate;
mod grpc;
mod http;
mod member;
mod metrics;
mod output;
mod settings;

use gate::Sources::{Releases, ReleasesAndEtcd};

#[test]
fn settings() {
    gate::run("settings", ReleasesAndEtcd, settings::observe);
}

#[test]
fn commands() {
    gate::run("commands", ReleasesAndEtcd, commands::observe);
}

#[test]
fn http() {
    gate::run("http", Releases, http::observe);
}

#[test]
fn grpc() {
    gate::run("grpc", Releases, grpc::observe);
}

#[test]
fn metrics() {
    gate::run("metrics", Releases, metrics::observe);
}

#[test]
fn output() {
    gate::run("output", Releases, output::observe);
}

#[test]
fn doctor() {
    gate::run("doctor", Releases, doctor::observe);
}
