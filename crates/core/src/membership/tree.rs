//! The members in the format of etcd's v2 store. Raft snapshots still contain it: etcd 3.5 loads
//! its members from there, and 3.6 must be able to read it.

use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::{Member, Membership};

impl Membership {
    /// The data of a raft snapshot.
    pub fn to_tree(&self) -> Bytes {
        let members = self.members.values().chain(&self.witness).map(|member| {
            let id = format!("{:x}", member.id);
            let node = member_node(&format!("/0/members/{id}"), member);
            (id, node)
        });
        let removed = self.removed.iter().map(|id| {
            let id = format!("{id:x}");
            let node = leaf(&format!("/0/removed_members/{id}"), "");
            (id, node)
        });
        let mut store = Map::new();
        let members = directory("/0/members", members.collect());
        store.insert("members".to_owned(), members);
        let removed = directory("/0/removed_members", removed.collect());
        store.insert("removed_members".to_owned(), removed);
        if let Some(version) = self.version() {
            store.insert("version".to_owned(), leaf("/0/version", version));
        }
        let stores = Map::from_iter([("0".to_owned(), directory("/0", store))]);
        let tree = json!({ "Root": directory("/", stores) });
        tree.to_string().into()
    }
}

fn member_node(path: &str, member: &Member) -> Value {
    let mut raft = json!({ "peerURLs": member.peer_urls });
    if member.is_learner {
        raft["isLearner"] = true.into();
    }
    let mut children = Map::new();
    let raft = leaf(&format!("{path}/raftAttributes"), &raft.to_string());
    children.insert("raftAttributes".to_owned(), raft);
    if !member.client_urls.is_empty() {
        let own = json!({ "name": member.name, "clientURLs": member.client_urls });
        let own = leaf(&format!("{path}/attributes"), &own.to_string());
        children.insert("attributes".to_owned(), own);
    }
    directory(path, children)
}

fn leaf(path: &str, value: &str) -> Value {
    json!({ "Path": path, "Value": value })
}

fn directory(path: &str, children: Map<String, Value>) -> Value {
    json!({ "Path": path, "Children": children })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::ConfigurationChange;
    use etcd_base::types::MemberId;

    /// As observed with etcd 3.5.30 and 3.7.1.
    #[test]
    fn the_tree_names_members_removed_ones_and_the_version() {
        let mut membership = Membership::default();
        let member = |id: u64, is_learner| Member {
            id,
            peer_urls: vec![format!("http://{id}:2380")],
            is_learner,
            ..Member::default()
        };
        for change in [
            ConfigurationChange::Add(member(0x1a, false)),
            ConfigurationChange::Add(member(2, true)),
            ConfigurationChange::Add(member(3, false)),
            ConfigurationChange::Remove(MemberId(3)),
        ] {
            membership.apply(&change, 1).unwrap();
        }
        membership.set_attributes(MemberId(0x1a), "a", &["http://a:2379".to_owned()]);
        membership.set_version("3.5.0".to_owned());
        let expected = concat!(
            r#"{"Root":{"Path":"/","Children":{"0":{"Path":"/0","Children":{"#,
            r#""members":{"Path":"/0/members","Children":{"#,
            r#""2":{"Path":"/0/members/2","Children":{"raftAttributes":{"Path":"/0/members/2/raftAttributes","#,
            r#""Value":"{\"peerURLs\":[\"http://2:2380\"],\"isLearner\":true}"}}},"#,
            r#""1a":{"Path":"/0/members/1a","Children":{"raftAttributes":{"Path":"/0/members/1a/raftAttributes","#,
            r#""Value":"{\"peerURLs\":[\"http://26:2380\"]}"},"#,
            r#""attributes":{"Path":"/0/members/1a/attributes","#,
            r#""Value":"{\"name\":\"a\",\"clientURLs\":[\"http://a:2379\"]}"}}}}},"#,
            r#""removed_members":{"Path":"/0/removed_members","Children":{"3":{"Path":"/0/removed_members/3","Value":""}}},"#,
            r#""version":{"Path":"/0/version","Value":"3.5.0"}}}}}}"#,
        );
        assert_eq!(
            std::str::from_utf8(&membership.to_tree()).unwrap(),
            expected
        );
    }
}
