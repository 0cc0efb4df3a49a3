//! The witness's part of the status line and of the metrics.

use etcd_member::node::{NodeHandle, WitnessState};
use etcd_platform::metrics::Metrics;
use etcd_platform::systemd::{Finding, Urgency};

pub(super) fn label(state: WitnessState) -> &'static str {
    match state.health {
        _ if state.is_single_copy => "SINGLE COPY",
        Some(Ok(())) => "witness ok",
        Some(Err(_)) => "witness UNAVAILABLE",
        None => "witness unknown",
    }
}

/// Why the witness does not help this member.
pub(super) fn finding(node: &NodeHandle) -> Option<Finding> {
    let state = node.witness()?;
    let text = match (state.health, state.rejected) {
        (Some(Err(error)), _) => format!("the witness is unavailable: {error}"),
        (_, Some(reason)) => {
            format!("{reason}: start the other member, or repair the network to it")
        }
        _ => return None,
    };
    Some(Finding {
        urgency: Urgency::Misdirected,
        text,
    })
}

pub(super) fn gather(node: &NodeHandle, metrics: &Metrics) {
    let states = node.witness().map(|state| {
        [
            Some(if state.health == Some(Ok(())) {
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
