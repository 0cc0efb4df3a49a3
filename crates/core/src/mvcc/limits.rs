//! The sizes of the index's nodes, and of the steps in which the store and its watchers work.
//!
//! They are values so that tests can reach every shape and every boundary with few keys.

/// gRPC clients accept 4 MiB by default.
const WATCH_RESPONSE_BYTES_MAX: usize = 2 << 20;

#[derive(Debug)]
pub struct StoreLimits {
    /// Larger leaves make lookups and counts cheaper, smaller ones copies.
    pub(crate) leaf_keys_max: usize,
    pub(crate) inner_children_max: usize,
    /// Tags that a leaf assigns before it renumbers them.
    pub(crate) tags_max: u32,
    /// Rows in a leaf's log before they become a block.
    pub(crate) recent_rows_max: usize,
    /// After a split, a leaf with at most this many rows in the chain copies them.
    pub(crate) copied_rows_max: usize,
    /// A load does not divide fewer rows between cores.
    pub(crate) forked_rows_min: usize,
    /// Keys that a read skips before it checks for cancellation again.
    pub(crate) cancel_check_keys: usize,
    /// Keys whose records are read in one batch if the index lacks information.
    pub(crate) batch_keys: usize,
    /// Records that a response looks up in one batch.
    pub(crate) batch_records: usize,
    /// Keys per step of a search or a usage scan, which takes about a millisecond.
    pub(crate) scan_step_keys: usize,
    /// Rows of a level that are compared to find the largest. Beyond it, only rows with this
    /// fraction of the total count.
    pub(crate) compared_rows_max: u64,
    /// Past changes that are collected from the index. With more, all rows are scanned, which needs
    /// no sorting.
    pub(crate) index_revisions_max: usize,
    /// Size of past changes after which no further main revision is read.
    pub(crate) changes_bytes_max: u64,
    /// A segment of a compaction's hash ends with the main revision at which it reaches this size.
    pub(crate) hash_segment_bytes: u64,
    /// Unchanged segments are read again in turn, which finds corruption: this much per compaction,
    /// or a quarter of what was written before the previous one.
    pub(crate) verified_bytes_min: u64,
    /// Changes after which a step of a catch-up ends.
    pub(crate) catch_up_changes_max: usize,
    /// Rows per read of a catch-up.
    pub(crate) catch_up_rows_max: usize,
    /// Reads per step of a catch-up; a read finds few changes among many unrelated ones.
    pub(crate) catch_up_reads_max: usize,
    /// Size of the events in a watch response with several revisions.
    pub(crate) watch_response_bytes_max: usize,
}

impl StoreLimits {
    pub const PRODUCTION: &Self = &Self {
        // Its entries take nearly 2 KiB, a size class of the allocator.
        leaf_keys_max: 46,
        inner_children_max: 16,
        tags_max: 1 << 30,
        recent_rows_max: 64,
        copied_rows_max: 4096,
        forked_rows_min: 1 << 15,
        cancel_check_keys: 8192,
        batch_keys: 1024,
        batch_records: 128,
        scan_step_keys: 10_000,
        compared_rows_max: 1000,
        index_revisions_max: 4096,
        changes_bytes_max: 1 << 20,
        // A page, which a purge reads anyway.
        hash_segment_bytes: 4 << 10,
        verified_bytes_min: 4 << 20,
        catch_up_changes_max: 1024,
        catch_up_rows_max: 1024,
        catch_up_reads_max: 4,
        watch_response_bytes_max: WATCH_RESPONSE_BYTES_MAX,
    };

    /// For tests.
    #[cfg(any(test, feature = "test-support"))]
    pub const SMALL: &Self = &Self {
        leaf_keys_max: 8,
        inner_children_max: 8,
        tags_max: 500,
        recent_rows_max: 12,
        copied_rows_max: 16,
        forked_rows_min: 6,
        cancel_check_keys: 4,
        batch_keys: 3,
        batch_records: 3,
        scan_step_keys: 3,
        compared_rows_max: 8,
        index_revisions_max: 8,
        changes_bytes_max: 100,
        hash_segment_bytes: 200,
        verified_bytes_min: 500,
        catch_up_changes_max: 4,
        catch_up_rows_max: 2,
        catch_up_reads_max: 2,
        watch_response_bytes_max: 50,
    };
}

impl Default for &StoreLimits {
    fn default() -> Self {
        StoreLimits::PRODUCTION
    }
}
