//! The password of an application of the kind `json`. All hosts know it, so that any of them can
//! issue the credentials again.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};

use aws_lc_rs::digest::{SHA256, digest};

use crate::api::{self, Api, USER_NOT_FOUND, deadline, unless};
use crate::host::{Host, Outcome};
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::ClientsRequest;
use etcd_client::text;
use etcd_pki::{Issued, PkiState, now, random_hex};
use etcd_platform::diagnostic::shell_word;

/// etcd has no gRPC error for this, so it arrives as the text of an unknown one.
const HAS_NO_PASSWORD: &str =
    "auth: authentication failed, password was given for no password user";

/// Whether the members accept a password; `None`: authentication is disabled.
pub(super) async fn verify(api: &Api<'_>, name: &str, password: &str) -> Outcome<Option<bool>> {
    api.call("for a quorum", async |client| {
        let (name, password) = (name.to_owned(), password.to_owned());
        let request = pb::AuthenticateRequest { name, password };
        match client.authenticate(request, deadline()).await {
            Err(error) if error.is(text::AUTH_NOT_ENABLED) => Ok(None),
            Err(error)
                if error.is(text::AUTH_FAILED) || error.to_string().ends_with(HAS_NO_PASSWORD) =>
            {
                Ok(Some(false))
            }
            result => result.map(|_| Some(true)),
        }
    })
    .await
}

/// Records the password that a user is known to have. The other hosts get it with the certificate.
pub(super) fn share(host: &Host, name: &str, password: &str) -> Outcome {
    if !host.is_dry_run() && host.store.state()?.password(name) != Some(password) {
        let set = |state: &mut PkiState| Ok(state.set_password(name, password.to_owned()));
        host.store.update(now(), set)?;
    }
    Ok(())
}

/// An application's certificates that came with its password, by serial number.
fn certificates<'a>(
    state: &'a PkiState,
    name: &'a str,
) -> impl Iterator<Item = (&'a String, &'a Issued)> {
    let all = state.registry.certificates.iter();
    all.filter(move |(_, it)| it.name == name && it.kind == "json")
}

/// The ending of a password that was chosen after the application's present revocations. By this
/// ending, every host can tell whether an interrupted `etcd cert revoke` has replaced the password.
fn revocation_mark(state: &PkiState, name: &str) -> String {
    let revoked = certificates(state, name).filter(|(_, it)| it.revoked);
    let serials: String = revoked.map(|(serial, _)| serial.as_str()).collect();
    let hash = digest(&SHA256, serials.as_bytes());
    let bytes: [u8; 4] = std::array::from_fn(|at| hash.as_ref()[at]);
    format!("{:08x}", u32::from_be_bytes(bytes))
}

/// A password to replace one that may have leaked.
pub(super) fn new_replacement(state: &PkiState, name: &str) -> String {
    format!("{}{}", random_hex(), revocation_mark(state, name))
}

/// The known password, if it has replaced the one of the revoked certificates, or was reset.
pub(super) fn replacement<'a>(state: &'a PkiState, name: &str) -> Option<&'a str> {
    let mark = revocation_mark(state, name);
    state.password(name).filter(|it| it.ends_with(&mark))
}

/// Whether an application has a revoked certificate, and no valid one that needs its password.
pub(super) fn has_leaked(state: &PkiState, name: &str) -> bool {
    let is_valid = |it: &Issued| state.registry.accepts(it) && it.not_after >= now();
    certificates(state, name).any(|(_, it)| it.revoked)
        && !certificates(state, name).any(|(_, it)| is_valid(it))
}

