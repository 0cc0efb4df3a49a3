//! Derives the files that the member and `etcdctl` read from the state. Only files that are wrong
//! or due are replaced, so this is renewal, the last step of every change, and the repair after a
//! crash.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use x509_parser::prelude::{CertificateRevocationList, FromDer};

use crate::authority::{Authority, Pair, Role, first_of, pem};
use crate::files::{self, FileAccess};
use crate::registry::{Generation, Stage};
use crate::state::PkiState;
use crate::{DAY, Error};

/// The files in a store's directory.
pub mod names {
    /// Verifies the members' client ports.
    pub const SERVER_CA: &str = "ca.crt";
    /// Verifies clients.
    pub const CLIENT_CA: &str = "client-ca.crt";
    pub const PEER_CA: &str = "peer-ca.crt";
    pub const SERVER_CERT: &str = "server.crt";
    pub const SERVER_KEY: &str = "server.key";
    pub const PEER_CERT: &str = "peer.crt";
    pub const PEER_KEY: &str = "peer.key";
    /// Authenticates as the user `root`.
    pub const ADMIN_CERT: &str = "admin.crt";
    pub const ADMIN_KEY: &str = "admin.key";
    pub const REVOKED: &str = "revoked.crl";
    /// The `ETCDCTL_*` variables for the local member.
    pub const ENVIRONMENT: &str = "etcdctl.env";
    /// The archive's age identity file, if it is encrypted. Only root can read it.
    pub const ARCHIVE_KEY: &str = "archive.key";
    /// The variables for the witness's bucket, if the cluster has had a witness.
    pub const WITNESS_CREDENTIALS: &str = "witness.env";
    /// A copy of the registry, without keys.
    pub const REGISTRY: &str = "registry.json";
}

/// The validity of the certificates that renew themselves.
const VALIDITY: i64 = 365 * DAY;

/// Returns the names of the files that changed.
pub(crate) fn derive(
    directory: &Path,
    state: &PkiState,
    now: i64,
) -> Result<Vec<&'static str>, Error> {
    let mut output = DerivedFiles {
        directory,
        access: FileAccess::of(directory)?.with_mode(0o640),
        now,
        changed: Vec::new(),
    };
    let registry = &state.registry;
    // Never the certificates above a CA, which may also have signed the other one.
    let anchors = |stage, chain: fn(&Generation) -> &str| -> Result<String, Error> {
        let trusted = registry.before(stage);
        trusted
            .map(|(_, it)| Ok(pem(&first_of(chain(it))?)))
            .collect()
    };
    output.file(names::PEER_CA, anchors(Stage::ClientsOnly, |it| &it.peer)?)?;
    output.file(names::CLIENT_CA, anchors(Stage::Retired, |it| &it.client)?)?;
    output.file(names::SERVER_CA, registry.server_trust())?;

    let (peer, client) = (state.peer_authority()?, state.client_authority()?);
    let revoked = registry
        .certificates
        .iter()
        .filter(|(_, it)| !registry.accepts(it));
    let revoked = revoked.filter_map(|(serial, _)| hex::decode(serial).ok());
    output.revocation_list(&client, &revoked.collect())?;

    let own = &state.own()?.details;
    let hosts = own.names.iter().map(|name| match name.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => name.clone(),
    });
    let hosts = hosts.collect();
    let (active, _) = registry.active()?;
    let (peer_role, server_role) = (
        Role::Peer(&own.name, &hosts),
        Role::Server(&own.name, &hosts),
    );
    let (peer_files, server_files, admin_files) = (
        (names::PEER_CERT, names::PEER_KEY),
        (names::SERVER_CERT, names::SERVER_KEY),
        (names::ADMIN_CERT, names::ADMIN_KEY),
    );
    output.pair(peer_files, &peer, peer_role, |_| Ok(peer.intermediates()))?;
    output.pair(server_files, &client, server_role, |leaf| {
        Ok(registry.server_chain(active, leaf, now)?.above)
    })?;
    output.pair(admin_files, &client, Role::User("root"), |_| {
        Ok(client.intermediates())
    })?;

    let path = |name| directory.join(name).display().to_string();
    let environment = format!(
        "ETCDCTL_ENDPOINTS={}\nETCDCTL_CACERT={}\nETCDCTL_CERT={}\nETCDCTL_KEY={}\n",
        own.client_url,
        path(names::SERVER_CA),
        path(names::ADMIN_CERT),
        path(names::ADMIN_KEY)
    );
    output.file(names::ENVIRONMENT, environment)?;
    let public = serde_json::to_vec_pretty(registry).map_err(Error::invalid)?;
    output.file(names::REGISTRY, public)?;
    if let Some((_, text)) = &state.witness_credentials {
        output.file(names::WITNESS_CREDENTIALS, text.clone())?;
    }
    if state.write_identity_file(&directory.join(names::ARCHIVE_KEY), output.access)? {
        output.changed.push(names::ARCHIVE_KEY);
    }
    Ok(output.changed)
}

