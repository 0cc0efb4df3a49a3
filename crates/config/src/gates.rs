//! Feature gates: the switches of `--feature-gates`.

use std::collections::BTreeMap;
use std::fmt;

use super::support::Support;
use etcd_base::go::parse_bool;

/// A feature gate of etcd 3.7.
#[derive(Clone, Copy, Debug)]
pub struct Gate {
    pub name: &'static str,
    /// Alpha gates follow `AllAlpha`, beta gates `AllBeta`.
    pub stage: Stage,
    /// Whether it is enabled by default.
    pub default: bool,
    pub meaning: &'static str,
    pub support: Support,
}

/// The maturity of a gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Off by default; may be removed.
    Alpha,
    /// On by default.
    Beta,
}

const fn gate(name: &'static str, stage: Stage, meaning: &'static str) -> Gate {
    Gate {
        name,
        stage,
        default: matches!(stage, Stage::Beta),
        meaning,
        support: Support::Served,
    }
}

impl Gate {
    const fn no_effect(mut self, reason: &'static str) -> Self {
        self.support = Support::NoEffect(reason);
        self
    }
}

/// Sets every alpha gate that is not set by name.
const ALL_ALPHA: &str = "AllAlpha";
/// Sets every beta gate that is not set by name.
const ALL_BETA: &str = "AllBeta";

/// Every gate except the two collective ones, sorted by name.
pub(crate) const GATES: &[Gate] = &[
    gate(
        "CompactHashCheck",
        Stage::Alpha,
        "the leader periodically compares the members' compaction hashes",
    ),
    gate(
        "FastLeaseKeepAlive",
        Stage::Beta,
        "renew leases without waiting for pending entries to be applied",
    )
    .no_effect("existing leases are always renewed without waiting"),
    gate(
        "InitialCorruptCheck",
        Stage::Alpha,
        "compare hashes with peers before serving",
    ),
    gate(
        "LeaseCheckpoint",
        Stage::Alpha,
        "replicate the remaining TTL of leases",
    ),
    gate(
        "LeaseCheckpointPersist",
        Stage::Alpha,
        "persist the remaining TTL of leases",
    )
    .no_effect("the gate LeaseCheckpoint always persists the remaining TTL"),
    gate(
        "PriorityRequest",
        Stage::Alpha,
        "prioritize lease revocations under overload",
    )
    .no_effect("revocations are not prioritized; rejected ones are retried"),
    gate(
        "SetMemberLocalAddr",
        Stage::Alpha,
        "dial peers from the advertised address",
    ),
    gate(
        "StopGRPCServiceOnDefrag",
        Stage::Alpha,
        "report NOT_SERVING while defragmenting",
    ),
    gate(
        "TxnModeWriteWithSharedBuffer",
        Stage::Beta,
        "write transactions read from a shared buffer",
    )
    .no_effect("there is no such buffer"),
];

impl Stage {
    /// The name used in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Stage::Alpha => "ALPHA",
            Stage::Beta => "BETA",
        }
    }
}

/// The gates that were set explicitly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureGates {
    switched: BTreeMap<String, bool>,
}

impl FeatureGates {
    /// Whether a gate is enabled. Unknown gates are not.
    pub fn enabled(&self, name: &str) -> bool {
        let default = || GATES.iter().any(|gate| gate.name == name && gate.default);
        self.switched.get(name).copied().unwrap_or_else(default)
    }

    /// Whether a gate was set, by its name or by a collective gate.
    pub fn is_set(&self, name: &str) -> bool {
        self.switched.contains_key(name)
    }

    /// Applies the settings in `text` (`A=true,B=false`).
    ///
    /// etcd iterates over them in random order, so a collective gate may or may not override a gate
    /// it covers; here a gate set by name keeps its own value.
    pub fn with(&self, text: &str) -> Result<Self, String> {
        let mut named = BTreeMap::new();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (name, value) = match pair.split_once('=') {
                Some((name, value)) => (name.trim(), value.trim()),
                None => return Err(format!("missing bool value for {}", pair.trim())),
            };
            let value = parse_bool(value)
                .map_err(|error| format!("invalid value of {name}={value}, err: {error}"))?;
            named.insert(name.to_owned(), value);
        }
        let known = |name: &str| GATES.iter().any(|gate| gate.name == name);
        let collective = [(ALL_ALPHA, Stage::Alpha), (ALL_BETA, Stage::Beta)];
        for name in named.keys() {
            if !known(name) && !collective.iter().any(|(all, _)| all == name) {
                return Err(format!("unrecognized feature gate: {name}"));
            }
        }
        let mut switched = self.switched.clone();
        switched.extend(named);
        for (all, stage) in collective {
            let Some(value) = switched.get(all).copied() else {
                continue;
            };
            for gate in GATES.iter().filter(|gate| gate.stage == stage) {
                switched.entry(gate.name.to_owned()).or_insert(value);
            }
        }
        Ok(Self { switched })
    }

    /// Every gate with its stage and whether it is enabled, collective ones first.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, Stage, bool)> + '_ {
        let collective = [(ALL_ALPHA, Stage::Alpha), (ALL_BETA, Stage::Beta)];
        let gates = GATES.iter().map(|gate| (gate.name, gate.stage));
        let all = collective.into_iter().chain(gates);
        all.map(|(name, stage)| (name, stage, self.enabled(name)))
    }
}

impl fmt::Display for FeatureGates {
    /// The gates set explicitly, sorted: `A=true,B=false`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (name, value)) in self.switched.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(f, "{comma}{name}={value}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_and_collective_gates() {
        let none = FeatureGates::default();
        assert!(none.enabled("FastLeaseKeepAlive") && !none.enabled("LeaseCheckpoint"));
        let gates = none
            .with("LeaseCheckpoint=true, FastLeaseKeepAlive=0")
            .unwrap();
        assert!(gates.enabled("LeaseCheckpoint") && !gates.enabled("FastLeaseKeepAlive"));
        assert_eq!(
            gates.to_string(),
            "FastLeaseKeepAlive=false,LeaseCheckpoint=true"
        );
        let all = none.with("AllAlpha=true,PriorityRequest=false").unwrap();
        assert!(all.enabled("SetMemberLocalAddr") && !all.enabled("PriorityRequest"));
    }

    #[test]
    fn errors() {
        let error = |text| FeatureGates::default().with(text).unwrap_err();
        assert_eq!(error("X=true"), "unrecognized feature gate: X");
        assert_eq!(error("X"), "missing bool value for X");
        assert_eq!(
            error("X=y"),
            "invalid value of X=y, err: strconv.ParseBool: parsing \"y\": invalid syntax"
        );
    }
}
