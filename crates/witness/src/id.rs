//! A witness is known by its ID, so that Raft's configuration alone tells it from a member, also in
//! snapshots.

/// "witnes" in ASCII. The ID of a member is a hash, and starts like this with a probability of
/// 2⁻⁴⁸.
const PREFIX: u64 = 0x7769_746e_6573;

/// A removed ID never returns, so each witness of a cluster has another number.
pub fn witness_id(number: u16) -> u64 {
    PREFIX << 16 | u64::from(number)
}

pub fn is_witness(id: u64) -> bool {
    id >> 16 == PREFIX
}
