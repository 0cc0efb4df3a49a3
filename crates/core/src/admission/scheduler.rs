//! A fair scheduler for expensive requests: bounds the cost in flight, and serves clients in
//! proportion to cost.
//!
//! Each client has a FIFO queue and a virtual time, the cost that it has been served. The client
//! with the lowest one goes next, and a new client starts at the current virtual time, so that
//! being idle earns no credit. A request that exceeds the budget runs alone. Nothing overtakes the
//! next request, so a large one cannot starve.

use std::collections::BTreeMap;
use std::hash::Hash;

use hashbrown::HashMap;

/// Identifies a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// `C` identifies clients, and `W` is returned when a request is admitted.
pub struct Scheduler<C, W> {
    budget: u64,
    in_flight: u64,
    /// The clients that have requests.
    clients: HashMap<C, Account<W>>,
    /// The clients with waiting requests, by virtual time and then by arrival.
    turns: BTreeMap<(u64, Ticket), C>,
    virtual_time: u64,
    tickets: u64,
}

struct Account<W> {
    virtual_time: u64,
    waiting: BTreeMap<Ticket, (u64, W)>,
    admitted: HashMap<Ticket, u64>,
}

impl<W> Account<W> {
    fn turn(&self) -> Option<(u64, Ticket)> {
        Some((self.virtual_time, *self.waiting.first_key_value()?.0))
    }
}

impl<C: Clone + Eq + Hash, W> Scheduler<C, W> {
    pub fn new(budget: u64) -> Self {
        Self {
            budget,
            in_flight: 0,
            clients: HashMap::new(),
            turns: BTreeMap::new(),
            virtual_time: 0,
            tickets: 0,
        }
    }

    /// Queues a request. Its caller limits the memory of waiting ones. Call [`Scheduler::admit`]
    /// afterwards.
    pub fn submit(&mut self, client: &C, cost: u64, waiter: W) -> Ticket {
        self.tickets += 1;
        let (ticket, now) = (Ticket(self.tickets), self.virtual_time);
        self.change(client, |account| {
            if account.waiting.is_empty() {
                account.virtual_time = account.virtual_time.max(now);
            }
            account.waiting.insert(ticket, (cost, waiter));
        });
        ticket
    }

    /// The next request that may proceed. Call it until it returns `None`.
    pub fn admit(&mut self) -> Option<W> {
        let (&(time, ticket), client) = self.turns.first_key_value()?;
        let cost = self.clients.get(client)?.waiting.get(&ticket)?.0;
        if self.in_flight > 0 && self.in_flight.saturating_add(cost) > self.budget {
            return None;
        }
        (self.in_flight, self.virtual_time) = (self.in_flight + cost, self.virtual_time.max(time));
        self.change(&client.clone(), |account| {
            account.virtual_time = time.saturating_add(cost);
            account.admitted.insert(ticket, cost);
            account.waiting.remove(&ticket).map(|(_, waiter)| waiter)
        })
    }

    /// Ends a request, whether it was admitted or still waits. Call [`Scheduler::admit`]
    /// afterwards.
    pub fn end(&mut self, client: &C, ticket: Ticket) {
        self.in_flight -= self.change(client, |account| {
            account.waiting.remove(&ticket);
            account.admitted.remove(&ticket).unwrap_or(0)
        });
    }

