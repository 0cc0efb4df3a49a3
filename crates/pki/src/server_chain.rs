//! The certificates that a member sends after its own on the client port.
//!
//! During a rotation, applications trust any of the client CAs. OpenSSL tries only one path, so the
//! chain is linear: each CA is certified by its predecessor, down to the oldest that is needed.
//! That continues after the rotation, because a running application may have read its CA file only
//! once.

use std::collections::BTreeSet;

use crate::Error;
use crate::authority::{certificates, intermediates, pem};
use crate::registry::{Registry, Stage, is_valid};
use etcd_platform::tls;

/// Each retired CA adds a certificate to every handshake, and libraries limit the length of a
/// chain.
const RETIRED_MAX: usize = 3;

/// A chain, and the generations whose applications would reject it.
pub(crate) struct ServerChain {
    /// The certificates after the leaf, in PEM.
    pub(crate) above: String,
    /// The generations whose applications would reject the chain, each with the reason.
    pub(crate) rejected_by: Vec<(String, tls::RehearsalError)>,
}

impl Registry {
    /// The generations that have signed, or may have signed, a certificate which members still
    /// accept.
    pub fn generations_in_use(&self, now: i64) -> BTreeSet<&String> {
        let valid = self
            .certificates
            .values()
            .filter(|it| self.accepts(it) && it.not_after > now);
        let imported = self
            .before(Stage::Retired)
            .filter(|(_, it)| it.has_unknown_clients(now));
        valid
            .map(|it| &it.generation)
            .chain(imported.map(|(id, _)| id))
            .collect()
    }

    /// The chain for `leaf`, a certificate of the generation `signer` in PEM, that the most
    /// applications accept.
    pub(crate) fn server_chain(
        &self,
        signer: &String,
        leaf: &str,
        now: i64,
    ) -> Result<ServerChain, Error> {
        let mut chain = self.chain_for_trusted(signer, leaf, now)?;
        // After the others, so that it changes no path that works without it. OpenSSL follows it
        // where the chain ended at a root.
        let older = self.generations.range(..=signer.clone()).rev();
        let (retired, mut linked): (Vec<_>, Vec<_>) =
            older.partition(|(id, it)| *id != signer && it.stage == Stage::Retired);
        linked.retain(|(_, it)| is_valid(&it.client, now));
        for (id, generation) in retired
            .into_iter()
            .take(RETIRED_MAX)
            .filter(|(_, it)| is_valid(&it.client, now))
        {
            let crossed = linked
                .iter()
                .rev()
                .find_map(|(_, it)| it.cross_signed.get(id).filter(|it| is_valid(it, now)));
            let Some(crossed) = crossed else { continue };
            for certificate in certificates(
                &(crossed.clone() + &intermediates(&certificates(&generation.client)?)),
            )? {
                let certificate = pem(&certificate);
                if !chain.above.contains(&certificate) {
                    chain.above += &certificate;
                }
            }
            linked.push((id, generation));
        }
        Ok(chain)
    }

    fn chain_for_trusted(
        &self,
        signer: &String,
        leaf: &str,
        now: i64,
    ) -> Result<ServerChain, Error> {
        let in_use = self.generations_in_use(now);
        let trusted = self.before(Stage::Retired).map(|(id, _)| id);
        let mut older: Vec<_> = trusted.filter(|id| *id < signer).collect();
        older.reverse();
        // An unused CA is skipped only if it is in the way: a certificate of it may have been
        // issued a moment ago.
        let used: Vec<_> = older
            .iter()
            .copied()
            .filter(|id| in_use.contains(id))
            .collect();
        let lists = [&older, &used].into_iter();
        let candidates = lists.flat_map(|list| (0..=list.len()).map(|length| &list[..length]));
        let cost = |chain: &ServerChain| {
            let all = &chain.rejected_by;
            let is_needed = |id: &String| id == signer || in_use.contains(id);
            (
                all.iter().filter(|(id, _)| is_needed(id)).count(),
                all.len(),
            )
        };
        let mut best: Option<ServerChain> = None;
        for predecessors in candidates {
            let Some(above) = self.cross_signed_chain(signer, predecessors) else {
                continue;
            };
            let sent = certificates(&format!("{leaf}{above}"))?;
            let mut rejected_by = Vec::new();
            for id in older.iter().copied().chain([signer]) {
                let trusted = certificates(self.generations.get(id).map_or("", |it| &it.client))?;
                let verified = tls::verify_without_backtracking(&sent, &trusted, now);
                rejected_by.extend(verified.err().map(|reason| (id.clone(), reason)));
            }
            let chain = ServerChain { above, rejected_by };
            if chain.rejected_by.is_empty() {
                return Ok(chain);
            }
            // Of two that fail alike, the longer one says more about the cause.
            if best.as_ref().is_none_or(|best| cost(&chain) <= cost(best)) {
                best = Some(chain);
            }
        }
        let mut best =
            best.ok_or_else(|| Error::Invalid(format!("the PKI registry has no CA {signer}")))?;
        // The rotation was forced, or stored without this check. Clients that backtrack, such as
        // Go's, may still find a path.
        let crossed = self.generations.get(signer).map(|it| &it.cross_signed);
        for (id, _) in best
            .rejected_by
            .iter()
            .filter(|(id, _)| in_use.contains(id))
        {
            let other = crossed
                .and_then(|it| it.get(id))
                .filter(|it| !best.above.contains(*it));
            best.above += other.map_or("", |it| it);
        }
        Ok(best)
    }

    /// `None`: a cross-signed certificate is missing.
    fn cross_signed_chain(&self, signer: &String, predecessors: &[&String]) -> Option<String> {
        let (mut chain, mut current) = (String::new(), self.generations.get(signer)?);
        for id in predecessors {
            chain += current.cross_signed.get(*id)?;
            current = self.generations.get(*id)?;
        }
        Some(chain + &intermediates(&certificates(&current.client).ok()?))
    }
}
