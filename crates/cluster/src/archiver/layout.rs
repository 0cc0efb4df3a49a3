//! Finds the WAL directory, the endpoint and the certificates of an upstream etcd member on this
//! host, in kubeadm's manifest or in a unit.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use tokio::time::Instant;

use crate::arguments::MemberLayout;
use crate::host::{Host, Outcome};
use etcd_base::pb::etcdserverpb::MemberListRequest;
use etcd_config::Config;
use etcd_config::replacement::Installation;
use etcd_pki::files;
use etcd_storage::wal::Metadata;
use etcd_tools::archive_keys::variable;
use etcd_tools::backup::{DATA_VARIABLE, TLS_VARIABLES, WAL_VARIABLE};
use etcd_tools::latest_state::connect;

const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
/// The certificate that kubeadm creates for clients on the node, beside the CA's.
const KUBEADM_CLIENT: [&str; 2] = ["healthcheck-client.crt", "healthcheck-client.key"];
const ENDPOINTS: &str = "ETCDCTL_ENDPOINTS";
/// The variables of `backup.conf` that describe the member.
pub(super) const VARIABLES: [&str; 6] = [
    WAL_VARIABLE,
    DATA_VARIABLE,
    ENDPOINTS,
    TLS_VARIABLES[0],
    TLS_VARIABLES[1],
    TLS_VARIABLES[2],
];

/// A member that is moved or restored keeps one of these.
pub(super) const IDENTIFYING: [&str; 2] = [WAL_VARIABLE, ENDPOINTS];

/// A member that has responded, and whose WAL can be archived.
pub(super) struct LocalMember {
    /// Those of [`VARIABLES`] that it needs.
    pub(super) variables: Vec<(String, String)>,
    pub(super) metadata: Metadata,
    /// Whether its cluster has no other member.
    pub(super) is_alone: bool,
}

/// A member's configuration, with the paths that its files have on the host.
#[derive(Default)]
struct Layout {
    wal_dir: PathBuf,
    data_dir: Option<PathBuf>,
    endpoints: Vec<String>,
    /// In the order of [`TLS_VARIABLES`].
    tls_files: [Option<PathBuf>; 3],
}

/// `login`: the variables with a user's name and password, if there are any.
pub(super) async fn find(
    host: &Host,
    given: MemberLayout,
    login: &[(String, String)],
) -> Outcome<LocalMember> {
    let wal_dir = given.wal_dir.clone();
    let wal_dir = wal_dir.or_else(|| Some(given.data_dir.as_ref()?.join("member/wal")));
    let mut layout = if wal_dir.is_some() && given.endpoint.is_some() {
        Layout::default()
    } else {
        configured(host, &given).map_err(|error| {
            format!("{error}. Pass --unit or --manifest, or else --data-dir, --endpoint and the certificates")
        })?
    };
    let wal_dir = std::path::absolute(wal_dir.unwrap_or(layout.wal_dir))?;
    layout.endpoints = given.endpoint.map_or(layout.endpoints, |it| vec![it]);
    let mut variables = vec![(WAL_VARIABLE.to_owned(), text(&wal_dir)?)];
    if let Some(data_dir) = given.data_dir.or(layout.data_dir) {
        let data_dir = std::path::absolute(data_dir)?;
        if data_dir.join("member").is_dir() {
            variables.push((DATA_VARIABLE.to_owned(), text(&data_dir)?));
        }
    }
    let given_files = [given.cacert, given.cert, given.key];
    let files = given_files.into_iter().zip(layout.tls_files);
    for (name, (given, found)) in TLS_VARIABLES.into_iter().zip(files) {
        if let Some(path) = given.or(found) {
            variables.push((name.to_owned(), text(&std::path::absolute(path)?)?));
        }
    }
    let mut errors = Vec::new();
    for endpoint in layout.endpoints {
        let mut variables = variables.clone();
        // With certificates, a client would speak TLS to a plain port.
        variables.retain(|(name, _)| {
            !endpoint.starts_with("http://") || !TLS_VARIABLES.contains(&&**name)
        });
        variables.push((ENDPOINTS.to_owned(), endpoint.clone()));
        let settings = [&variables, login].concat();
        let setting = |name: &str| Some(settings.iter().find(|it| it.0 == name)?.1.clone());
        let client = match connect(&endpoint, &setting).await {
            Ok(client) => client,
            Err(error) => {
                errors.push(format!("{endpoint}: {error}"));
                continue;
            }
        };
        match etcd_tools::backup::check_upstream(client.clone(), &wal_dir).await {
            Ok(Ok(metadata)) => {
                let deadline = Some(Instant::now() + host.timeout());
                let listed = client
                    .member_list(MemberListRequest::default(), deadline)
                    .await?;
                return Ok(LocalMember {
                    variables,
                    metadata,
                    is_alone: listed.members.len() == 1,
                });
            }
            Ok(Err(error)) => {
                return Err(format!("{error}. Check --data-dir, --wal-dir and --endpoint").into());
            }
            Err(error) => errors.push(error.to_string()),
        }
    }
    Err(format!(
        "cannot read from the member: {}. Check that it runs and has a leader, or pass --endpoint, --cacert, --cert and --key. \
         With authentication, the certificate's user or that in ETCDCTL_USER needs the role root",
        errors.join("; ")
    )
    .into())
}

