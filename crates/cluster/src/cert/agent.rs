//! `etcd cert agent`: the process of `etcd-pki.service`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::enrollment::known_names;
use crate::api;
use crate::host::{Host, Outcome};
use crate::settings::task;
use crate::variables;
use etcd_config::ServiceConfig;
use etcd_pki::{
    AGENT_SOCKET, Agent, Error, HostDetails, LocalMember, Overview, PkiStore, files, names,
};
use etcd_platform::logging;
use etcd_platform::net::Url;
use etcd_platform::systemd::Notifier;

struct ConfiguredMember {
    root: PathBuf,
    store: PkiStore,
}

impl LocalMember for ConfiguredMember {
    fn describe(&self, details: &mut HostDetails) {
        // The member reports an invalid configuration itself, and the certificates stay as they
        // are.
        let Ok(ServiceConfig { config, .. }) = ServiceConfig::read(&self.root, None) else {
            return;
        };
        if config.peer_tls.cert_file != Some(self.store.path(names::PEER_CERT)) {
            return;
        }
        let secure = |urls: &[Url]| {
            urls.iter()
                .find(|url| url.is_tls() && !url.is_unix())
                .cloned()
        };
        if config.settings.is_set("name") {
            details.name.clone_from(&config.member.name);
        }
        details.names.extend(known_names(&config));
        if let Some(url) = secure(&config.cluster.advertise_peer_urls) {
            details.peer_address = url.authority().to_owned();
        }
        if let Some(url) = secure(&config.cluster.advertise_client_urls) {
            details.client_url = url.to_string();
        }
    }

    async fn overview(&self) -> Result<Overview, String> {
        let state = self.store.state().map_err(|error| error.to_string())?;
        let own = state.own().map_err(|error| error.to_string())?;
        let client = api::connect(&self.store, &own.details.client_url)
            .await
            .map_err(|error| error.to_string())?;
        let members = api::members(&client)
            .await
            .map_err(|error| format!("no quorum: {error}"))?;
        let service = ServiceConfig::read(&self.root, None).map_err(|error| error.to_string())?;
        let committed = state.settings.committed();
        let settings = variables::of_server().filter_map(|(name, _)| {
            let value = committed
                .get(name)
                .map(String::as_str)
                .or(service.variable(name))?;
            Some((
                name.to_owned(),
                variables::at_address(name, value, &own.details),
            ))
        });
        Ok(Overview {
            members,
            settings: settings.collect(),
        })
    }

    async fn settings(&self, task: Value) -> Result<Value, String> {
        task::delegate(&self.root, &task).await
    }
}

pub(crate) async fn run(host: &Host) -> Outcome {
    if host.is_dry_run() {
        return Err("the agent has no dry run".into());
    }
    host.store.state()?;
    logging::init(&logging::Options::default())?;
    let member = ConfiguredMember {
        root: host.root.clone(),
        store: host.store.clone(),
    };
    let agent = Agent::new(host.store.clone(), member);
    let socket = host.root.join(AGENT_SOCKET);
    if std::os::unix::net::UnixStream::connect(&socket).is_ok() {
        return Err("the agent is already running: see systemctl status etcd-pki".into());
    }
    agent.announce_instance(&host.root)?;
    // Renew before the member starts, because the certificates may have expired while the host was
    // off.
    if let Err(error) = agent.renew() {
        let line = logging::Line::warn("failed to renew the certificates; retrying");
        logging::emit(line.display("error", error));
    }
    files::remove(&socket)?;
    let listener = UnixListener::bind(&socket).map_err(Error::file("listen on", &socket))?;
    fs::set_permissions(&socket, Permissions::from_mode(0o660))
        .map_err(Error::file("chmod", &socket))?;
    let notifier = Notifier::default();
    notifier.ready();
    tokio::spawn(agent.clone().serve(listener));
    let ((round, rounds), (problem, lacking)) = (watch::channel(()), watch::channel(None));
    let maintain = agent.maintain(&host.root, |problems| {
        let lacking = lacking
            .borrow()
            .clone()
            .map(|it| format!("the cluster's settings: {it}"));
        match &Vec::from_iter(problems.iter().cloned().chain(lacking))[..] {
            [] => notifier.status("certificates are current; all hosts are in sync"),
            problems => notifier.status(&problems.join("; ").replace('\n', " ")),
        }
        round.send_replace(());
    });
    tokio::join!(
        maintain,
        task::follow(&host.root, &host.store, rounds, problem)
    );
    Ok(())
}
