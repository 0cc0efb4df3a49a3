//! A stage of the pipeline is a value with a step function (ADR 48).
//!
//! A step never waits for another stage: what does not fit into the next queue stays in an
//! `OrderedOutbox`. So the server can give each stage a thread, and the simulation can run the same
//! steps on one thread, in any order.

use std::time::{Duration, Instant};

use etcd_base::types::BoxError;

/// When a stage takes its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// At once.
    Now,
    /// When there is input, or at the deadline.
    Input(Option<Instant>),
    /// After the retry interval: it waits for another stage, and takes no input meanwhile.
    Retry,
    /// Never: [`PipelineStage::close`] follows.
    Stopped,
}

/// The result of a step. An error stops the member.
pub(crate) type Stepped = Result<Next, BoxError>;

pub(crate) trait PipelineStage: Sized {
    /// Does the stage's next piece of work and returns when to continue. It may be called earlier
    /// than requested.
    fn step(&mut self) -> Stepped;

    /// Blocks until there is input or the deadline has passed.
    fn wait(&mut self, deadline: Option<Instant>);

    fn close(self) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Runs a stage on the current thread until it stops.
pub(crate) fn run(mut stage: impl PipelineStage, retry: Duration) -> Result<(), BoxError> {
    loop {
        match stage.step()? {
            Next::Now => {}
            Next::Input(deadline) => stage.wait(deadline),
            Next::Retry => std::thread::sleep(retry),
            Next::Stopped => return stage.close(),
        }
    }
}