    /// Changes a client's account, and keeps its turn up to date.
    fn change<T>(&mut self, client: &C, change: impl FnOnce(&mut Account<W>) -> T) -> T {
        let mut account = self.clients.remove(client).unwrap_or_else(|| Account {
            virtual_time: 0,
            waiting: BTreeMap::new(),
            admitted: HashMap::new(),
        });
        if let Some(turn) = account.turn() {
            self.turns.remove(&turn);
        }
        let result = change(&mut account);
        self.turns
            .extend(account.turn().map(|turn| (turn, client.clone())));
        if !account.waiting.is_empty() || !account.admitted.is_empty() {
            self.clients.insert(client.clone(), account);
        } else {
            // Otherwise a client that leaves and returns would never be charged, and could starve
            // one that stays.
            self.virtual_time = self.virtual_time.max(account.virtual_time);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BUDGET: u64 = 100;
    const COST_MAX: u64 = 150;
    const CLIENTS: usize = 4;

    #[derive(Clone, Debug)]
    enum Event {
        Submit(usize, u64),
        /// Cancels a waiting request, or finishes an admitted one.
        End(prop::sample::Index),
        /// The client's connection ends. Its admitted requests are still applied.
        Disconnect(usize),
    }

    struct Open {
        client: usize,
        cost: u64,
        ticket: Ticket,
        is_admitted: bool,
    }

    /// Checks the scheduler against a list of the open requests.
    struct Model {
        scheduler: Scheduler<usize, usize>,
        open: BTreeMap<usize, Open>,
        /// For each waiting client, what each other one has been served since its own last turn.
        overtaken: [[u64; CLIENTS]; CLIENTS],
    }

    impl Model {
        fn waiting(&self, client: usize) -> impl Iterator<Item = usize> {
            let waiting = self
                .open
                .iter()
                .filter(move |(_, it)| it.client == client && !it.is_admitted);
            waiting.map(|(id, _)| *id)
        }

        fn admit_all(&mut self) {
            for client in 0..CLIENTS {
                if self.waiting(client).next().is_none() {
                    self.overtaken[client] = [0; CLIENTS];
                }
            }
            while let Some(id) = self.scheduler.admit() {
                let Open { client, cost, .. } = self.open[&id];
                assert_eq!(
                    self.waiting(client).next(),
                    Some(id),
                    "a client's requests keep their order"
                );
                self.open.get_mut(&id).unwrap().is_admitted = true;
                self.overtaken[client] = [0; CLIENTS];
                for other in (0..CLIENTS).filter(|it| *it != client) {
                    if self.waiting(other).next().is_some() {
                        self.overtaken[other][client] += cost;
                    }
                }
            }
            let admitted: Vec<_> = self
                .open
                .values()
                .filter(|it| it.is_admitted)
                .map(|it| it.cost)
                .collect();
            assert!(
                admitted.len() == 1 || admitted.iter().sum::<u64>() <= BUDGET,
                "the budget holds: {admitted:?}"
            );
            assert_eq!(
                self.scheduler.in_flight,
                admitted.iter().sum::<u64>(),
                "ended requests release their share"
            );
            assert_eq!(
                admitted.is_empty(),
                self.open.is_empty(),
                "an idle server admits anything"
            );
            assert!(
                self.overtaken
                    .iter()
                    .flatten()
                    .all(|cost| *cost <= 2 * COST_MAX),
                "nobody starves: {:?}",
                self.overtaken
            );
        }

        fn end(&mut self, id: usize) {
            let Open { client, ticket, .. } = self.open.remove(&id).unwrap();
            self.scheduler.end(&client, ticket);
            self.admit_all();
        }
    }

    proptest! {
        #[test]
        fn bounds_hold_and_no_client_starves(events in prop::collection::vec(prop_oneof![
            9 => (0..CLIENTS, 1..=COST_MAX).prop_map(|(client, cost)| Event::Submit(client, cost)),
            5 => any::<prop::sample::Index>().prop_map(Event::End),
            1 => (0..CLIENTS).prop_map(Event::Disconnect),
        ], 0..120)) {
            let scheduler = Scheduler::new(BUDGET);
            let mut model = Model { scheduler, open: BTreeMap::new(), overtaken: Default::default() };
            for (id, event) in events.into_iter().enumerate() {
                match event {
                    Event::Submit(client, cost) => {
                        let ticket = model.scheduler.submit(&client, cost, id);
                        model.open.insert(id, Open { client, cost, ticket, is_admitted: false });
                        model.admit_all();
                    }
                    Event::End(index) if !model.open.is_empty() => model.end(*model.open.keys().nth(index.index(model.open.len())).unwrap()),
                    Event::End(_) => {}
                    Event::Disconnect(client) => {
                        while let Some(id) = model.waiting(client).last() {
                            model.end(id);
                        }
                    }
                }
            }
            while let Some((id, _)) = model.open.iter().find(|(_, it)| it.is_admitted) {
                model.end(*id);
            }
            prop_assert!(model.scheduler.clients.is_empty() && model.scheduler.turns.is_empty());
        }
    }
}