/// The user's name and password: those of this process, or else those in `settings`.
pub(super) fn login(settings: &[(String, String)]) -> Vec<(String, String)> {
    let names = ["ETCDCTL_USER", "ETCDCTL_PASSWORD"];
    let is_given = variable(names[0], &[]).is_some();
    let value = |name| variable(name, if is_given { &[] } else { settings });
    let found = names.map(|name| Some((name.to_owned(), value(name)?)));
    found.into_iter().flatten().collect()
}

fn text(path: &Path) -> Outcome<String> {
    let invalid = || format!("{} is not valid UTF-8: rename it", path.display());
    Ok(path.to_str().ok_or_else(invalid)?.to_owned())
}

fn configured(host: &Host, given: &MemberLayout) -> Outcome<Layout> {
    let installation = Installation::current(&host.root);
    let default = Some(host.path(MANIFEST)).filter(|it| given.unit.is_none() && it.exists());
    if let Some(path) = given.manifest.clone().or(default) {
        let layout = of_manifest(&installation, &path);
        return Ok(layout.map_err(|error| format!("cannot use {}: {error}", path.display()))?);
    }
    let unit = given.unit.as_deref().unwrap_or("etcd.service");
    let service = installation.service(unit);
    let service = service.map_err(|error| format!("cannot use {unit}: {error}"))?;
    if service.unit.is_absent() {
        return Err(format!("this host has neither {MANIFEST} nor {unit}").into());
    }
    let directory = service.unit.working_directory.unwrap_or_else(|| "/".into());
    Layout::of(&service.config, |path| Ok(directory.join(path)))
}

impl Layout {
    fn of(config: &Config, on_host: impl Fn(&Path) -> Outcome<PathBuf>) -> Outcome<Self> {
        let tls = &config.client_tls;
        let file = |path: &Option<PathBuf>| path.as_deref().map(&on_host).transpose();
        let ca = file(&tls.trusted_ca_file)?;
        let of_kubeadm = KUBEADM_CLIENT.map(|name| Some(ca.as_ref()?.with_file_name(name)));
        let [cert, key] = if of_kubeadm.iter().flatten().any(|it| it.exists()) {
            of_kubeadm
        } else if tls.client_cert_file.is_some() {
            [file(&tls.client_cert_file)?, file(&tls.client_key_file)?]
        } else if ca.is_some() {
            [file(&tls.cert_file)?, file(&tls.key_file)?]
        } else {
            [None, None]
        };
        // The certificate decides which of them works.
        let listened = config.listen.client_urls.iter().map(|url| {
            let is_any = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
            match url.host_port() {
                Some((host, port)) if is_any(host) => url.with_host("127.0.0.1", port),
                _ => url.clone(),
            }
        });
        let mut urls: Vec<_> = listened.collect();
        urls.sort_by_key(|url| !url.is_loopback());
        for url in &config.cluster.advertise_client_urls {
            urls.extend((!urls.contains(url)).then(|| url.clone()));
        }
        Ok(Self {
            wal_dir: on_host(&config.member.wal_dir())?,
            data_dir: config
                .member
                .member_dir()
                .parent()
                .and_then(|it| on_host(it).ok()),
            endpoints: urls.iter().map(ToString::to_string).collect(),
            tls_files: [ca, cert, key],
        })
    }
}

#[derive(Deserialize)]
struct Pod {
    spec: PodSpec,
}

