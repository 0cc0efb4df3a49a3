//! etcd's `.snap` files: raft's configuration as of an entry, and the members in the format of the
//! v2 store.
//!
//! `<term>-<index>.snap`, both in 16 hexadecimal digits. 3.4 and 3.5 load their members from the
//! newest one.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::v2_keys::V2Keys;
use etcd_base::disk::{Access, Disk};
use etcd_base::pb::raftpb::{ConfState, Snapshot};
use etcd_core::membership::{Member, Membership};
use etcd_storage::store::Bucket;

const SUFFIX: &str = ".snap";

/// A snapshot and its checksum.
#[derive(Clone, PartialEq, Message)]
struct Checked {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
}

/// What a `.snap` file says about the members.
#[derive(Debug, Default)]
pub(super) struct SnapFile {
    pub(super) members: Vec<Member>,
    pub(super) removed: Vec<u64>,
    pub(super) cluster_version: Option<String>,
    pub(super) v2_keys: V2Keys,
    pub(super) conf_state: ConfState,
}

/// Durably writes the file of a snapshot. `membership` is in the format of [`Membership::to_tree`].
///
/// [`Membership::to_tree`]: etcd_core::membership::Membership::to_tree
pub fn write(
    disk: &dyn Disk,
    snap_dir: &Path,
    (index, term): (u64, u64),
    conf_state: ConfState,
    membership: Bytes,
) -> io::Result<()> {
    let mut snapshot = Snapshot {
        data: membership,
        ..Snapshot::default()
    };
    let metadata = snapshot.metadata.get_or_insert_default();
    (metadata.index, metadata.term) = (index, term);
    metadata.conf_state = Some(conf_state);
    let data = Bytes::from(snapshot.encode_to_vec());
    let crc = crc32c::crc32c(&data);
    let path = snap_dir.join(name(index, term));
    let file = disk.open(&path, Access::Replace)?;
    file.write_at(&Checked { crc, data }.encode_to_vec(), 0)?;
    file.sync_data()?;
    disk.sync_dir(snap_dir)
}

/// Removes the files before the newest `kept` readable ones. A failed write leaves an unreadable
/// file.
pub fn purge(disk: &dyn Disk, snap_dir: &Path, kept: usize) -> io::Result<()> {
    let mut names = disk.names(snap_dir)?;
    names.retain(|name| name.ends_with(SUFFIX));
    if names.len() <= kept {
        return Ok(());
    }
    let mut readable = 0;
    for name in names.iter().rev() {
        if readable == kept {
            disk.remove_file(&snap_dir.join(name))?;
        } else if let Some((index, term)) = parse_name(name) {
            readable += usize::from(read(disk, snap_dir, index, term).is_some());
        }
    }
    Ok(())
}

/// Removes the files of later snapshots, which were received but never recorded. etcd would keep
/// them and purge the one it needs.
pub(super) fn remove_after(disk: &dyn Disk, snap_dir: &Path, index: u64) -> io::Result<()> {
    let mut names = disk.names(snap_dir)?;
    names.retain(|name| parse_name(name).is_some_and(|(of, _)| of > index));
    names
        .iter()
        .try_for_each(|name| disk.remove_file(&snap_dir.join(name)))
}

fn name(index: u64, term: u64) -> String {
    format!("{term:016x}-{index:016x}{SUFFIX}")
}

/// The index and term in the name of a file.
fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (term, index) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let number = |digits| u64::from_str_radix(digits, 16).ok();
    Some((number(index)?, number(term)?))
}

/// Copies the readable files to another directory, without the keys of the v2 API.
pub fn copy_membership(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    let names = disk.names(from)?;
    for (index, term) in names.iter().filter_map(|name| parse_name(name)) {
        let Some(file) = read(disk, from, index, term) else {
            continue;
        };
        let mut membership = Membership::from_iter(file.members);
        for id in file.removed {
            membership.restore(Bucket::MembersRemoved, format!("{id:x}").as_bytes(), &[]);
        }
        write(
            disk,
            to,
            (index, term),
            file.conf_state,
            membership.to_tree(),
        )?;
    }
    Ok(())
}

/// Reads the file for a snapshot. `None`: it is missing or corrupt, and etcd would not use it
/// either.
pub(super) fn read(disk: &dyn Disk, snap_dir: &Path, index: u64, term: u64) -> Option<SnapFile> {
    let file = disk
        .open(&snap_dir.join(name(index, term)), Access::Read)
        .ok()?;
    let mut content = vec![0; usize::try_from(file.size().ok()?).ok()?];
    let read = file.read_at(&mut content, 0).ok()?;
    content.truncate(read);
    decode(content.into(), index, term)
}

/// The members in the newest readable file.
pub fn newest_members(disk: &dyn Disk, snap_dir: &Path) -> Vec<Member> {
    let names = disk.names(snap_dir).unwrap_or_default();
    let newest = names.iter().rev().find_map(|name| {
        let (index, term) = parse_name(name)?;
        read(disk, snap_dir, index, term)
    });
    let membership = Membership::from_iter(newest.unwrap_or_default().members);
    membership.members().cloned().collect()
}

