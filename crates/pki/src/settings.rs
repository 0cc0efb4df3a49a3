//! The cluster's settings, as the changes that commands have made to them (ADR 67). Names and
//! values are opaque text here. They are replicated with the keys, because they include
//! credentials.
//!
//! Like the registry, this is a CRDT: changes are only added, and their stages only advance.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::random_hex;

/// Variables and their values. An empty value stands for the default.
pub type Variables = BTreeMap<String, String>;

/// The changes, by an ID that sorts in the order of creation.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChanges(BTreeMap<String, SettingChange>);

/// Deliberately not `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    pub values: Variables,
    pub stage: ChangeStage,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeStage {
    /// A host applies it only when the command asks that host to.
    Trial,
    /// Every host applies it by itself.
    Committed,
    /// Every host undoes it. Has the reason.
    RolledBack(String),
}

impl SettingChanges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, id: &str) -> Option<&SettingChange> {
        self.0.get(id)
    }

    pub fn why_rolled_back(&self, id: &str) -> Option<&str> {
        match &self.get(id)?.stage {
            ChangeStage::RolledBack(reason) => Some(reason),
            _ => None,
        }
    }

    /// Adds a change that supersedes all known ones, and returns its ID.
    pub fn add(&mut self, values: Variables, stage: ChangeStage) -> String {
        let id = format!("{:09}-{}", self.0.len() + 1, &random_hex()[..8]);
        self.0.insert(id.clone(), SettingChange { values, stage });
        id
    }

    pub fn advance(&mut self, id: &str, stage: ChangeStage) {
        if let Some(change) = self.0.get_mut(id).filter(|it| it.stage < stage) {
            change.stage = stage;
        }
    }

    /// For each variable, the ID of the newest change that counts, and its value. The committed
    /// changes count, and the trials that `is_tried` accepts.
    pub fn newest(&self, is_tried: impl Fn(&str) -> bool) -> BTreeMap<&str, (&str, &str)> {
        let counted = self.0.iter().filter(|(id, change)| match change.stage {
            ChangeStage::Trial => is_tried(id),
            ChangeStage::Committed => true,
            ChangeStage::RolledBack(_) => false,
        });
        let mut newest = BTreeMap::new();
        for (id, change) in counted {
            let values = change.values.iter();
            newest.extend(values.map(|(name, value)| (&**name, (&**id, &**value))));
        }
        newest
    }

    /// The cluster's value of each variable that has been set.
    pub fn committed(&self) -> Variables {
        let newest = self.newest(|_| false).into_iter();
        Variables::from_iter(newest.map(|(name, (_, value))| (name.into(), value.into())))
    }

    pub fn merge(&mut self, other: Self) {
        for (id, change) in other.0 {
            self.advance(&id, change.stage.clone());
            self.0.entry(id).or_insert(change);
        }
        // No later change could supersede a forged ID beyond these.
        let next = format!("{:09}", self.0.len() + 1);
        self.0.retain(|id, _| *id < next);
    }
}
