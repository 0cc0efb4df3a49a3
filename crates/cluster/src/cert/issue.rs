//! `etcd cert issue`.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use serde_json::json;

use super::password::{
    confirm_reset, has_leaked, new_replacement, replacement, revoke, share, verify,
};
use super::permissions;
use crate::api::{Api, deadline};
use crate::arguments::{ClientKind, Issue};
use crate::host::network::authority_of;
use crate::host::{Host, Outcome};
use etcd_base::pb::authpb::permission;
use etcd_base::pb::etcdserverpb as pb;
use etcd_config as config;
use etcd_pki::files::{self, FileAccess};
use etcd_pki::{Issued, Leaf, Pair, Pkcs12Cipher, PkiState, Role, now, random_hex, time_text};

const CA: &str = "ca.crt";
const CERT: &str = "client.crt";
const KEY: &str = "client.key";
const PKCS12: &str = "client.p12";
const LEGACY_PKCS12: &str = "client-legacy.p12";
const PKCS12_FILES: [(&str, Pkcs12Cipher); 2] = [
    (PKCS12, Pkcs12Cipher::Aes256),
    (LEGACY_PKCS12, Pkcs12Cipher::TripleDes),
];
const BROWSER_CA: &str = "browser-ca.crt";
/// The file with the password of the user or of the PKCS#12 file.
const PASSWORD: &str = "password";
const ENVIRONMENT: &str = "etcd.env";
/// A new certificate and its key, until they are in the registry. A repeated command continues with
/// them.
const PENDING: &str = "pending.pem";
const VALIDITY_SECONDS: i64 = 365 * 86_400;

/// The directory with an application's credentials. Its owner owns the files.
struct CredentialDirectory(PathBuf);

impl CredentialDirectory {
    fn text(&self, name: &str) -> Outcome<Option<String>> {
        Ok(files::read_text(&self.0.join(name))?)
    }

    fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> Outcome {
        if !self.0.exists() {
            let parent = self.0.parent().unwrap_or(Path::new("/"));
            std::fs::create_dir_all(parent).map_err(etcd_pki::Error::file("create", parent))?;
            let created =
                std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700)
                    .create(&self.0);
            created.map_err(etcd_pki::Error::file("create", &self.0))?;
        }
        let path = self.0.join(name);
        // An operator may have given the application's group access.
        let access = FileAccess::of(&path)
            .or_else(|_| FileAccess::of(&self.0).map(|it| it.with_mode(0o600)))?;
        Ok(files::write(&path, contents, access).map(drop)?)
    }

    fn pair(&self) -> Outcome<Option<Pair>> {
        Ok(self
            .text(CERT)?
            .zip(self.text(KEY)?)
            .map(|(chain, key)| Pair { chain, key }))
    }
}

