//! Tells apart clusters that began twice with the same IDs and the same data (ADR 23).
//!
//! Each founding member draws a random *directory ID* at its first start. Members remember the IDs
//! that their peers name, and name them in turn. Any two histories of one cluster have a founder in
//! common, because quorums overlap, and they know it by different IDs.
//!
//! Invariants:
//! - A member that has had a leader never changes or forgets a random ID.
//! - Until then it has no history to protect, and forgets a peer's IDs with its connection.
//! - It is never connected to two members that contradict each other.

use std::collections::BTreeMap;
use std::fmt;

use super::handshake::History;
use etcd_base::types::MemberId;

/// Stands for the ID of a directory that had a history before it could get one.
pub const UNNAMED: u64 = 0;
/// Keeps the header and the file small. No cluster has that many founders.
const IDS_MAX: usize = 64;

/// The directory IDs that a member knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectoryIds(BTreeMap<MemberId, u64>);

impl DirectoryIds {
    /// Reads `MEMBER=ID,…` in hexadecimal, and skips what has another form.
    pub fn parse(text: &str) -> Self {
        let number = |text| u64::from_str_radix(text, 16).ok();
        let pairs = text.split(',').filter_map(|pair| {
            let (member, id) = pair.split_once('=')?;
            Some((MemberId(number(member)?), number(id)?))
        });
        Self(pairs.take(IDS_MAX).collect())
    }

    pub fn of(&self, member: MemberId) -> Option<u64> {
        self.0.get(&member).copied()
    }

    /// Whether these IDs, which `holder` names, and those of `peer` are of different histories.
    pub fn contradict(&self, holder: MemberId, peer: MemberId, other: &Self) -> bool {
        self.0.iter().any(|(&member, &id)| match other.of(member) {
            None => false,
            // A member may lose the file with its ID, but it gains one only with a new directory.
            Some(UNNAMED) => id != UNNAMED && member == holder,
            Some(_) if id == UNNAMED => member == peer,
            Some(other) => other != id,
        })
    }

    fn learn(&mut self, other: &Self) {
        for (&member, &id) in &other.0 {
            match self.of(member) {
                None if self.0.len() >= IDS_MAX - 1 => {}
                None | Some(UNNAMED) => drop(self.0.insert(member, id)),
                Some(_) => {}
            }
        }
    }
}

impl fmt::Display for DirectoryIds {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().map(|(member, id)| format!("{member}={id:x}"));
        formatter.write_str(&Vec::from_iter(pairs).join(","))
    }
}

/// What a member knows about its own directory and those of the others.
#[derive(Clone, Debug, Default)]
pub struct Acquaintances {
    member: MemberId,
    /// `None`: it has joined a running cluster.
    own: Option<u64>,
    /// `None`: it has never had a leader.
    settled: Option<DirectoryIds>,
    /// Until it has, what each connected member has named.
    connected: BTreeMap<MemberId, DirectoryIds>,
}

impl Acquaintances {
    /// `settled`: what [`Self::to_store`] last returned, if this member has ever had a leader.
    pub fn new(member: MemberId, own: Option<u64>, settled: Option<DirectoryIds>) -> Self {
        Self {
            member,
            own,
            settled,
            connected: BTreeMap::new(),
        }
    }

    /// This member has, or has had, a leader.
    pub fn settle(&mut self) {
        if self.settled.is_none() {
            self.settled = Some(self.to_store());
            self.connected.clear();
        }
    }

    /// What it tells the others.
    pub fn named(&self) -> DirectoryIds {
        self.with_own(self.settled.clone().unwrap_or_default())
    }

    /// What must be durable before it accepts a message of a member that it has admitted.
    pub fn to_store(&self) -> DirectoryIds {
        let mut all = self.settled.clone().unwrap_or_default();
        self.connected.values().for_each(|ids| all.learn(ids));
        self.with_own(all)
    }

    fn with_own(&self, mut ids: DirectoryIds) -> DirectoryIds {
        ids.0.remove(&self.member);
        ids.0.extend(self.own.map(|id| (self.member, id)));
        ids
    }

    /// `Unknown`: the peer contradicts another one that is connected.
    pub fn compare(&self, peer: MemberId, ids: &DirectoryIds) -> History {
        let mut others = self.connected.iter().filter(|(other, _)| **other != peer);
        if self.named().contradict(self.member, peer, ids) {
            History::Other
        } else if others.any(|(other, named)| named.contradict(*other, peer, ids)) {
            History::Unknown
        } else {
            History::Same
        }
    }

    /// Like [`Self::compare`], and remembers the IDs of a peer with the same history.
    pub fn admit(&mut self, peer: MemberId, ids: &DirectoryIds) -> History {
        let history = self.compare(peer, ids);
        match &mut self.settled {
            _ if history != History::Same => {}
            Some(settled) => settled.learn(ids),
            None => drop(self.connected.insert(peer, ids.clone())),
        }
        history
    }

    pub fn disconnect(&mut self, peer: MemberId) {
        self.connected.remove(&peer);
    }
}

#[cfg(test)]
mod tests;
