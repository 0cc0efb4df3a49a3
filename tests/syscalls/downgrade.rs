//! Stops a member at random moments of a busy downgrade. The older etcd must start on its data.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::operations::{downgrading_member, is_converted};
use crate::program::Run;
use crate::server::{Acknowledged, Client, Server};

pub(crate) fn stop_at_random_moments(count: u64, older: &Path) -> Result<()> {
    let (template, mut keys) = (Run::new(None, None), Acknowledged::new());
    downgrading_member(&template, &mut keys)?;
    // Enough for compactions, snapshots and the replay to take a while.
    let mut server = Server::sound(&template, "")?;
    ensure!(server.client.add(&mut keys, 20, 200_000) && server.client.add_garbage(300, 100_000));
    server.program.crash()?;
    for seed in 0..count {
        let run = Run::new(Some(&template), None);
        stop(&run, keys.clone(), seed, older).with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

fn stop(run: &Run, mut keys: Acknowledged, seed: u64, older: &Path) -> Result<()> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut server = Server::faulty(run, "--snapshot-count=20");
    let is_during_startup = seed.is_multiple_of(4);
    ensure!(if is_during_startup {
        // Its signal handlers are installed then.
        server
            .program
            .until_logged("server has already been initialized")?
    } else {
        server.is_ready()?
    });
    let (url, is_over) = (server.client.url.clone(), AtomicBool::new(false));
    let repeat = |work: &mut dyn FnMut(&Client<'_>) -> bool| {
        let client = Client::new(run, url.clone());
        while work(&client) && !is_over.load(Ordering::Relaxed) {
            std::thread::yield_now();
        }
    };
    let delay =
        Duration::from_millis(random.random_range(0..if is_during_startup { 150 } else { 400 }));
    let chores: [fn(&Client<'_>) -> bool; 3] = [
        |it| it.compact(false),
        |it| it.defragment(),
        |it| it.checkpoint(),
    ];
    let has_stopped = std::thread::scope(|scope| {
        scope.spawn(|| repeat(&mut |client| client.add(&mut keys, 1, 2_000)));
        for mut chore in chores.into_iter().filter(|_| random.random_bool(0.6)) {
            scope.spawn(move || repeat(&mut chore));
        }
        std::thread::sleep(delay);
        let has_stopped = server.program.stop();
        is_over.store(true, Ordering::Relaxed);
        has_stopped
    })?;
    ensure!(
        has_stopped && is_converted(run),
        "not converted: {}",
        server.program.last_words()
    );
    Server::of_program(run, older, "")?.client.require(&keys)
}
