//! Runs the programs in a directory, with or without a fault.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use etcd_harness::{Running, TIMEOUT, free_port, isolated_command};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::injector::{Fault, Injector};
use crate::seccomp;

pub(crate) const ETCD: &str = env!("CARGO_BIN_EXE_etcd");
pub(crate) const ETCDCTL: &str = env!("CARGO_BIN_EXE_etcdctl");
pub(crate) const ETCDUTL: &str = env!("CARGO_BIN_EXE_etcdutl");
/// How long an operation may go on after a fault, before it counts as waiting for the disk to
/// recover.
const PATIENCE: Duration = Duration::from_secs(2);

/// One run of an operation. Faults hit the files below its working directory.
pub(crate) struct Run {
    directory: TempDir,
    pub fault: Option<Fault>,
    pub injector: Arc<Mutex<Injector>>,
    /// That of the member `m`, which an unfinished bootstrap must keep.
    pub peer_port: u16,
    programs: AtomicU64,
}

pub(crate) struct Program<'a> {
    run: &'a Run,
    child: Running,
    log: PathBuf,
    is_faulty: bool,
}

impl Run {
    pub(crate) fn new(template: Option<&Run>, fault: Option<Fault>) -> Self {
        let directory = TempDir::new().unwrap();
        let root = directory.path().canonicalize().unwrap().join("root");
        match template {
            None => fs::create_dir(&root).unwrap(),
            Some(template) => {
                let mut copy = std::process::Command::new("cp");
                copy.arg("-a").arg(template.path("")).arg(&root);
                assert!(copy.status().unwrap().success());
            }
        }
        Self {
            directory,
            injector: Arc::new(Injector::new(&root, fault.clone()).into()),
            fault,
            peer_port: free_port(),
            programs: AtomicU64::new(0),
        }
    }

    pub(crate) fn path(&self, relative: &str) -> PathBuf {
        self.directory.path().join("root").join(relative)
    }

    /// Calls can fail from now on.
    pub(crate) fn arm(&self) {
        self.injector.lock().armed_by = Some("");
    }

    /// Starts the program that gets the fault.
    pub(crate) fn faulty(&self, program: &str, arguments: &str) -> Program<'_> {
        let log = self.directory.path().join("faulty.log");
        self.spawn(Path::new(program), arguments, log, self.injector.clone())
    }

    /// Starts a program whose calls succeed. It skips syncs too, which saves time.
    pub(crate) fn sound(&self, program: impl AsRef<Path>, arguments: &str) -> Program<'_> {
        let number = self.programs.fetch_add(1, Ordering::Relaxed);
        let log = self.directory.path().join(format!("{number}.log"));
        let injector = Arc::new(Injector::new(&self.path(""), None).into());
        self.spawn(program.as_ref(), arguments, log, injector)
    }

    fn spawn(
        &self,
        program: &Path,
        arguments: &str,
        log: PathBuf,
        injector: Arc<Mutex<Injector>>,
    ) -> Program<'_> {
        let mut command = isolated_command(program, &self.path(""));
        let output = File::create(&log).unwrap();
        command.args(arguments.split_whitespace());
        command.stdout(output.try_clone().unwrap()).stderr(output);
        let is_faulty = Arc::ptr_eq(&injector, &self.injector);
        let child = seccomp::spawn(&mut command, move |call| injector.lock().decide(call));
        Program {
            run: self,
            child: Running(child.unwrap()),
            log,
            is_faulty,
        }
    }

    /// What the faulty program has printed.
    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.directory.path().join("faulty.log")).unwrap_or_default()
    }

    /// Whether a write has failed, and the program has neither repeated it nor named the error.
    pub(crate) fn has_unreported_error(&self) -> bool {
        let Some(Fault::Error { site, errno, .. }) = &self.fault else {
            return false;
        };
        let injector = self.injector.lock();
        let text = std::io::Error::from_raw_os_error(*errno)
            .to_string()
            .to_lowercase();
        let text = text.split(" (").next().unwrap();
        let output = self.output().to_lowercase();
        // Without preallocation, a file only stays sparse.
        let is_optional = site.call == "fallocate" && *errno != libc::EIO;
        injector.fired_at.is_some()
            && site.is_write()
            && !is_optional
            && !(injector.was_retried && *errno != libc::EIO)
            && !output.contains(text)
            && !(*errno == libc::EDQUOT && output.contains("no space left"))
    }

    /// Whether the fault is so old that a program would have gone on by now.
    pub(crate) fn is_stalled(&self) -> bool {
        let fired_at = self.injector.lock().fired_at;
        matches!(self.fault, Some(Fault::Error { .. }))
            && fired_at.is_some_and(|at| at.elapsed() > PATIENCE)
    }
}

impl Program<'_> {
    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub(crate) fn status(&mut self) -> Option<ExitStatus> {
        self.child.0.try_wait().unwrap()
    }

    /// Waits for a condition. Returns false if the program has ended, or is stalled by the fault.
    pub(crate) fn until(
        &mut self,
        what: &str,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<bool> {
        let began = Instant::now();
        loop {
            let is_over = self.status().is_some() || self.is_faulty && self.run.is_stalled();
            if holds(self) {
                return Ok(true);
            } else if is_over {
                return Ok(false);
            }
            ensure!(
                began.elapsed() < TIMEOUT,
                "timed out waiting for {what}: {}",
                self.last_words()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub(crate) fn until_logged(&mut self, text: &str) -> Result<bool> {
        self.until(text, |it| it.output().contains(text))
    }

    /// Waits for the end, and returns whether it was a success.
    pub(crate) fn wait(&mut self) -> Result<bool> {
        let began = Instant::now();
        while self.status().is_none() {
            ensure!(
                began.elapsed() < TIMEOUT,
                "does not end: {}",
                self.last_words()
            );
            std::thread::sleep(Duration::from_millis(3));
        }
        self.end()
    }

    pub(crate) fn succeed(mut self) -> Result<String> {
        ensure!(self.wait()?, "fails: {}", self.last_words());
        Ok(self.output())
    }

    pub(crate) fn stop(&mut self) -> Result<bool> {
        if self.status().is_none() {
            self.child.signal(Signal::SIGTERM);
        }
        self.wait()
    }

    /// Kills it, once it has had time to log an error.
    pub(crate) fn crash(&mut self) -> Result<()> {
        let (run, is_faulty) = (self.run, self.is_faulty);
        run.injector.lock().armed_by.take_if(|_| is_faulty);
        self.until("a report", |_| !is_faulty || !run.has_unreported_error())?;
        let _ = self.child.0.kill();
        self.end().map(drop)
    }

    fn end(&mut self) -> Result<bool> {
        use std::os::unix::process::ExitStatusExt;
        let status = self.child.0.wait()?;
        if self.is_faulty {
            self.run.injector.lock().reboot();
        }
        let is_crash = status
            .signal()
            .is_some_and(|it| ![libc::SIGKILL, libc::SIGTERM].contains(&it));
        let output = self.output();
        if is_crash || output.contains("\"panic\"") || output.contains("panicked") {
            bail!("panics: {}", self.last_words());
        }
        // A restart may well help.
        ensure!(
            status.code() != Some(78),
            "stays down: {}",
            self.last_words()
        );
        Ok(status.success())
    }

    pub(crate) fn last_words(&self) -> String {
        let output = self.output();
        let problem = output
            .lines()
            .rfind(|line| !line.contains("\"level\":\"info\""));
        let line = problem.unwrap_or_default();
        format!(
            "{:.400}",
            line.find("\"msg\"").map_or(line, |at| &line[at..])
        )
    }
}