pub(crate) async fn run(host: &Host, options: Issue) -> Outcome {
    host.begin()?;
    let Issue { name, kind, .. } = &options;
    if name == "root" {
        return Err("the user root is reserved for the members' hosts: choose another name, and pass --admin".into());
    }
    if *kind == ClientKind::Kubernetes && !options.prefix.is_empty() {
        return Err(
            "kube-apiserver needs the root role to compact, so --prefix does not apply".into(),
        );
    }
    if options.reset_password && *kind != ClientKind::Json {
        return Err("--reset-password needs --for json".into());
    }
    let api = Api::new(host, &host.enrolled()?);
    let members = api.members().await?;
    // Another host may have revoked the certificate, or rotated the CA.
    host.announce().await?;
    let state = host.store.state()?;
    let directory = options
        .out
        .clone()
        .unwrap_or_else(|| host.path("/etc/etcd/clients").join(name));
    let output = CredentialDirectory(std::path::absolute(directory)?);
    let current = current(&state, &output, &options)?;

    let is_auth_enabled = api.is_auth_enabled().await?;
    // While a cluster is being secured, applications need credentials before authentication can be
    // enabled, and those give no access that plaintext clients lack.
    let mut client_urls = members.iter().flat_map(|it| &it.client_urls);
    let serves_plaintext = client_urls.any(|url| url.starts_with("http://"));
    if !is_auth_enabled && !serves_plaintext && !options.prefix.is_empty() && !options.record {
        return Err("authentication is disabled, so this client could read and write all keys: enable it with etcd cluster init, or omit --prefix (for a new user, pass --admin)".into());
    }
    if *kind == ClientKind::Json && has_leaked(&state, name) {
        Box::pin(revoke(host, &state, name)).await?;
    }
    grant(host, &api, &output, &options).await?;
    let is_usable = |(_, leaf): &(Pair, Leaf)| !options.renew && !leaf.is_due(now());
    let is_pending = output.text(PENDING)?.is_some();
    let issued = match current.filter(|it| is_usable(it) && !is_pending) {
        Some(current) => {
            if options.valid_for.is_some() {
                host.report.note("the current certificate is kept, so --valid-for has no effect: pass --renew for a new one");
            }
            Some(current)
        }
        None => issue(host, &state, &output, &options).await?,
    };
    let is_member = |address: &str| {
        members
            .iter()
            .filter(|it| !it.is_learner)
            .flat_map(|it| &it.peer_urls)
            .any(|url| authority_of(url) == address)
    };
    let hosts = state
        .registry
        .current_hosts()
        .filter(|(_, it)| is_member(&it.peer_address));
    let mut endpoints: Vec<_> = hosts.map(|(_, it)| it.client_url.clone()).collect();
    endpoints.sort_unstable();
    endpoints.dedup();
    let mut companions = companions(&state, &output, &options, &endpoints)?;
    let is_browser = *kind == ClientKind::Browser;
    if let Some((_, leaf)) = issued.as_ref().filter(|_| is_browser) {
        let existing = output.text(BROWSER_CA)?.unwrap_or_default();
        companions.push((BROWSER_CA, state.browser_trust(leaf, &existing)?));
    }
    let lacks_pkcs12 = is_browser
        && PKCS12_FILES
            .iter()
            .any(|(file, _)| !output.0.join(file).exists());
    let is_stale = |(name, contents): &(&str, String)| {
        output.text(name).ok().flatten().as_ref() != Some(contents)
    };
    if lacks_pkcs12 || companions.iter().any(is_stale) {
        host.step(
            format!("write the client's settings to {}", output.0.display()),
            async {
                if let (true, Some((pair, _))) = (lacks_pkcs12, &issued) {
                    for (file, cipher) in PKCS12_FILES {
                        output.write(
                            file,
                            pair.to_pkcs12(name, &password(&output, false)?, cipher)?,
                        )?;
                    }
                }
                companions
                    .iter()
                    .try_for_each(|(name, contents)| output.write(name, contents))
            },
        )
        .await?;
    }
    // A certificate that only this host knows could not be revoked elsewhere.
    if !host.is_dry_run()
        && let Err(error) = host.replicate(&members).await
    {
        host.report.note(format!("the certificate works, but can only be listed and revoked on the members that are reachable now; {error}"));
    }
    if !is_auth_enabled {
        host.report.note("authentication is disabled, so this client can read and write all keys: enable it with etcd cluster init");
    }
    if let Some((_, leaf)) = issued {
        describe(host, &output, &options, &leaf, endpoints);
    }
    Ok(())
}

fn kind_name(kind: ClientKind) -> String {
    kind.to_possible_value()
        .map(|it| it.get_name().to_owned())
        .unwrap_or_default()
}

/// The certificate in the directory, if the active CA has signed it and members accept it. Fails
/// rather than overwrite the credentials of another application.
fn current(
    state: &PkiState,
    output: &CredentialDirectory,
    options: &Issue,
) -> Outcome<Option<(Pair, Leaf)>> {
    let Some(pair) = output.pair()? else {
        return Ok(None);
    };
    let issued = Leaf::of(&pair.chain)
        .ok()
        .and_then(|leaf| state.registry.certificates.get(&leaf.serial));
    match issued {
        Some(issued) if issued.name == options.name && issued.kind == kind_name(options.kind) => {
            let leaf = state
                .client_authority()?
                .recognize(&pair)
                .filter(|_| state.registry.accepts(issued));
            Ok(leaf.map(|leaf| (pair, leaf)))
        }
        Some(other) => Err(format!(
            "{} has the credentials of {} --for {}: pass the same, move that directory away, or pass another one with --out",
            output.0.display(),
            other.name,
            other.kind
        )
        .into()),
        None => Err(format!(
            "{} was not issued by this cluster: move it away, or pass another directory with --out",
            output.path(CERT)
        )
        .into()),
    }
}

