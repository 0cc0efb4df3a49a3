//! What a browser imports: a certificate as PKCS#12, and a CA certificate that is only good for
//! this cluster's hosts.

use std::collections::BTreeSet;
use std::net::IpAddr;

use p12_keystore::{EncryptionAlgorithm, KeyStore, KeyStoreEntry, MacAlgorithm, PrivateKeyChain};
use rcgen::{
    CidrSubnet, ExtendedKeyUsagePurpose, GeneralSubtree, KeyPair, NameConstraints, SerialNumber,
};

use crate::authority::{Leaf, Pair, certificates, params, parse, pem};
use crate::registry::Stage;
use crate::state::PkiState;
use crate::{Error, sha256_hex};

/// The encryption of a PKCS#12 file.
#[derive(Clone, Copy, Debug)]
pub enum Pkcs12Cipher {
    Aes256,
    /// With a SHA-1 MAC. macOS 14 and older import nothing newer.
    TripleDes,
}

impl Pair {
    pub fn to_pkcs12(
        &self,
        alias: &str,
        password: &str,
        cipher: Pkcs12Cipher,
    ) -> Result<Vec<u8>, Error> {
        let key = KeyPair::from_pem(&self.key)?;
        let chain = certificates(&self.chain)?;
        let chain = chain
            .iter()
            .map(|der| p12_keystore::Certificate::from_der(der));
        let chain: Vec<_> = chain.collect::<Result<_, _>>().map_err(Error::invalid)?;
        let entry = PrivateKeyChain::new(key.serialized_der(), alias, chain);
        let mut store = KeyStore::new();
        store.add_entry(alias, KeyStoreEntry::PrivateKeyChain(entry));
        let writer = match cipher {
            Pkcs12Cipher::Aes256 => store.writer(password),
            Pkcs12Cipher::TripleDes => store
                .writer(password)
                .encryption_algorithm(EncryptionAlgorithm::PbeWithShaAnd3KeyTripleDesCbc)
                .mac_algorithm(MacAlgorithm::HmacSha1),
        };
        writer.write().map_err(Error::invalid)
    }
}

impl PkiState {
    /// Self-signed certificates with the names and keys of the client CAs, in PEM. They are limited
    /// to TLS servers with the names of the current hosts, and expire with the user's certificate.
    /// Returns `existing` if it is equivalent.
    pub fn browser_trust(&self, user: &Leaf, existing: &str) -> Result<String, Error> {
        let hosts = self.registry.current_hosts();
        let names: BTreeSet<_> = hosts
            .flat_map(|(_, it)| &it.names)
            .map(String::as_str)
            .collect();
        let existing = certificates(existing).unwrap_or_default();
        let mut trust = String::new();
        for (id, _) in self.registry.before(Stage::ClientsOnly) {
            let (_, authority) = self.authorities(id)?;
            let mut params = params(user.not_before, user.not_after);
            // Browsers reject two certificates with the same issuer and serial number.
            let content = sha256_hex(format!("{id} {} {names:?}", user.serial).as_bytes());
            let serial = hex::decode(format!("4{}", &content[..31])).map_err(Error::invalid)?;
            params.serial_number = Some(SerialNumber::from(serial));
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            params.name_constraints = Some(constraints(&names));
            let created = authority.certify(&authority, params)?;
            let content = |der| {
                parse(der)
                    .map(|it| it.tbs_certificate.as_ref().to_vec())
                    .ok()
            };
            let same = existing
                .iter()
                .find(|der| content(der) == content(created.der()));
            trust += &pem(same.unwrap_or(created.der()));
        }
        Ok(trust)
    }
}

fn constraints(names: &BTreeSet<&str>) -> NameConstraints {
    let (mut permitted_subtrees, mut excluded_subtrees) = (Vec::new(), Vec::new());
    // A type of name without a permitted subtree would be unconstrained.
    for name in names.union(&["localhost", "127.0.0.1"].into()) {
        if let Ok(address) = name.parse::<IpAddr>() {
            let prefix = if address.is_ipv4() { 32 } else { 128 };
            permitted_subtrees.push(GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(
                address, prefix,
            )));
            continue;
        }
        permitted_subtrees.push(GeneralSubtree::DnsName((*name).to_owned()));
        // A name includes its subdomains, and a host may be called dev or app.
        let subdomains = format!(".{name}");
        if !names.iter().any(|other| other.ends_with(&subdomains)) {
            excluded_subtrees.push(GeneralSubtree::DnsName(subdomains));
        }
    }
    NameConstraints {
        permitted_subtrees,
        excluded_subtrees,
    }
}
