//! Runs the production code, from the plan to the final check, against models of a cluster.

mod cluster;
mod existing;
mod files;
mod keys;
mod kubernetes;
mod objects;
