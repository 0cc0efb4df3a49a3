//! The steps that wait for a group of threads. Clients take turns.

use std::collections::VecDeque;

use hashbrown::HashMap;
use parking_lot::{Condvar, Mutex, MutexGuard};

use etcd_accounting::Tenant;

/// First steps take precedence over later ones, except at every turn with this number.
const LATER_TURN: usize = 4;

type Step = Box<dyn FnOnce() + Send>;

pub(super) struct RunQueue {
    state: Mutex<State>,
    /// Notified when a step is queued.
    ready: Condvar,
    threads_per_client_max: usize,
}

/// Each read has at most one step here, and the number of reads per connection is limited.
#[derive(Default)]
struct State {
    first: Turns,
    later: Turns,
    turn: usize,
    /// The number of threads that work for each client.
    running: HashMap<Tenant, usize>,
    ended: bool,
}

#[derive(Default)]
struct Turns {
    steps: HashMap<Tenant, VecDeque<Step>>,
    order: VecDeque<Tenant>,
}

impl Turns {
    fn push(&mut self, client: Tenant, step: Step) {
        let steps = self.steps.entry(client.clone()).or_default();
        if steps.is_empty() {
            self.order.push_back(client);
        }
        steps.push_back(step);
    }

    fn next(&mut self, may_run: impl Fn(&Tenant) -> bool) -> Option<(Tenant, Step)> {
        let client = self.order.remove(self.order.iter().position(may_run)?)?;
        let steps = self.steps.get_mut(&client)?;
        let step = steps.pop_front()?;
        if steps.is_empty() {
            drop(self.steps.remove(&client))
        } else {
            self.order.push_back(client.clone())
        }
        Some((client, step))
    }
}

impl RunQueue {
    pub(super) fn new(threads_per_client_max: usize) -> Self {
        Self {
            state: Mutex::default(),
            ready: Condvar::new(),
            threads_per_client_max,
        }
    }

    pub(super) fn push(&self, client: Tenant, step: Step, is_first: bool) {
        let mut state = self.state.lock();
        if state.ended {
            return;
        }
        if is_first {
            state.first.push(client, step)
        } else {
            state.later.push(client, step)
        }
        drop(state);
        self.ready.notify_one();
    }

    /// Runs steps until [`RunQueue::stop`].
    pub(super) fn run(&self) {
        let mut state = self.state.lock();
        while !state.ended {
            if !self.run_next(&mut state) {
                self.ready.wait(&mut state);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn run_one(&self) -> bool {
        self.run_next(&mut self.state.lock())
    }

    /// Returns whether there was a step that may run.
    fn run_next(&self, state: &mut MutexGuard<'_, State>) -> bool {
        let State {
            first,
            later,
            turn,
            running,
            ..
        } = &mut **state;
        *turn = (*turn + 1) % LATER_TURN;
        let may_run = |client: &Tenant| {
            running
                .get(client)
                .is_none_or(|threads| *threads < self.threads_per_client_max)
        };
        let (preferred, other) = if *turn == 0 {
            (later, first)
        } else {
            (first, later)
        };
        let Some((client, step)) = preferred.next(may_run).or_else(|| other.next(may_run)) else {
            return false;
        };
        *running.entry(client.clone()).or_default() += 1;
        MutexGuard::unlocked(state, step);
        state
            .running
            .entry(client)
            .and_replace_entry_with(|_, threads| Some(threads - 1).filter(|left| *left > 0));
        true
    }

    /// Ends the threads and drops waiting steps.
    pub(super) fn stop(&self) {
        let left = std::mem::replace(
            &mut *self.state.lock(),
            State {
                ended: true,
                ..State::default()
            },
        );
        self.ready.notify_all();
        drop(left);
    }
}