/// Replaces the leaked passwords again that a restore or a recovery has brought back. An
/// application that has new credentials gets the password of those, if its user `is_reverted`.
/// Otherwise, an unknown password is more likely one that an operator has set.
pub(crate) async fn revoke_all(
    host: &Host,
    state: &PkiState,
    is_reverted: impl Fn(&String) -> bool,
) -> Outcome {
    let all = state.registry.certificates.values();
    let replaced = all
        .filter(|it| it.kind == "json" && (it.revoked || replacement(state, &it.name).is_some()));
    let api = Api::new(host, state);
    for name in BTreeSet::from_iter(replaced.map(|it| &it.name)) {
        if has_leaked(state, name) {
            revoke(host, state, name).await?;
        } else if let Some(known) = state.password(name)
            && verify(&api, name, known).await? == Some(false)
        {
            if is_reverted(name) {
                let what = format!("set the current password of {name} again");
                host.step(what, change(&api, name, known)).await?;
            } else {
                host.report.warn(format!(
                    "{name} does not have the password of its credentials. Unless you have changed it by hand, run etcd cert issue {} \
                     --for json --reset-password",
                    shell_word(name)
                ));
            }
        }
    }
    Ok(())
}

/// A user that has been deleted needs no new password.
async fn change(api: &Api<'_>, name: &str, password: &str) -> Outcome {
    let request = pb::AuthUserChangePasswordRequest {
        name: name.to_owned(),
        password: password.to_owned(),
        ..Default::default()
    };
    api.call("for a quorum", async |client| {
        let changed = client.user_change_password(request.clone(), deadline());
        unless(USER_NOT_FOUND, changed.await).map(drop)
    })
    .await
}

/// Replaces the password that has leaked with a revoked certificate, because it works with any
/// other application's certificate. The password stays while a valid certificate needs it.
pub(super) async fn revoke(host: &Host, state: &PkiState, name: &str) -> Outcome {
    if !has_leaked(state, name) {
        return Ok(host.report.note(format!(
            "{name} has another valid certificate, so its password is kept, and works with any certificate. If it has leaked, run \
             etcd cert issue {} --for json --reset-password",
            shell_word(name)
        )));
    }
    // A restore or an interruption can leave the members with the leaked password.
    let api = Api::new(host, state);
    if let Some(password) = replacement(state, name)
        && verify(&api, name, password).await? != Some(false)
    {
        return Ok(());
    }
    let replace = async {
        let password = new_replacement(state, name);
        change(&api, name, &password).await?;
        share(host, name, &password)?;
        host.announce().await
    };
    let what = format!("replace the password of {name}");
    let replaced = host.step(what, replace).await;
    Ok(replaced.map_err(|error| {
        format!("{error}\nThe revocation is recorded, but the password still works with another certificate: repeat this command")
    })?)
}

/// Names the clients that a new password would lock out, and asks unless `is_confirmed`.
pub(super) async fn confirm_reset(host: &Host, name: &str, is_confirmed: bool) -> Outcome {
    let (mut addresses, mut silent) = (BTreeSet::new(), Vec::new());
    for (_, member) in host.store.state()?.registry.current_hosts() {
        let listed = async {
            let client = api::connect(&host.store, &member.client_url).await?;
            client.clients(ClientsRequest {}, deadline()).await
        };
        let listed = Box::pin(listed).await;
        if !listed.as_ref().is_ok_and(|it| it.clients_left_out == 0) {
            silent.push(member.name.clone());
        }
        let clients = listed.into_iter().flat_map(|it| it.clients);
        addresses.extend(clients.filter(|it| it.user == name).map(|it| it.address));
    }
    let addresses = Vec::from_iter(addresses);
    let mut which = match &addresses[..] {
        [] => "none has been seen lately".to_owned(),
        addresses => format!("these have been seen lately: {}", addresses.join(", ")),
    };
    if !silent.is_empty() {
        which += &format!(". There may be more at {}", silent.join(", "));
    }
    host.report.field("clients", addresses);
    host.report.warn(format!(
        "a new password locks out every client of {name} until it has the new files, and Patroni then demotes its primary. Of those \
         clients, {which}"
    ));
    if is_confirmed || host.is_dry_run() {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err("nothing was changed: add --yes to confirm without a terminal".into());
    }
    write!(std::io::stderr(), "Replace the password? [y/N] ")?;
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    match &*response.trim().to_ascii_lowercase() {
        "y" | "yes" => Ok(()),
        _ => Err("not confirmed: nothing was changed".into()),
    }
}
