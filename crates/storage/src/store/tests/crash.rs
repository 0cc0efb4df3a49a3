//! Power failures and disk errors: a restart always finds the last checkpoint or the one being
//! written, complete and with its applied index.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::sample::{Model, State, state};
use super::small_steps;
use crate::bbolt;
use crate::store::*;
use etcd_base::disk::{Fault, SimulatedDisk};

const DIRECTORY: &str = "/member";
/// Number of power failures per test run.
const CUTS: u64 = 8;

/// Seeds to test: as many as are needed for `POWER_CUTS` power failures, 1,200 by default.
fn seeds() -> u64 {
    let cuts = std::env::var("POWER_CUTS").ok();
    let cuts: u64 = cuts.map_or(1_200, |cuts| cuts.parse().unwrap());
    cuts.div_ceil(CUTS)
}

/// Number of power failures by the operation they interrupted.
#[derive(Debug, Default)]
struct Cuts {
    start: u64,
    work: u64,
    /// No operation was in progress.
    rest: u64,
}

/// So small that pages are written before the commit.
const CACHE_BYTES: usize = 64 << 10;

/// A store during a test run, and the expected state.
struct Life {
    disk: SimulatedDisk,
    rng: SmallRng,
    model: Model,
    /// The state that must be on disk.
    durable: State,
    /// The alternative state, if a write has failed.
    possible: Option<State>,
    created: bool,
    /// A snapshot taken earlier, and its state.
    snapshot: Option<(Bytes, State)>,
    /// The imported state that the raft log refers to. It must be installed in any case.
    marked: Option<State>,
}

impl Life {
    fn new(seed: u64) -> Self {
        let disk = SimulatedDisk::new();
        disk.create_dir_all(Path::new(DIRECTORY)).unwrap();
        Self {
            disk,
            rng: SmallRng::seed_from_u64(seed),
            model: match seed % 8 {
                0 => Model::with_large_values(seed),
                _ => Model::new(seed),
            },
            durable: State::default(),
            possible: None,
            created: false,
            snapshot: None,
            marked: None,
        }
    }

    /// Opens or creates the store and checks its contents. `None` if the power failed in the
    /// meantime.
    fn start(&mut self) -> Result<Store, StoreError> {
        let disk = Arc::new(self.disk.clone());
        let opened = small_steps::open(disk.clone(), Path::new(DIRECTORY), CACHE_BYTES);
        let (mut store, mut loaded) = match opened {
            Err(StoreError::Missing(_)) if !self.created => {
                let store = small_steps::create(disk, Path::new(DIRECTORY), CACHE_BYTES)?;
                self.created = true;
                (store, Loaded::default())
            }
            opened => opened?,
        };
        self.created = true;
        let importer = store.importer();
        if let Some(marked) = &self.marked {
            if importer.has_imported()? {
                loaded = store.install(importer.reopen()?)?;
            }
            self.durable = marked.clone();
            self.marked = None;
        }
        importer.discard();
        let found = state(&store, &loaded)?;
        if self
            .possible
            .take()
            .is_some_and(|possible| found == possible)
        {
            self.durable = found;
        } else {
            assert!(
                found == self.durable,
                "{found:#?}\nis not\n{:#?}",
                self.durable
            );
        }
        // Unlike other reads, these verify the padding too.
        for (revision, (row, _)) in &self.durable.revisions {
            if row.record_bytes > 1 << 16 {
                store.reader().intact_record(*revision)?;
            }
        }
        assert!(
            !store
                .corruption()
                .has_corrupt_blocks
                .load(Ordering::Relaxed)
        );
        self.model.state = self.durable.clone();
        Ok(store)
    }

    /// Writes, defragments, takes and installs snapshots until something fails.
    fn work(&mut self, store: &mut Store, rounds: usize) -> Result<(), StoreError> {
        for _ in 0..rounds {
            match self.rng.random_range(0..10) {
                // An aborted defragmentation leaves the store unchanged.
                0 | 1 => drop(store.defragment_step()?),
                2 => {
                    let snapshot = snapshot_of(store)?;
                    self.snapshot = Some((snapshot, self.durable.clone()));
                }
                3 if self.snapshot.is_some() => self.install(store)?,
                _ => self.write(store)?,
            }
        }
        Ok(())
    }