/// The password in the directory, which is created if it is missing or `is_new`.
fn password(output: &CredentialDirectory, is_new: bool) -> Outcome<String> {
    if let Some(text) = output
        .text(PASSWORD)?
        .filter(|it| !is_new && !it.trim().is_empty())
    {
        return Ok(text.trim().to_owned());
    }
    let password = random_hex();
    output.write(PASSWORD, format!("{password}\n"))?;
    Ok(password)
}

/// Whether `etcd cert revoke` has replaced the password in the directory.
fn is_password_revoked(host: &Host, output: &CredentialDirectory, name: &str) -> Outcome<bool> {
    let own = output.text(PASSWORD)?.unwrap_or_default();
    let state = host.store.state()?;
    Ok(replacement(&state, name).is_some_and(|it| it != own.trim()))
}

/// Creates the user, and grants it the given access. Fails first if it would have more.
async fn grant(
    host: &Host,
    api: &Api<'_>,
    output: &CredentialDirectory,
    options: &Issue,
) -> Outcome {
    let name = &options.name;
    let is_admin = options.admin || options.kind == ClientKind::Kubernetes;
    let has_password = options.kind == ClientKind::Json;
    let roles = api.roles_of(name).await?;
    let (access, kind) = if options.read_only {
        ("only read", permission::Type::Read)
    } else {
        ("read and write", permission::Type::Readwrite)
    };
    let prefixes = options.prefix.iter();
    let wanted = Vec::from_iter(prefixes.map(|prefix| permissions::on_prefix(prefix, kind)));
    if !wanted.is_empty() {
        let roles = roles.as_deref().unwrap_or_default();
        permissions::require_no_others(api, options, roles, &wanted).await?;
    }
    match &roles {
        None if !is_admin && options.prefix.is_empty() => {
            return Err(format!(
                "there is no user {name} yet: say what it may access with --prefix or --admin"
            )
            .into());
        }
        None => {
            host.step(format!("create the user {name}"), async {
                let is_new = is_password_revoked(host, output, name)?;
                let password = has_password.then(|| password(output, is_new)).transpose()?;
                let is_added = api.add_user(name, password.as_deref()).await?;
                match password {
                    Some(password) if is_added => return share(host, name, &password),
                    Some(_) => {}
                    None => return Ok(()),
                }
                // Another host has just created the user, perhaps with another password.
                if !api.is_auth_enabled().await? {
                    return Err(format!(
                        "another host has just created it: copy the password from there to {}",
                        output.path(PASSWORD)
                    )
                    .into());
                }
                check_password(host, api, output, options).await
            })
            .await?;
        }
        Some(_) if has_password => check_password(host, api, output, options).await?,
        Some(_) => {}
    }
    let role = if is_admin { "root" } else { name };
    if (is_admin || !options.prefix.is_empty())
        && !roles.unwrap_or_default().iter().any(|it| it == role)
    {
        host.step(
            format!("grant {name} the role {role}"),
            api.grant_role(name, role),
        )
        .await?;
    }
    if options.record {
        permissions::record(host, api, name, &wanted).await?;
    }
    let granted = api.permissions_of(name).await?.unwrap_or_default();
    for (prefix, permission) in options.prefix.iter().zip(&wanted) {
        if !granted.contains(permission) {
            host.step(
                format!("allow the role {name} to {access} the prefix {prefix:?}"),
                api.grant_permission(name, permission),
            )
            .await?;
        }
    }
    Ok(())
}

