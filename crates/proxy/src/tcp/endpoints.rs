//! Chooses the endpoint for a new connection, as for SRV records: by priority, then by weight.

use parking_lot::Mutex;
use rand::RngExt;

use etcd_platform::net::{Address, ServiceRecord};

/// One in this many connections goes to an endpoint of weight 0 while there are others.
const WEIGHTLESS_SHARE: u32 = 100;

pub(super) struct Endpoints {
    records: Vec<ServiceRecord>,
    state: Mutex<Rotation>,
}

struct Rotation {
    /// Whether each could be reached the last time.
    active: Vec<bool>,
    /// Endpoints without weights take turns.
    turn: usize,
}

impl Endpoints {
    pub(super) fn new(records: Vec<ServiceRecord>) -> Self {
        let active = vec![true; records.len()];
        Self {
            records,
            state: Mutex::new(Rotation { active, turn: 0 }),
        }
    }

    /// An endpoint that has not been tried: an inactive one only if no active one is left.
    pub(super) fn choose(&self, tried: &[usize]) -> Option<(usize, Address)> {
        let mut state = self.state.lock();
        let at = choose(&self.records, &mut state, tried, &mut rand::rng())?;
        Some((at, self.address(at)))
    }

    /// Returns whether that is a change.
    pub(super) fn set_active(&self, at: usize, active: bool) -> bool {
        std::mem::replace(&mut self.state.lock().active[at], active) != active
    }

    pub(super) fn inactive(&self) -> Vec<(usize, Address)> {
        let state = self.state.lock();
        let inactive = (0..self.records.len()).filter(|at| !state.active[*at]);
        inactive.map(|at| (at, self.address(at))).collect()
    }

    pub(super) fn addresses(&self) -> Vec<Address> {
        (0..self.records.len()).map(|at| self.address(at)).collect()
    }

    fn address(&self, at: usize) -> Address {
        let record = &self.records[at];
        Address::Tcp(record.host.clone(), record.port)
    }
}

fn choose(
    records: &[ServiceRecord],
    state: &mut Rotation,
    tried: &[usize],
    random: &mut impl RngExt,
) -> Option<usize> {
    let untried = (0..records.len()).filter(|at| !tried.contains(at));
    let rank = |at: usize| (!state.active[at], records[at].priority);
    let best = untried.clone().map(rank).min()?;
    let candidates = untried.filter(|at| rank(*at) == best);
    let (weighted, weightless): (Vec<_>, Vec<_>) =
        candidates.partition(|at| records[*at].weight > 0);
    let takes_turns = weighted.is_empty()
        || !weightless.is_empty() && random.random_range(0..WEIGHTLESS_SHARE) == 0;
    if takes_turns {
        state.turn = state.turn.wrapping_add(1);
        return Some(weightless[state.turn % weightless.len()]);
    }
    let weight = |at: &usize| u32::from(records[*at].weight);
    let mut chosen = random.random_range(0..weighted.iter().map(weight).sum());
    weighted.into_iter().find(|at| {
        let is_here = chosen < weight(at);
        chosen = chosen.saturating_sub(weight(at));
        is_here
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    /// How many of 10,000 connections each endpoint gets, given its priority and weight.
    fn shares(records: &[(u16, u16)], inactive: &[usize]) -> Vec<usize> {
        let record = |(priority, weight): &(u16, u16)| ServiceRecord {
            priority: *priority,
            weight: *weight,
            ..ServiceRecord::default()
        };
        let records: Vec<_> = records.iter().map(record).collect();
        let active = (0..records.len()).map(|at| !inactive.contains(&at));
        let mut state = Rotation {
            active: active.collect(),
            turn: 0,
        };
        let mut random = StdRng::seed_from_u64(1);
        let mut shares = vec![0; records.len()];
        for _ in 0..10_000 {
            if let Some(at) = choose(&records, &mut state, &[], &mut random) {
                shares[at] += 1;
            }
        }
        shares
    }

    #[test]
    fn endpoints_are_chosen_by_priority_then_weight() {
        assert_eq!(shares(&[(0, 0), (0, 0), (1, 9)], &[]), [5000, 5000, 0]);
        assert_eq!(shares(&[(0, 0), (0, 0), (1, 9)], &[0, 1]), [0, 0, 10_000]);
        assert_eq!(shares(&[(0, 1), (1, 1)], &[0, 1]), [10_000, 0]);
        let [heavy, light, weightless] = shares(&[(0, 30), (0, 10), (0, 0)], &[])[..] else {
            panic!("there are three");
        };
        assert!((7100..7700).contains(&heavy), "{heavy}");
        assert!((2200..2800).contains(&light), "{light}");
        assert!((50..150).contains(&weightless), "{weightless}");
    }
}
