//! Tries CAs before anything depends on them: issues a certificate of each role, and completes
//! handshakes with it.

use std::collections::BTreeSet;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::authority::{Authority, Pair, Role, certificates};
use crate::{DAY, Error, now};
use etcd_platform::tls::{self, Party};

const NAME: &str = "rehearsal";

fn party<'a>(pair: &Pair, trusted: &'a [CertificateDer<'static>]) -> Result<Party<'a>, Error> {
    Ok(Party {
        chain: certificates(&pair.chain)?,
        key: PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).map_err(Error::invalid)?,
        trusted,
    })
}

/// Fails unless members with these host names could connect to each other, and every client to
/// them. Returns a certificate for the client port.
pub fn rehearse(
    (peer, client): &(Authority, Authority),
    names: &BTreeSet<String>,
) -> Result<Pair, Error> {
    check_separate(peer, client)?;
    let names = &names
        .iter()
        .cloned()
        .chain(["localhost".to_owned()])
        .collect();
    let connect = |authority: &Authority, what: &str, caller, listener| {
        let (caller, listener) = (
            authority.issue(caller, now(), DAY)?,
            authority.issue(listener, now(), DAY)?,
        );
        let trusted = [authority.der().clone()];
        let connected = tls::handshake(
            party(&caller, &trusted)?,
            party(&listener, &trusted)?,
            "localhost",
        );
        connected.map_err(|reason| {
            Error::Invalid(format!(
                "{what} would fail ({reason}): use a CA without unusual critical extensions, whose extendedKeyUsage, if any, has \
                 serverAuth and clientAuth"
            ))
        })?;
        match authority.recognize(&listener) {
            Some(_) => Ok(listener),
            None => Err(Error::invalid(
                "the signature algorithm of a CA is not supported",
            )),
        }
    };
    let (as_peer, as_server) = (Role::Peer(NAME, names), Role::Server(NAME, names));
    connect(peer, "connections between members", as_peer, as_peer)?;
    connect(
        client,
        "connections of clients",
        Role::User(NAME),
        as_server,
    )?;
    let server = connect(
        client,
        "connections of clients",
        Role::PasswordUser(NAME),
        as_server,
    )?;
    let trusted = certificates(&client.to_pair().chain)?;
    let verified = tls::verify_without_backtracking(&certificates(&server.chain)?, &trusted, now());
    verified.map_err(|reason| {
        Error::Invalid(format!(
            "clients that use OpenSSL would reject the members because of a certificate above the client CA ({reason}): use \
             another CA"
        ))
    })?;
    Ok(server)
}

/// Fails if the certificates of one CA might be accepted in place of the other's.
pub(crate) fn check_separate(peer: &Authority, client: &Authority) -> Result<(), Error> {
    if peer.certifies(client.chain()) || client.certifies(peer.chain()) {
        return Err(Error::invalid(
            "the peer CA and the client CA must be separate, and neither may have signed the other: otherwise an application's \
             certificate is accepted on the peer port",
        ));
    }
    Ok(())
}