/// Makes sure that the password in the directory is the one of an existing user.
async fn check_password(
    host: &Host,
    api: &Api<'_>,
    output: &CredentialDirectory,
    options: &Issue,
) -> Outcome {
    let name = &options.name;
    if options.reset_password {
        confirm_reset(host, name, options.yes).await?;
        let replace = async {
            let password = new_replacement(&host.store.state()?, name);
            output.write(PASSWORD, format!("{password}\n"))?;
            let request = pb::AuthUserChangePasswordRequest {
                name: name.clone(),
                password: password.clone(),
                ..Default::default()
            };
            api.call("for a quorum", async |client| {
                client
                    .user_change_password(request.clone(), deadline())
                    .await
            })
            .await?;
            if verify(api, name, &password).await? == Some(false) {
                return Err("the user was created for certificates only, and cannot have a password: choose another name".into());
            }
            share(host, name, &password)
        };
        return host
            .step(format!("replace the password of {name}"), replace)
            .await;
    }
    let own = output.text(PASSWORD)?.map(|it| it.trim().to_owned());
    if let Some(own) = own.filter(|it| !it.is_empty()) {
        match verify(api, name, &own).await? {
            Some(true) => return share(host, name, &own),
            Some(false) => {}
            None if is_password_revoked(host, output, name)? => {}
            None => return Ok(()),
        }
    }
    host.announce().await?;
    if let Some(known) = host.store.state()?.password(name)
        && verify(api, name, known).await? != Some(false)
    {
        let what = format!("write the password of {name} to {}", output.path(PASSWORD));
        return host
            .step(what, async { output.write(PASSWORD, format!("{known}\n")) })
            .await;
    }
    Err(format!(
        "the user {name} exists, and this host does not know its password: copy it from the application's settings to {}, and repeat this \
         command. If no application uses it any more, pass --reset-password",
        output.path(PASSWORD)
    )
    .into())
}

/// Returns the validity period, in seconds, of the certificate in the directory, or else of the
/// application's certificate that expires last.
fn earlier_validity(
    state: &PkiState,
    output: &CredentialDirectory,
    options: &Issue,
) -> Option<i64> {
    let registry = &state.registry;
    let leaf = output
        .pair()
        .ok()
        .flatten()
        .and_then(|it| Leaf::of(&it.chain).ok());
    let own = registry
        .newest_certificates()
        .find(|it| it.name == options.name && it.kind == kind_name(options.kind));
    let (created, not_after) = leaf
        .map(|it| (it.created(), it.not_after))
        .or(own.and_then(|it| Some((it.created?, it.not_after))))?;
    // If the CA's expiry cut the period short, the period is not the one that the operator chose.
    let was_cut_short = registry
        .generations
        .values()
        .any(|it| Leaf::of(&it.client).is_ok_and(|it| it.not_after == not_after));
    Some(not_after - created).filter(|it| !was_cut_short || *it > VALIDITY_SECONDS)
}

/// Registers a new certificate, and only then delivers it. `None` in a dry run.
async fn issue(
    host: &Host,
    state: &PkiState,
    output: &CredentialDirectory,
    options: &Issue,
) -> Outcome<Option<(Pair, Leaf)>> {
    let (name, mut issued) = (&options.name, None);
    host.step(format!("issue a certificate for {name}"), async {
        let authority = state.client_authority()?;
        let role = if options.kind == ClientKind::Json {
            Role::PasswordUser(name)
        } else {
            Role::User(name)
        };
        let label = format!("{name} {}\n", kind_name(options.kind));
        let pending = output.text(PENDING)?.and_then(|text| {
            let (key, chain) = text.strip_prefix(&label)?.split_once("\n\n")?;
            let pair = Pair {
                chain: chain.to_owned(),
                key: format!("{key}\n"),
            };
            let known = state.registry.certificates.get(
                &authority
                    .recognize(&pair)
                    .filter(|it| !it.is_due(now()))?
                    .serial,
            );
            known.is_none_or(|it| !it.revoked).then_some(pair)
        });
        let validity = match options.valid_for {
            Some(chosen) => i64::try_from(chosen.as_secs())?,
            None => earlier_validity(state, output, options).unwrap_or(VALIDITY_SECONDS),
        };
        let pair = pending.map_or_else(|| authority.issue(role, now(), validity), Ok)?;
        let leaf = authority
            .recognize(&pair)
            .ok_or("the new certificate is not valid")?;
        output.write(PENDING, format!("{label}{}\n{}", pair.key, pair.chain))?;
        let record = Issued {
            name: name.clone(),
            kind: kind_name(options.kind),
            generation: state.registry.active()?.0.clone(),
            created: Some(leaf.created()),
            not_after: leaf.not_after,
            revoked: false,
        };
        host.store.update(now(), |state| {
            state
                .registry
                .certificates
                .entry(leaf.serial.clone())
                .or_insert(record);
            Ok(())
        })?;
        for (file, _) in PKCS12_FILES {
            files::remove(&output.0.join(file))?;
        }
        output.write(KEY, &pair.key)?;
        output.write(CERT, &pair.chain)?;
        issued = Some((pair, leaf));
        Ok(files::remove(&output.0.join(PENDING))?)
    })
    .await?;
    Ok(issued)
}

