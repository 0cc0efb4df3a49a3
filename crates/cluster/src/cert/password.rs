//! The password of an application of the kind `json`. All hosts know it, so that any of them can
//! issue the credentials again.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};

use crate::api::{self, Api, deadline};
use crate::host::{Host, Outcome};
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::ClientsRequest;
use etcd_client::text;
use etcd_pki::now;

/// Whether the members accept a password; `None`: authentication is disabled.
pub(super) async fn verify(api: &Api<'_>, name: &str, password: &str) -> Outcome<Option<bool>> {
    api.call("for a quorum", async |client| {
        let (name, password) = (name.to_owned(), password.to_owned());
        let request = pb::AuthenticateRequest { name, password };
        match client.authenticate(request, deadline()).await {
            Err(error) if error.is(text::AUTH_NOT_ENABLED) => Ok(None),
            Err(error) if error.is(text::AUTH_FAILED) => Ok(Some(false)),
            result => result.map(|_| Some(true)),
        }
    })
    .await
}

/// Records the password that a user is known to have. The other hosts get it with the certificate.
pub(super) fn share(host: &Host, name: &str, password: &str) -> Outcome {
    if !host.is_dry_run() && host.store.state()?.password(name) != Some(password) {
        let set =
            |state: &mut etcd_pki::PkiState| Ok(state.set_password(name, password.to_owned()));
        host.store.update(now(), set)?;
    }
    Ok(())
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
