//! Reserves the node ports and cluster IPs of restored services. kube-apiserver only notices them
//! after minutes, and could give them to new services until then.

use std::collections::BTreeSet;
use std::net::IpAddr;

use prost::Message;

use super::super::apply::{WriteError, guarded_put};
use super::object::{Envelope, PROTOBUF};
use crate::past::{Registry, Writable};

const RANGES: [&str; 3] = ["servicenodeports", "serviceips", "secondaryserviceips"];
/// The size of the largest range that kube-apiserver accepts.
const BITS_MAX: usize = 1 << 20;
/// Number of attempts at a range that API servers change too.
const ATTEMPTS_MAX: usize = 20;

#[derive(Message)]
struct RangeAllocation {
    #[prost(bytes = "vec", tag = "1")]
    metadata: Vec<u8>,
    /// Such as `30000-32767` or `10.96.0.0/12`.
    #[prost(string, tag = "2")]
    range: String,
    /// A big-endian number with one bit for each port or address.
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

pub(in crate::ctl::restore) async fn reserve(
    cluster: &impl Writable,
    registry: &Registry,
    addresses: &BTreeSet<String>,
) -> Result<(), WriteError> {
    'ranges: for range in RANGES.iter().filter(|_| !addresses.is_empty()) {
        let key = registry.key(&format!("ranges/{range}"));
        for _ in 0..ATTEMPTS_MAX {
            let stored = cluster.get(&key).await?;
            let reserved =
                stored.and_then(|it| Some((with(&it.value, addresses)?, it.mod_revision)));
            let Some((value, revision)) = reserved else {
                continue 'ranges;
            };
            if cluster
                .txn(guarded_put(&key, revision, value))
                .await?
                .succeeded
            {
                continue 'ranges;
            }
        }
        return Err(WriteError::Contended);
    }
    Ok(())
}

/// `None`: there is nothing to add, or the value is encrypted.
fn with(value: &[u8], addresses: &BTreeSet<String>) -> Option<Vec<u8>> {
    let mut envelope = Envelope::decode(value.strip_prefix(PROTOBUF)?).ok()?;
    let mut allocation = RangeAllocation::decode(&*envelope.object).ok()?;
    let mut bits = Vec::from_iter(allocation.data.iter().rev().copied());
    for bit in addresses
        .iter()
        .filter_map(|it| offset(&allocation.range, it))
    {
        bits.resize(bits.len().max(bit / 8 + 1), 0);
        bits[bit / 8] |= 1 << (bit % 8);
    }
    bits.reverse();
    if std::mem::replace(&mut allocation.data, bits) == allocation.data {
        return None;
    }
    envelope.object = allocation.encode_to_vec();
    Some([PROTOBUF, &envelope.encode_to_vec()].concat())
}

fn offset(range: &str, address: &str) -> Option<usize> {
    let number = |text: &str| match text.parse().ok()? {
        IpAddr::V4(address) => Some((u128::from(address.to_bits()), 32_u32)),
        IpAddr::V6(address) => Some((address.to_bits(), 128)),
    };
    let (first, count, own) = match range.split_once('/') {
        Some((network, length)) => {
            let ((network, bits), (own, own_bits)) = (number(network)?, number(address)?);
            let size = 1_u128.checked_shl(bits.checked_sub(length.parse().ok()?)?)?;
            // The network's own address has no bit, and IPv6 has at most 65,536.
            let size = if bits == 128 { size.min(1 << 16) } else { size };
            (
                network.checked_add(1)?,
                (bits == own_bits).then_some(size - 1)?,
                own,
            )
        }
        None => {
            let (first, last) = range.split_once('-')?;
            let [first, last, own] =
                [first, last, address].map(|it| it.parse::<u16>().ok().map(u128::from));
            (first?, (last? + 1).checked_sub(first?)?, own?)
        }
    };
    let offset = own.checked_sub(first).filter(|offset| *offset < count)?;
    usize::try_from(offset)
        .ok()
        .filter(|offset| *offset < BITS_MAX)
}

#[cfg(test)]
mod tests {
    #[test]
    fn ports_and_addresses_have_the_bits_of_their_range() {
        for (range, address, expected) in [
            ("30000-32767", "30000", Some(0)),
            ("30000-32767", "32767", Some(2767)),
            ("30000-32767", "32768", None),
            ("30000-32767", "10.96.0.1", None),
            ("10.96.0.0/12", "10.96.1.0", Some(255)),
            ("10.96.0.0/24", "10.96.1.1", None),
            ("10.96.0.0/24", "30000", None),
            ("fd00::/108", "fd00::a", Some(9)),
            ("fd00::/108", "10.96.0.1", None),
            ("", "30000", None),
        ] {
            assert_eq!(super::offset(range, address), expected, "{range} {address}");
        }
    }
}
