//! Key rotation as the hosts go through it: each receives a key before any uses it, and each step
//! may be delayed indefinitely.

use rand::RngExt;

use crate::{Encryption, KeyId, Keyring, PrivateKey};

/// The generations of keys that one host has on disk, or that its archiver was started with.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct HostKeys {
    newest: usize,
    active: usize,
}

/// An archive key and a recovery key per generation; none if the archive is not encrypted.
#[derive(Default)]
pub(super) struct Keys(Vec<[PrivateKey; 2]>);

impl Keys {
    pub(super) fn add_generation(&mut self) {
        self.0.push([(); 2].map(|()| PrivateKey::generate(&[])));
    }

    pub(super) fn is_encrypted(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn encryption(&self, host: HostKeys) -> Option<Encryption> {
        let [active, recovery] = self.0.get(host.active)?;
        let known = self.0[..=host.newest].iter().map(|it| &it[0]);
        let private = known.chain([active]).cloned().collect();
        Some(Encryption::new(private, vec![recovery.public()]).unwrap())
    }

    /// The next state of one of `hosts`. Starts a rotation if the last one has finished.
    pub(super) fn step(&mut self, hosts: &[HostKeys], at: usize) -> HostKeys {
        if hosts.iter().all(|it| *it == self.finished()) {
            self.add_generation();
        }
        let newest = self.finished().newest;
        if hosts.iter().all(|it| it.newest == newest) {
            self.finished()
        } else {
            HostKeys {
                newest,
                ..hosts[at]
            }
        }
    }

    /// A host that has all archive keys, and encrypts with one of them.
    pub(super) fn using(&self, number: usize) -> HostKeys {
        let newest = self.finished().newest;
        HostKeys {
            newest,
            active: number % (newest + 1),
        }
    }

    pub(super) fn recovery_key(&self, id: KeyId) -> Keyring {
        self.0
            .iter()
            .map(|it| it[1].clone())
            .filter(|it| it.id() == id)
            .collect()
    }

    pub(super) fn finished(&self) -> HostKeys {
        let newest = self.0.len().saturating_sub(1);
        HostKeys {
            newest,
            active: newest,
        }
    }

    /// The recovery keys of the latest generations.
    pub(super) fn recovery(&self, count: usize) -> Keyring {
        self.0
            .iter()
            .rev()
            .take(count)
            .map(|it| it[1].clone())
            .collect()
    }

    pub(super) fn subset(&self, random: &mut impl RngExt) -> Keyring {
        let all = self.0.iter().flatten();
        all.filter(|_| random.random_bool(0.3)).cloned().collect()
    }
}
