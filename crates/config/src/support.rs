//! Whether an option or a feature gate has an effect here.

/// How this release treats an option that is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// Supported.
    Served,
    /// Irrelevant here: logs the reason and starts.
    NoEffect(&'static str),
    /// An option of etcd 3.4 to 3.6 that is supported here, although etcd 3.7 removed it.
    Retained,
    /// An option of etcd 3.4 to 3.6 that now has this name.
    Renamed(&'static str),
    /// An option of etcd 3.4 to 3.6 that is now this feature gate.
    Gate(&'static str),
    /// An option of etcd 3.4 to 3.6 that, if true, sets this option to this value.
    Implies(&'static str, &'static str),
    /// An option of etcd 3.4 to 3.6 that has no effect, for this reason.
    Removed(&'static str),
}

impl Support {
    /// Whether etcd 3.7 no longer has the option.
    pub(crate) fn is_legacy(self) -> bool {
        !matches!(self, Self::Served | Self::NoEffect(_))
    }

    /// What to write instead.
    pub fn successor(self) -> Option<String> {
        match self {
            Self::Renamed(name) => Some(name.to_owned()),
            Self::Gate(gate) => Some(format!("feature gate {gate}")),
            Self::Implies(name, value) => Some(format!("{name}={value}")),
            Self::Served | Self::NoEffect(_) | Self::Retained | Self::Removed(_) => None,
        }
    }
}
