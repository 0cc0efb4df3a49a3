//! The steps that wait for a group of threads, with fair queuing among clients.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;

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
    spare_needed: Condvar,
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
    /// The number of steps in both queues.
    queued: usize,
    waiting_for_disk: usize,
    running_spares: usize,
    ended: bool,
}

impl State {
    fn needs_spare(&self) -> bool {
        self.queued > 0 && self.running_spares < self.waiting_for_disk
    }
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
            spare_needed: Condvar::new(),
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
        state.queued += 1;
        self.wake_spare(&state);
        drop(state);
        self.ready.notify_one();
    }

    fn wake_spare(&self, state: &State) {
        if state.needs_spare() {
            self.spare_needed.notify_one();
        }
    }

    /// Runs steps until [`RunQueue::stop`]. A spare thread only does while another one waits for
    /// the disk.
    pub(super) fn run(self: &Arc<Self>, is_spare: bool) {
        let queue = self.clone();
        etcd_base::disk::set_wait_handler(move |read| {
            let mut state = queue.state.lock();
            state.waiting_for_disk += 1;
            queue.wake_spare(&state);
            MutexGuard::unlocked(&mut state, read);
            state.waiting_for_disk -= 1;
        });
        let mut state = self.state.lock();
        while !state.ended {
            if !is_spare {
                if !self.run_next(&mut state) {
                    self.ready.wait(&mut state);
                }
            } else if !(state.needs_spare() && self.run_as_spare(&mut state)) {
                self.spare_needed.wait(&mut state);
            }
        }
    }

    fn run_as_spare(&self, state: &mut MutexGuard<'_, State>) -> bool {
        state.running_spares += 1;
        let has_run = self.run_next(state);
        state.running_spares -= 1;
        // Other threads may have gone to sleep because this client had all that it may have.
        if has_run && state.queued > 0 {
            self.ready.notify_one();
        }
        has_run
    }

    pub(super) fn queued(&self) -> usize {
        self.state.lock().queued
    }

    #[cfg(any(test, feature = "test-support"))]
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
        state.queued -= 1;
        MutexGuard::unlocked(state, step);
        state
            .running
            .entry(client)
            .and_replace_entry_with(|_, threads| Some(threads - 1).filter(|left| *left > 0));
        true
    }

    /// Ends the threads and drops waiting steps.
    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        (state.ended, state.queued) = (true, 0);
        let left = [take(&mut state.first), take(&mut state.later)];
        drop(state);
        self.ready.notify_all();
        self.spare_needed.notify_all();
        drop(left);
    }
}
