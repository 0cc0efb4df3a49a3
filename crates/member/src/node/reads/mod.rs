//! Long reads in steps, and the views that they read from.

pub(crate) mod frozen_view;
pub(crate) mod needs;
pub(crate) mod read_pool;
mod run_queue;
