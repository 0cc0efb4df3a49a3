//! Identifiers, revisions and the error of a step, used by all layers. Only conversions to text and
//! bytes.

use std::fmt;

/// Any error, for callers that only print it or pass it on.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A member ID, formatted as lower-case hexadecimal without padding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MemberId(pub u64);

/// A cluster ID, formatted as lower-case hexadecimal without padding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// The upper 48 bits of a drill's ID (ADR 61).
    const DRILL: u64 = 0xd211_d211_d211;

    pub fn of_drill(random: u16) -> Self {
        Self(Self::DRILL << 16 | u64::from(random))
    }

    pub fn is_drill(self) -> bool {
        self.0 >> 16 == Self::DRILL
    }
}

/// A lease ID, formatted as lower-case hexadecimal; 0: no lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LeaseId(pub i64);

/// Identifies the snapshot from which a cluster was restored; 0: it began without one. Formatted as
/// lower-case hexadecimal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RestoreId(pub u64);

impl RestoreId {
    /// The ID of a member that joined when only upstream etcd, which has no restore IDs, responded.
    /// It is compatible with any other.
    pub const ANY: Self = Self(u64::MAX);

    /// Whether it identifies a specific snapshot.
    pub fn is_of_snapshot(self) -> bool {
        self != Self::default() && self != Self::ANY
    }
}

/// The point in an archive from which a member was restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The ID of the archived cluster.
    pub cluster_id: ClusterId,
    /// The restore ID of the archived cluster.
    pub restore_id: RestoreId,
    pub timeline: u64,
    /// Index of the last restored entry.
    pub index: u64,
    /// The revision after that entry.
    pub revision: i64,
}

macro_rules! hexadecimal {
    ($($id:ident)+) => {
        $(impl fmt::Display for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:x}", self.0)
            }
        })+
    };
}
hexadecimal!(MemberId ClusterId LeaseId RestoreId);

/// The position of a change in the store's history.
///
/// `main` counts write transactions, starting at 2; `sub` counts the changes within one, starting
/// at 0. The derived order is that of history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Revision {
    pub main: i64,
    pub sub: i64,
}

impl Revision {
    /// Size of the result of [`Revision::to_key`].
    pub const KEY_BYTES: usize = 17;

    pub fn new(main: i64, sub: i64) -> Self {
        Self { main, sub }
    }

    /// etcd's key for this revision in its `key` bucket: both parts in big-endian, separated by
    /// `_`.
    pub fn to_key(self) -> [u8; Self::KEY_BYTES] {
        let mut key = [0; Self::KEY_BYTES];
        key[..8].copy_from_slice(&self.main.to_be_bytes());
        key[8] = b'_';
        key[9..].copy_from_slice(&self.sub.to_be_bytes());
        key
    }

    /// Parses a key of the `key` bucket: the revision, and whether it is marked as a tombstone
    /// (`t`).
    pub fn from_key(key: &[u8]) -> Option<(Self, bool)> {
        let (head, tombstone) = match key.len() {
            Self::KEY_BYTES => (key, false),
            n if n == Self::KEY_BYTES + 1 && key[n - 1] == b't' => (&key[..n - 1], true),
            _ => return None,
        };
        if head[8] != b'_' {
            return None;
        }
        let part = |bytes: &[u8]| bytes.try_into().ok().map(i64::from_be_bytes);
        Some((
            Self {
                main: part(&head[..8])?,
                sub: part(&head[9..])?,
            },
            tombstone,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_keys_match_upstream() {
        let revision = Revision::new(258, 1);
        let key = revision.to_key();
        assert_eq!(
            &key,
            b"\x00\x00\x00\x00\x00\x00\x01\x02_\x00\x00\x00\x00\x00\x00\x00\x01"
        );
        assert_eq!(Revision::from_key(&key), Some((revision, false)));
        let mut tombstone = key.to_vec();
        tombstone.push(b't');
        assert_eq!(Revision::from_key(&tombstone), Some((revision, true)));
        assert_eq!(Revision::from_key(b"short"), None);
    }

    #[test]
    fn ids_print_as_unpadded_hexadecimal() {
        assert_eq!(MemberId(0xa8f3458387986d).to_string(), "a8f3458387986d");
        assert_eq!(LeaseId(0x10).to_string(), "10");
    }
}
