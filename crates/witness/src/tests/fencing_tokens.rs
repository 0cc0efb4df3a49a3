//! The model of a fencing token: a member, a copy of its disk from any moment, and
//! `etcd cluster recover`, around the real [`Tokens`].
//!
//! Each access to the disk or the store is a step. Any process may crash between two, and its write
//! may arrive afterwards.

use stateright::{Checker, Model, Property};

use crate::{REVOKED_TOKEN, TokenLost, Tokens};

const TOKENS_MAX: u8 = 4;

/// A token and its version.
type Stored = Option<(String, u8)>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Idle,
    Verified(Tokens, Stored),
    /// The token is on disk, and is about to replace that version.
    Saved(String, Stored),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// The disks and processes of the original and its copy.
    copies: Vec<(Tokens, Phase)>,
    stored: Stored,
    /// A write whose sender has given up, and its condition.
    delayed: Option<(String, Stored)>,
    /// What the recovery has read when it began to watch.
    watched: Option<Stored>,
    /// The rest is history. Each token's creator, and whether the copy existed by then.
    tokens: Vec<(usize, bool)>,
    /// The copy that was the first to store a token that the other cannot know.
    winner: Option<usize>,
    is_revoked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Proceed(usize),
    Crash(usize),
    DeliverDelayed,
    Copy,
    Watch,
    Revoke,
}

impl State {
    fn verify(&self, at: usize) -> Result<Tokens, TokenLost> {
        let stored = self.stored.as_ref().map(|(token, _)| token.as_str());
        self.copies[at].0.clone().verified(stored)
    }

    fn swap(&mut self, token: String, replaced: &Stored) {
        if self.stored != *replaced {
            return;
        }
        self.is_revoked |= token == REVOKED_TOKEN;
        if let Some((creator, true)) = token.parse().ok().map(|it: usize| self.tokens[it]) {
            self.winner = self.winner.or(Some(creator));
        }
        let version = replaced.as_ref().map_or(0, |(_, version)| version + 1);
        self.stored = Some((token, version));
    }

    fn proceed(&mut self, at: usize) -> Option<()> {
        self.copies[at].1 = match std::mem::take(&mut self.copies[at].1) {
            Phase::Idle => Phase::Verified(self.verify(at).ok()?, self.stored.clone()),
            Phase::Verified(mut tokens, read) => {
                if tokens.needs_next() {
                    tokens.next = self.tokens.len().to_string();
                    self.tokens.push((at, self.copies.len() > 1));
                    self.copies[at].0 = tokens.clone();
                }
                Phase::Saved(tokens.next, read)
            }
            Phase::Saved(token, read) => {
                self.swap(token, &read);
                Phase::Idle
            }
        };
        (self.tokens.len() <= TOKENS_MAX.into()).then_some(())
    }
}

struct FencingTokens;

impl Model for FencingTokens {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            copies: vec![Default::default()],
            ..State::default()
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend((0..state.copies.len()).flat_map(|at| [Step::Proceed(at), Step::Crash(at)]));
        steps.push(Step::DeliverDelayed);
        steps.extend((state.copies.len() == 1).then_some(Step::Copy));
        steps.push(state.watched.as_ref().map_or(Step::Watch, |_| Step::Revoke));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Proceed(at) => state.proceed(at)?,
            Step::Crash(at) => {
                if let Phase::Saved(token, read) = std::mem::take(&mut state.copies[at].1) {
                    state.delayed = Some((token, read));
                }
            }
            Step::DeliverDelayed => {
                let (token, read) = state.delayed.take()?;
                state.swap(token, &read);
            }
            Step::Copy => state.copies.push((state.copies[0].0.clone(), Phase::Idle)),
            Step::Watch => state.watched = Some(state.stored.clone()),
            Step::Revoke => state.swap(REVOKED_TOKEN.to_owned(), &before.watched.clone()?),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("some copy keeps a valid token", |_, it: &State| {
                it.is_revoked || (0..it.copies.len()).any(|at| it.verify(at).is_ok())
            }),
            Property::always("the copy that renews second is fenced", |_, it: &State| {
                let is_fenced = |at| it.verify(at).is_err_and(TokenLost::is_fencing);
                it.winner.is_none_or(|winner| is_fenced(1 - winner))
            }),
            Property::always("a revocation is final", |_, it: &State| {
                let is_revoked = |at| it.verify(at) == Err(TokenLost::Revoked);
                !it.is_revoked || (0..it.copies.len()).all(is_revoked)
            }),
            Property::sometimes("the copy wins", |_, it: &State| it.winner == Some(1)),
            Property::sometimes("a write meets the revocation", |_, it: &State| {
                it.is_revoked && it.delayed.is_some()
            }),
        ]
    }
}

#[test]
fn at_most_one_copy_keeps_a_valid_fencing_token() {
    let checker = FencingTokens.checker().spawn_dfs().join();
    println!("fencing tokens: {} states", checker.unique_state_count());
    checker.assert_properties();
}
