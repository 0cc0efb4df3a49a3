//! How much a long operation on the database does at once. These are values so that tests get
//! several steps from little data.

/// Amount of data copied per defragmentation step. A step takes about 12 ms plus one sync, during
/// which others may have to wait.
pub const DEFRAGMENT_STEP_BYTES: u64 = 2 << 20;

#[derive(Clone, Copy, Debug)]
pub(super) struct StepSizes {
    /// A frame of a stream, and a transaction of an import.
    pub(super) batch_bytes: usize,
    /// Read per step of a snapshot, a hash or a scrub.
    pub(super) read_bytes: usize,
    /// Examined per step while a snapshot is planned.
    pub(super) plan_rows: usize,
    pub(super) defragment_bytes: u64,
}

impl StepSizes {
    pub(super) const PRODUCTION: Self = Self {
        batch_bytes: 512 << 10,
        read_bytes: 512 << 10,
        plan_rows: 20_000,
        defragment_bytes: DEFRAGMENT_STEP_BYTES,
    };
}
