//! Whether the available voters are a quorum, and how many more may fail. Every diagnosis and every
//! safety check outside of raft counts this way.

/// The voters of a cluster, as somebody sees them.
#[derive(Clone, Copy, Debug)]
pub struct Votes {
    /// Those that store data.
    voters: usize,
    /// The available ones, and a witness that would vote with them.
    available: usize,
}

impl Votes {
    /// `available` of `voters`; neither number includes a witness.
    pub fn new(available: usize, voters: usize) -> Self {
        Self { voters, available }
    }

    /// Adds the vote of a witness, if it would cast it. Only a pair has one, and two of three are a
    /// majority like two of two.
    pub fn with_witness(mut self, would_vote: bool) -> Self {
        self.available += usize::from(would_vote && self.voters == 2);
        self
    }

    /// The number of further failures that the cluster tolerates; `None`: there is no quorum.
    pub fn spare(self) -> Option<usize> {
        self.available.checked_sub(majority(self.voters))
    }

    pub fn have_quorum(self) -> bool {
        self.spare().is_some()
    }
}

/// The size of a quorum.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_witness_replaces_one_member_of_a_pair() {
        for (available, voters, would_vote, spare) in [
            (1, 1, false, Some(0)),
            (1, 2, false, None),
            (2, 2, false, Some(0)),
            (0, 2, true, None),
            (1, 2, true, Some(0)),
            (2, 2, true, Some(1)),
            (1, 3, true, None),
            (3, 4, false, Some(0)),
            (5, 5, false, Some(2)),
        ] {
            let votes = Votes::new(available, voters).with_witness(would_vote);
            assert_eq!(votes.spare(), spare, "{available} of {voters}");
        }
    }
}