/// The files next to the certificate, with their contents.
fn companions(
    state: &PkiState,
    output: &CredentialDirectory,
    options: &Issue,
    endpoints: &[String],
) -> Outcome<Vec<(&'static str, String)>> {
    let (ca, cert, key) = (output.path(CA), output.path(CERT), output.path(KEY));
    let list = endpoints.join(",");
    let mut variables = vec![
        ("ETCDCTL_ENDPOINTS", &*list),
        ("ETCDCTL_CACERT", &ca),
        ("ETCDCTL_CERT", &cert),
        ("ETCDCTL_KEY", &key),
    ];
    let mut companions = vec![(CA, state.registry.server_trust())];
    let password = output.text(PASSWORD)?.unwrap_or_default();
    let password = password.trim();
    match options.kind {
        ClientKind::Pem | ClientKind::Browser => {}
        ClientKind::Json => {
            variables.extend([
                ("ETCDCTL_USER", &*options.name),
                ("ETCDCTL_PASSWORD", password),
            ]);
            let hosts: Vec<_> = endpoints.iter().map(|url| authority_of(url)).collect();
            let section = json!({"etcd3": {
                "hosts": hosts, "protocol": "https", "cacert": ca, "cert": cert, "key": key, "username": options.name, "password": password,
                // Older releases of Patroni list the members before they log in, which etcd 3.7
                // rejects.
                "use_proxies": true,
            }});
            companions.push(("patroni.yml", serde_norway::to_string(&section)?));
        }
        ClientKind::Kubernetes => {
            let configuration = json!({
                "apiVersion": "kubeadm.k8s.io/v1beta4",
                "kind": "ClusterConfiguration",
                "etcd": {"external": {"endpoints": endpoints, "caFile": ca, "certFile": cert, "keyFile": key}},
            });
            companions.push(("kubeadm.yaml", serde_norway::to_string(&configuration)?));
        }
    }
    let variables: Vec<_> = variables
        .into_iter()
        .map(|(name, value)| (name, Some(value)))
        .collect();
    companions.push((
        ENVIRONMENT,
        String::from_utf8(config::edit(b"", &variables)?)?,
    ));
    Ok(companions)
}

fn describe(
    host: &Host,
    output: &CredentialDirectory,
    options: &Issue,
    leaf: &Leaf,
    endpoints: Vec<String>,
) {
    let (report, expires) = (&host.report, time_text(leaf.not_after));
    report.line(format_args!(
        "The credentials of {} are in {}, valid until {expires}.",
        options.name,
        output.0.display()
    ));
    report.line(match options.kind {
        ClientKind::Pem => format!("Copy the directory to the same path on the application's host. {ENVIRONMENT} has the endpoints and the files."),
        ClientKind::Browser => {
            let url = endpoints.first().map_or("", |it| it);
            format!("Import {BROWSER_CA} as an authority, and {PKCS12} ({LEGACY_PKCS12} on macOS 14 and older) with the password in the file \
                 {PASSWORD}, then open {url}/. Never import {CA}: its key could sign for any website.")
        }
        ClientKind::Json => "Copy the directory to the same path on the application's host. patroni.yml has Patroni's etcd3 section.".to_owned(),
        ClientKind::Kubernetes => "Copy the directory to the same path on the control plane, and pass kubeadm.yaml to kubeadm init --config.".to_owned(),
    });
    report.field("directory", output.0.display().to_string());
    report.field("serial", &*leaf.serial);
    report.field("expires", expires);
    report.field("endpoints", endpoints);
}
