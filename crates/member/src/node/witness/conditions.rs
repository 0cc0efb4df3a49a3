//! Tests whether a store honours write conditions. Some accept and ignore them.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::error::{NOT_ATOMIC, StoreFlaw, WitnessError};
use super::location::Location;
use super::store::ObjectVersion;

const CONCURRENT_WRITES: usize = 4;
/// A store that is not atomic passes single rounds by chance, above all while connections are still
/// being opened.
const ROUNDS_MAX: usize = 30;
/// No further round begins after this time, because a store may allow one write per second.
const RACE_DURATION_MAX: Duration = Duration::from_secs(8);

fn not_atomic(location: &Location) -> WitnessError {
    WitnessError::NotAtomic {
        url: location.url.clone(),
    }
}

fn rejected(location: &Location, name: &str) -> WitnessError {
    WitnessError::ConditionRejected {
        url: location.url.clone(),
        name: name.to_owned(),
    }
}

/// The verdict that [`verify`] has recorded in its object, if any.
pub(super) async fn recorded_failure(
    location: &Location,
    name: &str,
    record: &str,
) -> Result<Option<WitnessError>, WitnessError> {
    let found = location.get_beside(name, record).await?;
    let has_failed = found.is_some_and(|(content, _)| content == NOT_ATOMIC);
    Ok(has_failed.then(|| not_atomic(location)))
}

/// Overwrites the object of [`verify`], as a failover would the `record`.
pub(super) async fn overwrite(
    location: &Location,
    name: &str,
    record: &str,
) -> Result<(), WitnessError> {
    let (content, version) = match location.get_beside(name, record).await? {
        // The proof must outlast this write.
        Some((content, version)) if content == NOT_ATOMIC => (NOT_ATOMIC.to_owned(), Some(version)),
        Some((_, version)) => (unique(), Some(version)),
        None => (unique(), location.put(name, unique(), None).await?),
    };
    let written = location.put(name, content, version).await?;
    written.map(drop).ok_or_else(|| rejected(location, name))
}

fn unique() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Uses an object that nothing else writes.
pub(super) async fn verify(location: &Location, name: &str) -> Result<(), WitnessError> {
    let unfit = |flaw| WitnessError::Unfit {
        url: location.url.clone(),
        flaw,
    };
    location.put(name, unique(), None).await?;
    if location.put(name, unique(), None).await?.is_some() {
        return Err(unfit(StoreFlaw::IgnoresAbsence));
    }
    let found = location.get(name).await?;
    let (content, mut version) = found.ok_or_else(|| unfit(StoreFlaw::HidesNewObjects))?;
    if content == NOT_ATOMIC {
        return Err(not_atomic(location));
    }
    let began = Instant::now();
    for round in 0..ROUNDS_MAX {
        let mut results =
            join_all((0..CONCURRENT_WRITES).map(|_| replace(location, name, &version))).await;
        if round == 0 {
            // Concurrent writes may all be rejected. One more also tests an outdated version.
            results.push(replace(location, name, &version).await);
        }
        let winners = Vec::from_iter(results.iter().flatten().flatten().cloned());
        if winners.len() > 1 {
            if let Err(error) = record_failure(location, name).await {
                tracing::warn!(%error, "cannot record the failed test in the store");
            }
            return Err(not_atomic(location));
        }
        let (content, current) = location
            .get(name)
            .await?
            .ok_or_else(|| unfit(StoreFlaw::LosesObjects))?;
        // A write may fail because of the others, which says nothing about the conditions: Ceph 16
        // answers the loser of a race with status 500, and later rounds may run into a rate limit.
        if round == 0 {
            let single_write = results.pop();
            single_write.transpose()?;
            if winners.is_empty() {
                let error = results.into_iter().find_map(Result::err);
                let unfit = || unfit(StoreFlaw::AcceptsNoReplacement);
                return Err(error.unwrap_or_else(unfit));
            }
        }
        if winners.iter().any(|winner| content != winner) {
            return Err(unfit(StoreFlaw::ReturnsOutdated));
        }
        version = current;
        if began.elapsed() >= RACE_DURATION_MAX {
            break;
        }
    }
    Ok(())
}

/// Returns the new content if the store accepts it.
async fn replace(
    location: &Location,
    name: &str,
    version: &ObjectVersion,
) -> Result<Option<String>, WitnessError> {
    let content = unique();
    let written = location
        .put(name, content.clone(), Some(version.clone()))
        .await?;
    Ok(written.map(|_| content))
}

/// Keeps a later test from passing by chance, also after a restart or under another leader.
async fn record_failure(location: &Location, name: &str) -> Result<(), WitnessError> {
    let version = location.get(name).await?.map(|(_, version)| version);
    let written = location.put(name, NOT_ATOMIC, version).await?;
    written.map(drop).ok_or_else(|| rejected(location, name))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use parking_lot::Mutex;

    use super::*;
    use crate::node::WitnessStore;
    use etcd_base::types::BoxError;

    /// Has one object, and accepts a second write that replaces the version `lapse`.
    #[derive(Default)]
    struct RacyStore {
        versions: Mutex<Vec<Bytes>>,
        lapse: Option<usize>,
        /// This many of the writes that name an outdated version get an error.
        errors: Mutex<usize>,
    }

    fn location(store: RacyStore) -> Location {
        Location {
            store: Some(Arc::new(store)),
            url: String::new(),
            timeout: Duration::ZERO,
        }
    }

    #[async_trait::async_trait]
    impl WitnessStore for RacyStore {
        async fn get(&self, _: &str, _: &str) -> Result<Option<(Bytes, ObjectVersion)>, BoxError> {
            let versions = self.versions.lock();
            Ok(versions
                .last()
                .map(|content| (content.clone(), [Some(versions.len().to_string()), None])))
        }

        async fn put(
            &self,
            _: &str,
            _: &str,
            content: Bytes,
            replaced: Option<ObjectVersion>,
        ) -> Result<Option<ObjectVersion>, BoxError> {
            let mut versions = self.versions.lock();
            let replaced = replaced.map_or(0, |[version, _]| version.unwrap().parse().unwrap());
            let is_accepted = replaced == versions.len()
                || Some(replaced) == self.lapse && replaced + 1 == versions.len();
            let mut errors = self.errors.lock();
            if !is_accepted && replaced > 0 && *errors > 0 {
                *errors -= 1;
                return Err("status 500".into());
            }
            versions.extend(is_accepted.then_some(content));
            Ok(is_accepted.then(|| [Some(versions.len().to_string()), None]))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_lapse_in_any_round_fails_this_test_and_the_next() {
        for lapse in (1..=ROUNDS_MAX).chain([usize::MAX]) {
            let location = location(RacyStore {
                lapse: Some(lapse),
                ..RacyStore::default()
            });
            for _ in 0..2 {
                let error = verify(&location, "test").await.err();
                overwrite(&location, "test", "").await.unwrap();
                assert_eq!(
                    error.map(|error| matches!(error, WitnessError::NotAtomic { .. })),
                    (lapse <= ROUNDS_MAX).then_some(true)
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_losers_of_a_race_may_get_an_error() {
        for (errors, is_fit) in [(CONCURRENT_WRITES - 1, true), (CONCURRENT_WRITES, false)] {
            let location = location(RacyStore {
                errors: errors.into(),
                ..RacyStore::default()
            });
            let error = verify(&location, "test").await.err();
            assert_eq!(
                error.map(|it| it.to_string()).as_deref(),
                (!is_fit).then_some("status 500")
            );
        }
    }
}