fn decode(content: Bytes, index: u64, term: u64) -> Option<SnapFile> {
    let checked = Checked::decode(content).ok()?;
    if checked.data.is_empty() || crc32c::crc32c(&checked.data) != checked.crc {
        return None;
    }
    let snapshot = Snapshot::decode(checked.data).ok()?;
    let metadata = snapshot.get_metadata();
    if (metadata.index, metadata.term) != (index, term) {
        return None;
    }
    Some(SnapFile {
        conf_state: metadata.get_conf_state().clone(),
        ..decode_tree(&snapshot.data)?
    })
}

/// Decodes the data of a raft snapshot.
pub(super) fn decode_tree(data: &[u8]) -> Option<SnapFile> {
    let store: Store = serde_json::from_slice(data).ok()?;
    let Stores { own, users } = store.root.children?;
    let members = own.child("members").and_then(|node| node.children.as_ref());
    let removed = own
        .child("removed_members")
        .and_then(|node| node.children.as_ref());
    Some(SnapFile {
        members: members?
            .iter()
            .map(|(id, node)| member(id, node))
            .collect::<Option<_>>()?,
        removed: removed
            .into_iter()
            .flat_map(BTreeMap::keys)
            .map(|id| u64::from_str_radix(id, 16).ok())
            .collect::<Option<_>>()?,
        cluster_version: own.child("version").map(|node| node.value.clone()),
        v2_keys: V2Keys(
            (users.and_then(|users| users.children).into_iter().flatten())
                .map(|(name, key)| (name, key.children.is_some()))
                .collect(),
        ),
        conf_state: ConfState::default(),
    })
}

/// A member from its two leaves: one with raft's attributes and one with what the member has
/// published.
fn member(id: &str, node: &StoreNode) -> Option<Member> {
    let mut member = serde_json::Map::new();
    for leaf in ["raftAttributes", "attributes"] {
        if let Some(leaf) = node.child(leaf) {
            member.extend(serde_json::from_str::<serde_json::Map<_, _>>(&leaf.value).ok()?);
        }
    }
    let id = u64::from_str_radix(id, 16).ok()?;
    member.insert("id".to_owned(), id.into());
    serde_json::from_value(member.into()).ok()
}

/// A dump of the v2 store. Everything else in it is history.
#[derive(Deserialize)]
struct Store {
    #[serde(rename = "Root")]
    root: Root,
}

#[derive(Deserialize)]
struct Root {
    #[serde(rename = "Children")]
    children: Option<Stores>,
}

#[derive(Deserialize)]
struct Stores {
    /// etcd's own part.
    #[serde(rename = "0")]
    own: StoreNode,
    /// The keys of the v2 API.
    #[serde(rename = "1")]
    users: Option<Users>,
}

#[derive(Deserialize)]
struct Users {
    #[serde(rename = "Children")]
    children: Option<BTreeMap<String, UserKey>>,
}

#[derive(Deserialize)]
struct UserKey {
    /// Only directories have them.
    #[serde(rename = "Children")]
    children: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct StoreNode {
    #[serde(rename = "Value", default)]
    value: String,
    #[serde(rename = "Children", default)]
    children: Option<BTreeMap<String, StoreNode>>,
}

impl StoreNode {
    fn child(&self, name: &str) -> Option<&Self> {
        self.children.as_ref()?.get(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::disk::SimulatedDisk;
    use etcd_core::membership::Membership;

    #[test]
    fn snap_files_are_readable_until_purged() {
        let (disk, snap_dir) = (SimulatedDisk::new(), Path::new("/snap"));
        disk.create_dir_all(snap_dir).unwrap();
        let member = Member {
            id: 0xabc,
            name: "m1".to_owned(),
            peer_urls: vec!["http://h:1".to_owned()],
            client_urls: vec!["http://h:2".to_owned()],
            ..Member::default()
        };
        let members = Membership::from_iter([member.clone()]).to_tree();
        for index in 7..10 {
            let conf_state = ConfState::default();
            write(&disk, snap_dir, (index, 2), conf_state, members.clone()).unwrap();
        }
        disk.put(&snap_dir.join("000000000000000a.snap.db"), b"")
            .unwrap();
        // What a failed write leaves.
        disk.put(&snap_dir.join(name(10, 2)), b"").unwrap();
        purge(&disk, snap_dir, 2).unwrap();
        let found = [7, 8, 9].map(|index| read(&disk, snap_dir, index, 2));
        assert!(found[0].is_none());
        for found in &found[1..] {
            assert_eq!(
                found.as_ref().unwrap().members,
                std::slice::from_ref(&member)
            );
        }
        assert_eq!(disk.names(snap_dir).unwrap().len(), 4);
        remove_after(&disk, snap_dir, 8).unwrap();
        assert_eq!(
            disk.names(snap_dir).unwrap(),
            [name(8, 2), "000000000000000a.snap.db".to_owned()]
        );
    }
}
