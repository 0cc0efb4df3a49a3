//! Checks the invariants against the world's true history.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{AUDIT, EMPTY, HOUR, RETENTION, Site, World};
use crate::recovery_error::RecoveryError;
use crate::tests::cluster::{Life, Model};
use crate::tests::invariants::{self, check_exact, open, wanted};
use crate::tests::memory::{Files, StoreFault};
use crate::{Archive, RecoveryOptions, Target, TimelineId, at_millisecond};

impl World {
    /// Mostly close to a change.
    pub(super) fn draw_wanted(&mut self, archive: &Archive) -> RecoveryOptions {
        let life = self.lives.choose(&mut self.random).unwrap().borrow();
        let near = life.log.choose(&mut self.random).unwrap();
        let distance = *[2, 1_500, 20_000].choose(&mut self.random).unwrap();
        let time = near.time + self.random.random_range(-distance..distance);
        let target = match self.random.random_range(0..8) {
            0 => Target::Latest,
            1 | 2 => Target::Revision(near.state.revision),
            3 => Target::Index(near.state.index),
            _ => Target::Time(at_millisecond(time.min(self.clock.now()))),
        };
        let timeline = archive.catalog.timelines.choose(&mut self.random);
        let mut wanted = wanted(
            target,
            timeline
                .map(|it| it.id)
                .filter(|_| self.random.random_bool(0.3)),
        );
        wanted.accepts_earlier = self.random.random_bool(0.1);
        wanted
    }

    pub(super) async fn check(&mut self, samples: usize) {
        let (files, lives) = (self.files(), self.lives());
        let archive = self.open(&files).await;
        let scratch = self.scratch.path().to_owned();
        if self.is_traced {
            files.keys().for_each(|name| println!("      {name}"));
        }
        for _ in 0..samples {
            let wanted = self.draw_wanted(&archive);
            let found = archive.recover::<Model>(&wanted, &scratch).await;
            match &found {
                Ok(found) => {
                    check_exact(&lives, &archive.catalog, &wanted, found);
                    self.counts.restored += 1;
                }
                Err(RecoveryError::Failed(cause)) => panic!("{wanted:?}: {cause}"),
                Err(_) => self.counts.rejected += 1,
            }
            match (&found, archive.coverage(&wanted, &scratch).await) {
                (Ok(found), Ok(coverage)) => {
                    let is_inside = coverage.revisions.contains(&found.state.revision);
                    assert!(
                        is_inside || self.has_flipped_bit,
                        "{wanted:?} is not in {:?}",
                        coverage.revisions
                    );
                }
                (Ok(_), Err(error)) => panic!("{wanted:?} can be restored, but: {error}"),
                (Err(_), coverage) => self.counts.foreseen += u64::from(coverage.is_err()),
            }
            let expected = found.ok().map(|found| found.state);
            let readable = (&files, archive.keyring.clone());
            invariants::check_store_errors(readable, &wanted, expected, &scratch).await;
            if self.keys.is_encrypted() {
                let (some, all) = (
                    (&files, self.keys.subset(&mut self.random)),
                    (&lives[..], &archive.catalog),
                );
                let is_missing =
                    invariants::check_missing_keys(some, all, &wanted, expected, &scratch);
                self.counts.missing_keys += u64::from(is_missing.await);
            }
        }
        for timeline in &archive.catalog.timelines {
            // Without a random number, which would change the histories of all seeds.
            let highest = timeline.highest_revision();
            let lowest = timeline.snapshots.first().map_or(1, |it| it.revision);
            let first = lowest + self.clock.now() % (highest - lowest + 1).max(1);
            for period in [(1, i64::MAX), (first, first + 3)] {
                let is_intact = !self.has_flipped_bit;
                let listed = invariants::check_changes(
                    &lives,
                    (&archive, timeline),
                    period,
                    is_intact,
                    &scratch,
                );
                self.counts.listed += u64::from(Box::pin(listed).await);
            }
        }
        if self.keys.is_encrypted() {
            invariants::check_encrypted(&files, !self.has_flipped_bit);
            for process in &self.processes {
                invariants::check_encrypted(&process.host.spool.shared.lock().files, true);
            }
        }
        // Only reading a file shows a flipped bit.
        if self.has_flipped_bit {
            return;
        }
        let offered = invariants::offered(&archive.catalog);
        for &(id, from, to) in offered.sample(&mut self.random, samples) {
            let between = self
                .random
                .random_range(from.as_millisecond()..=to.as_millisecond());
            for time in [from, at_millisecond(between), to] {
                let wanted = wanted(Target::Time(time), Some(id));
                match archive.recover::<Model>(&wanted, &scratch).await {
                    Ok(found) => check_exact(&lives, &archive.catalog, &wanted, &found),
                    Err(error) => panic!("{time} of {id} is listed, but: {error}"),
                }
                self.counts.offered += 1;
            }
        }
        self.check_health(&archive).await;
    }

    /// Whether any timeline restores a state that a life had at a time, or later.
    async fn has_state_since(&self, archive: &Archive, life: &Life, time: i64) -> bool {
        let then = life.log.partition_point(|it| it.time < time);
        let states = &life.log[then.saturating_sub(1)..];
        for timeline in archive.catalog.timelines.iter().rev() {
            let wanted = wanted(Target::Latest, Some(timeline.id));
            if let Ok(found) = archive.recover::<Model>(&wanted, self.scratch.path()).await
                && states
                    .iter()
                    .any(|it| it.state.content == found.state.content)
            {
                return true;
            }
        }
        false
    }