    fn write(&mut self, store: &mut Store) -> Result<(), StoreError> {
        let checkpoint = self.model.next_checkpoint();
        self.possible = Some(self.model.state.clone());
        store.write(&checkpoint)?;
        self.durable = self.model.state.clone();
        self.possible = None;
        Ok(())
    }

    fn install(&mut self, store: &mut Store) -> Result<(), StoreError> {
        let Some((snapshot, state)) = self.snapshot.take() else {
            return Ok(());
        };
        let file = bbolt::File::from_bytes("snapshot", snapshot).unwrap();
        // An import that fails changes nothing.
        let Ok(imported) = store.importer().import(&file, &Edit::default()) else {
            return Ok(());
        };
        self.marked = Some(state.clone());
        store.install(imported)?;
        self.marked = None;
        self.durable = state.clone();
        self.model.state = state;
        Ok(())
    }
}

fn snapshot_of(store: &Store) -> Result<Bytes, StoreError> {
    let frozen = store.frozen()?;
    let mut written = Vec::new();
    let failed = |error| match error {
        bbolt::WriteError::Source(error) => error,
        other => panic!("{other}"),
    };
    let layout = bbolt::Layout::plan(&frozen).map_err(failed)?;
    layout.write(&frozen, &mut written).map_err(failed)?;
    Ok(written.into())
}

#[test]
fn no_power_cut_loses_a_checkpoint_or_leaves_half_of_one() {
    let mut cuts = Cuts::default();
    for seed in 0..seeds() {
        let mut life = Life::new(seed);
        for _ in 0..CUTS {
            // Half of them fail early, so that many do so while the store is being opened.
            let calls = match life.rng.random_range(0..2) {
                0 => life.rng.random_range(0..30),
                _ => life.rng.random_range(0..400),
            };
            life.disk.fail_after(calls, Fault::PowerCut);
            let started = life.start();
            let hit = match &started {
                Err(_) => &mut cuts.start,
                Ok(_) => &mut cuts.work,
            };
            match started.and_then(|mut store| life.work(&mut store, 40)) {
                Err(_) => *hit += 1,
                Ok(()) => {
                    life.disk.fail_never();
                    cuts.rest += 1;
                }
            }
            let crash_seed = life.rng.random();
            life.disk.crash(crash_seed);
        }
        let mut store = life
            .start()
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        life.work(&mut store, 5).unwrap();
    }
    println!("database: {} power cuts: {cuts:?}", seeds() * CUTS);
    assert!(cuts.start > seeds() && cuts.work > seeds());
}

/// Tries each of the first calls and ever fewer of the later ones, which do the same again; all of
/// them if `POWER_CUTS` is set.
#[test]
fn a_failing_call_stops_the_store_and_loses_nothing() {
    let skips = std::env::var_os("POWER_CUTS").is_none();
    for fault in [Fault::InputOutput, Fault::NoSpace] {
        let mut calls = 0;
        loop {
            let mut life = Life::new(1);
            life.disk.fail_after(calls, fault);
            let failed = life.start().and_then(|mut store| {
                let failed = life.work(&mut store, 25);
                if let Err(error) = &failed {
                    check_poisoned(&mut store, error);
                }
                failed
            });
            if life.disk.calls() <= calls {
                break;
            }
            // Errors on closing a replaced database may be ignored, as it is no longer needed.
            let text = failed.err().map(|error| error.to_string());
            let expected = match fault {
                Fault::NoSpace => "no space left on device: free space in /member",
                _ => "Input/output error",
            };
            assert!(
                text.as_ref().is_none_or(|text| text.contains(expected)),
                "call {calls}: {text:?}"
            );
            // The process ends without a power failure and restarts.
            let mut store = life
                .start()
                .unwrap_or_else(|error| panic!("call {calls}: {error}"));
            life.work(&mut store, 3).unwrap();
            calls += if skips { 1 + calls / 20 } else { 1 };
        }
        assert!(calls > 200, "{calls} calls can fail");
    }
}

fn check_poisoned(store: &mut Store, error: &StoreError) {
    let checkpoint = Checkpoint {
        applied_index: u64::MAX,
        ..Checkpoint::default()
    };
    let again = store.write(&checkpoint).unwrap_err();
    assert_eq!(again.to_string(), error.to_string());
    let read = store.reader().record(etcd_base::types::Revision::new(2, 0));
    assert_eq!(read.unwrap_err().to_string(), error.to_string());
}