struct DerivedFiles<'a> {
    directory: &'a Path,
    access: FileAccess,
    now: i64,
    changed: Vec<&'static str>,
}

impl DerivedFiles<'_> {
    fn file(&mut self, name: &'static str, contents: impl AsRef<[u8]>) -> Result<(), Error> {
        if files::write(&self.directory.join(name), contents, self.access)? {
            self.changed.push(name);
        }
        Ok(())
    }

    fn revocation_list(
        &mut self,
        signer: &Authority,
        serials: &BTreeSet<Vec<u8>>,
    ) -> Result<(), Error> {
        let stored = files::read(&self.directory.join(names::REVOKED))?.unwrap_or_default();
        let listed = CertificateRevocationList::from_der(&stored)
            .ok()
            .map(|(_, list)| {
                let revoked = list.iter_revoked_certificates();
                revoked.map(|it| it.raw_serial().to_vec()).collect()
            });
        if listed.as_ref() == Some(serials) {
            Ok(())
        } else {
            self.file(names::REVOKED, signer.revocation_list(serials, self.now)?)
        }
    }

    /// `above` returns the certificates that are sent after a leaf.
    fn pair(
        &mut self,
        (cert_name, key_name): (&'static str, &str),
        signer: &Authority,
        role: Role<'_>,
        above: impl Fn(&str) -> Result<String, Error>,
    ) -> Result<(), Error> {
        let chain_of = |pair: &Pair| {
            let leaf = pem(&first_of(&pair.chain)?);
            above(&leaf).map(|above| leaf + &above)
        };
        let (cert, key) = (
            self.directory.join(cert_name),
            self.directory.join(key_name),
        );
        let stored = Pair {
            chain: files::read_text(&cert)?.unwrap_or_default(),
            key: files::read_text(&key)?.unwrap_or_default(),
        };
        if let Some(leaf) = signer.recognize(&stored) {
            let has_names = match role {
                Role::Server(_, hosts) | Role::Peer(_, hosts) => leaf.names == *hosts,
                _ => true,
            };
            // A certificate that ends with its CA cannot be extended.
            let is_last = leaf.not_after >= signer.not_after()? && self.now >= leaf.not_before;
            if has_names && (is_last || !leaf.is_due(self.now)) {
                return self.file(cert_name, chain_of(&stored)?);
            }
        }
        // The agent reports an invalid CA. The rotation that replaces it must be able to change the
        // state.
        if !(signer.not_before()?..signer.not_after()?).contains(&self.now)
            && !stored.chain.is_empty()
        {
            return Ok(());
        }
        let issued = signer.issue(role, self.now, VALIDITY)?;
        let chain = chain_of(&issued)?;
        let pair = [(&*key, issued.key.as_bytes()), (&*cert, chain.as_bytes())];
        files::write_together(&pair, self.access)?;
        self.changed.push(cert_name);
        Ok(())
    }
}