    /// A healthy report means that the recovery point is current.
    async fn check_health(&mut self, archive: &Archive) {
        for at in 0..self.processes.len() {
            let report = self.processes[at].host.report.borrow().clone();
            let Some((report, time)) = report else {
                continue;
            };
            let Some(age) = report
                .recovery_point_age_milliseconds
                .filter(|age| *age < 30_000)
            else {
                continue;
            };
            // An archiver that lags may collide with a clone's at any time, and finds out with its
            // next audit.
            let is_settled =
                !self.has_clone && time > self.disturbed + 2 * AUDIT.as_millis() as i64;
            if !report.error.is_empty() || !is_settled {
                continue;
            }
            let point = time - age as i64;
            let mut is_current = false;
            for life in self
                .lives()
                .iter()
                .filter(|it| it.ended.is_none_or(|ended| ended >= point))
            {
                is_current = is_current || self.has_state_since(archive, life, point).await;
            }
            assert!(
                is_current,
                "archiver {at} reports {report:?} at {time}, but that cannot be restored"
            );
            self.counts.healthy += 1;
        }
    }

    /// Once everything works, each archiver is healthy and each cluster's state is in the archive.
    pub(super) async fn check_recovered(&mut self) {
        let archive = self.open(&self.files()).await;
        let timelines = &archive.catalog.timelines;
        self.counts.timelines += timelines.len() as u64;
        self.counts.conflicts += timelines.iter().filter(|it| it.conflict.is_some()).count() as u64;
        for process in &self.processes {
            let (report, _) = process.host.report.borrow().clone().unwrap();
            let is_current = report
                .recovery_point_age_milliseconds
                .is_some_and(|age| age < 10_000);
            let is_well = report.error.is_empty() || report.error.contains("clocks");
            assert!(
                is_current && is_well,
                "archiver {} reports {report:?}",
                process.host.number
            );
        }
        if self.has_flipped_bit {
            return;
        }
        let periods = timelines.iter().map(|it| it.key_periods().len() as u64);
        self.counts.rotations += periods.map(|it| it.saturating_sub(1)).sum::<u64>();
        // After a rotation, the latest state needs only the newest key.
        let rotated = open(&self.files(), StoreFault::None, self.keys.recovery(1))
            .await
            .unwrap();
        for site in 0..self.sites.len() {
            let life = self.sites[site].borrow().borrow().clone();
            let is_archived = self
                .has_state_since(&rotated, &life, self.clock.now())
                .await;
            assert!(
                is_archived,
                "the state of site {site} is not in the archive"
            );
        }
        // Without `--timeline`, the latest state is that of the only cluster, or the target is
        // ambiguous.
        let latest = archive
            .recover::<Model>(&wanted(Target::Latest, None), self.scratch.path())
            .await;
        match (latest, &self.sites[..]) {
            (Ok(found), [site]) => {
                assert_eq!(found.state.content, site.borrow().borrow().state().content)
            }
            (Ok(found), _) => assert!(
                self.has_wrong_clock,
                "{} was chosen among clusters",
                found.snapshot
            ),
            (Err(error), _) => assert!(matches!(error, RecoveryError::Ambiguous(_)), "{error}"),
        }
    }

    pub(super) async fn check_retention(&mut self) {
        let deletions = std::mem::take(&mut self.store.shared.lock().deletions);
        for (process, deleted, before) in deletions {
            self.trace(format!("  archiver {process} deleted {deleted:#?}"));
            let window = self.clock.now() - (RETENTION.hours as i64 - 1) * HOUR;
            invariants::check_retention(
                &before,
                &deleted,
                (!self.has_wrong_clock).then_some(window),
            );
            self.counts.pruned += 1;
            // Nothing of a cluster that this archiver's site has never been, or been restored from.
            let site = self.processes[process].site;
            if self.sites.len() > 1 && !self.has_clone && self.last_restore.is_none() {
                let foreign = self
                    .timelines_written_by(|other| other != site, &before)
                    .await;
                let touched = invariants::timelines_of(&deleted);
                assert!(
                    touched.is_disjoint(&foreign),
                    "retention deleted files of {foreign:?}"
                );
            }
        }
    }

    /// The timelines whose latest state is one with changes that a site has now.
    async fn timelines_written_by(
        &self,
        is_site: impl Fn(usize) -> bool,
        files: &Files,
    ) -> BTreeSet<TimelineId> {
        let archive = self.open(files).await;
        let mut written = BTreeSet::new();
        for timeline in &archive.catalog.timelines {
            let wanted = wanted(Target::Latest, Some(timeline.id));
            let Ok(found) = archive.recover::<Model>(&wanted, self.scratch.path()).await else {
                continue;
            };
            let has_it = |site: &Site| {
                site.borrow()
                    .borrow()
                    .log
                    .iter()
                    .any(|it| it.state == found.state)
            };
            let mut sites = self.sites.iter().enumerate();
            if found.state.content != EMPTY.content
                && sites.any(|(at, site)| is_site(at) && has_it(site))
            {
                written.insert(timeline.id);
            }
        }
        written
    }
}