#[derive(Deserialize)]
struct PodSpec {
    containers: Vec<Container>,
    #[serde(default)]
    volumes: Vec<Named>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    name: String,
    command: Vec<String>,
    args: Vec<String>,
    env: Vec<Named>,
    volume_mounts: Vec<Named>,
}

/// A variable, a volume or its mount.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Named {
    name: String,
    value: String,
    host_path: Option<HostPath>,
    mount_path: PathBuf,
}

#[derive(Deserialize)]
struct HostPath {
    path: PathBuf,
}

fn of_manifest(installation: &Installation, path: &Path) -> Outcome<Layout> {
    let text = files::read_text(path)?.ok_or("it does not exist")?;
    let Pod { spec } = serde_norway::from_str(text.trim_start_matches('\u{feff}'))?;
    let container = spec.containers.iter().find(|it| it.name == "etcd");
    let container = container.ok_or("it has no container named etcd")?;
    let flags = container.command.iter().chain(&container.args).skip(1);
    let variables = container.env.iter();
    let variables = variables.map(|it| (it.name.clone(), it.value.clone()));
    let (flags, root) = (flags.cloned().collect(), Path::new("/"));
    let config = installation.config(flags, variables.collect(), root)?;
    Layout::of(&config, |path| {
        let mounts = container.volume_mounts.iter();
        let mounts = mounts.filter_map(|it| Some((it, path.strip_prefix(&it.mount_path).ok()?)));
        let innermost = mounts.min_by_key(|(_, rest)| rest.as_os_str().len());
        let on_host = innermost.and_then(|(mount, rest)| {
            let volume = spec.volumes.iter().find(|it| it.name == mount.name)?;
            Some(
                volume
                    .host_path
                    .as_ref()?
                    .path
                    .join(rest)
                    .components()
                    .collect(),
            )
        });
        Ok(on_host.ok_or_else(|| format!("{} is not in a hostPath volume", path.display()))?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &str = "\
apiVersion: v1
kind: Pod
spec:
  containers:
  - name: etcd
    command:
    - etcd
    - --data-dir=/var/lib/etcd
    - --listen-client-urls=https://10.0.0.1:2379,https://0.0.0.0:12379
    - --advertise-client-urls=https://10.0.0.1:2379,https://n1:2379
    - --cert-file=/pki/server.crt
    - --key-file=/pki/server.key
    env:
    - {name: ETCD_TRUSTED_CA_FILE, value: /pki/ca.crt}
    - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    volumeMounts:
    - {name: var, mountPath: /var}
    - {name: data, mountPath: /var/lib/etcd}
    - {name: certs, mountPath: /pki}
  volumes:
  - {name: var, emptyDir: {}}
  - {name: data, hostPath: {path: /mnt/restored}}
  - {name: certs, hostPath: {path: CERTS}}
";

    fn layout(root: &Path, pod: &str) -> Outcome<Layout> {
        let path = root.join("etcd.yaml");
        std::fs::write(&path, pod.replace("CERTS", root.to_str().unwrap())).unwrap();
        of_manifest(&Installation::current(root), &path)
    }

    #[test]
    fn the_paths_of_a_pod_are_found_on_the_host() {
        let root = tempfile::tempdir().unwrap();
        let files = |names: [&str; 3]| names.map(|name| Some(root.path().join(name)));
        let of_windows = format!("\u{feff}{}", POD.replace('\n', "\r\n"));
        for pod in [POD, &of_windows] {
            let found = layout(root.path(), pod).unwrap();
            assert_eq!(found.wal_dir, Path::new("/mnt/restored/member/wal"));
            assert_eq!(
                found.endpoints.join(" "),
                "https://127.0.0.1:12379 https://10.0.0.1:2379 https://n1:2379"
            );
            assert_eq!(
                found.tls_files,
                files(["ca.crt", "server.crt", "server.key"])
            );
        }
        std::fs::write(root.path().join(KUBEADM_CLIENT[0]), "").unwrap();
        let [cert, key] = KUBEADM_CLIENT;
        let found = layout(root.path(), POD).unwrap();
        assert_eq!(found.tls_files, files(["ca.crt", cert, key]));
    }

    #[test]
    fn data_outside_of_a_host_path_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let pod = POD.replace("--data-dir=/var/lib/etcd", "--data-dir=/var/etcd");
        let error = layout(root.path(), &pod).err().unwrap().to_string();
        assert_eq!(error, "/var/etcd/member/wal is not in a hostPath volume");
    }
}
