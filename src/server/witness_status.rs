//! The witness's part of the status line and of the metrics.

use etcd_member::node::{NodeHandle, WitnessState};
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::metrics::Metrics;

pub(super) fn label(state: WitnessState) -> &'static str {
    match state.health {
        _ if state.is_single_copy => "SINGLE COPY",
        Some(Ok(())) => "witness ok",
        Some(Err(_)) => "witness UNAVAILABLE",
        None => "witness unknown",
    }
}

/// Why the witness does not help this member.
pub(super) fn finding(node: &NodeHandle) -> Option<Diagnostic> {
    let state = node.witness.state()?;
    let (code, text) = match (state.health, state.rejected) {
        (Some(Err(error)), _) => (
            Code::WitnessUnavailable,
            format!("the witness is unavailable: {error}"),
        ),
        (_, Some(reason)) => (
            Code::WitnessRejects,
            format!("{reason}: start the other member, or repair the network to it"),
        ),
        _ => return None,
    };
    Some(Diagnostic::warning(code, text))
}

pub(super) fn gather(node: &NodeHandle, metrics: &Metrics) {
    let states = node.witness.state().map(|state| {
        [
            Some(if matches!(state.health, Some(Ok(()))) {
                "available"
            } else {
                "unavailable"
            }),
            state.is_single_copy.then_some("single_copy"),
            state.rejected.map(|_| "vote_rejected"),
        ]
    });
    metrics.witness_state.set_ones(
        states
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| vec![it.to_owned()]),
    );
}
