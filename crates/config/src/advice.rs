//! Fixes in the operator's terms.
//!
//! An operator who edits a file of variables needs the variable, the file and the line, and
//! commands that name the right unit.

use std::path::{Path, PathBuf};

use crate::model::{Config, ENROLLED_PEER_CERT};
use crate::options::Opt;
use crate::settings::{Origin, Settings};
use crate::table::{OPTIONS, position};
use etcd_platform::diagnostic::{Diagnostic, Fix, FixStep, Subject};

/// Where the operator writes a setting.
enum Place<'a> {
    CommandLine,
    /// With the environment file, if there is one.
    Variable(Option<&'a Path>),
    Yaml(&'a Path),
}

impl Settings {
    /// Where an option is set, such as `ETCD_NAME (/etc/default/etcd:3)`; `None` for a default.
    pub fn set_by(&self, option: &'static str) -> Option<String> {
        Some(match &self.get(option).origin {
            Origin::Default => return None,
            Origin::Flag => format!("flag --{option}"),
            Origin::Variable(name) => self.provenance.describe(name),
            origin @ (Origin::File(..) | Origin::Derived(_)) => origin.to_string(),
        })
    }

    /// Options as the subject of a problem, with the places where the operator has set them.
    pub fn subject(&self, options: &[&'static str]) -> Subject {
        let explicit = options.iter().filter(|option| self.is_explicit(option));
        let places = Vec::from_iter(explicit.filter_map(|option| self.set_by(option)));
        Subject::Settings {
            options: options.to_vec(),
            set_by: (!places.is_empty()).then(|| places.join(", ")),
        }
    }

    /// The systemd unit that has these settings, without `.service`.
    pub fn unit(&self) -> Option<&str> {
        self.provenance.unit.as_deref()
    }

    /// The file in which the unit records where its member has its data.
    pub fn data_record(&self) -> Option<&Path> {
        self.provenance.data_record.as_deref()
    }

    /// The advice to check edited settings before they take effect.
    pub fn check_instruction(&self) -> String {
        let check = self.check_command();
        let check = check.unwrap_or_else(|| "run etcd config check".into());
        format!("{check}, follow its warnings, and only then restart etcd, one member at a time")
    }

    /// The command that checks these settings, if they are those of a unit.
    pub fn check_command(&self) -> Option<Fix> {
        let unit = format!("--unit={}", self.unit()?);
        Some(Fix::run(&["etcd", "config", "check", &unit]))
    }

    /// The lines of the settings that do not do what their author meant.
    pub fn misread_lines(&self) -> &[Diagnostic] {
        &self.provenance.misread_lines
    }

    /// An option's name as the operator writes it: a flag, a variable or a YAML key.
    pub fn spelling(&self, option: &'static str) -> String {
        match (self.place(option), find(option)) {
            (Place::Variable(_), Some(found)) => found.variable(),
            (Place::Yaml(_), Some(found)) => found.file_path().unwrap_or(option).to_owned(),
            _ => format!("--{option}"),
        }
    }

    /// The file of `--config-file` or `ETCD_CONFIG_FILE`.
    pub fn yaml_file(&self) -> Option<&Path> {
        self.provenance.yaml_file.as_deref()
    }

    /// The step that gives an option a value, such as ``set `ETCD_NAME=n1` in /etc/default/etcd``.
    pub fn assign(&self, option: &'static str, value: &str) -> Fix {
        let place = self.place(option);
        Fix::from(FixStep::Set {
            name: self.spelling(option),
            value: value.to_owned(),
            is_yaml: matches!(place, Place::Yaml(_)),
            file: match place {
                Place::Yaml(file) | Place::Variable(Some(file)) => Some(file.to_owned()),
                Place::Variable(None) | Place::CommandLine => None,
            },
        })
    }

    /// Whether the member has the certificates of `etcd cluster`.
    pub(crate) fn is_enrolled(&self) -> bool {
        Path::new(self.text("peer-cert-file")).ends_with(ENROLLED_PEER_CERT)
    }

    /// On an enrolled host, the command that changes an option of the cluster. It needs running
    /// members, so it is no fix for one that cannot start.
    pub fn set_in_cluster(&self, option: &'static str, value: &str) -> Option<Fix> {
        let assignment = format!("{}={value}", find(option)?.variable());
        self.is_enrolled()
            .then(|| Fix::run(&["etcd", "cluster", "set", &assignment]))
    }

    /// The step that starts the member.
    pub fn start(&self) -> Fix {
        self.service_step("start")
    }

    /// The step that stops the member.
    pub fn stop(&self) -> Fix {
        let by_systemd = |unit| Fix::run(&["systemctl", "stop", unit]);
        self.unit().map_or_else(|| "stop etcd".into(), by_systemd)
    }

    /// The step that restarts the member.
    pub fn restart(&self) -> Fix {
        self.service_step("restart")
    }

    fn service_step(&self, verb: &'static str) -> Fix {
        let unit = self.provenance.unit.clone();
        Fix::from(FixStep::Service { verb, unit })
    }

    /// An option that is not set belongs where the others are.
    fn place(&self, option: &'static str) -> Place<'_> {
        let provenance = &self.provenance;
        if let Some(file) = &provenance.yaml_file {
            return Place::Yaml(file);
        }
        let variable = find(option).map(Opt::variable).unwrap_or_default();
        match (&self.get(option).origin, provenance.file_for(&variable)) {
            (Origin::Flag, _) => Place::CommandLine,
            (_, None) if provenance.variables.is_empty() => Place::CommandLine,
            (_, file) => Place::Variable(file),
        }
    }
}

/// An `etcdctl member` command for an endpoint. It sets a variable, because `etcdctl` rejects the
/// flag if the operator has exported that variable.
pub fn member_command(endpoint: &str, arguments: &[&str], peer_urls: &str) -> Fix {
    let endpoint = format!("ETCDCTL_ENDPOINTS={endpoint}");
    let peer_urls = format!("--peer-urls={peer_urls}");
    let program = ["env", &endpoint, "etcdctl", "member"];
    Fix::run(&[&program, arguments, &[&peer_urls]].concat())
}

impl Config {
    /// The URL at which `etcdctl` reaches this member and no other.
    pub fn own_endpoint(&self) -> String {
        let advertised = self.cluster.advertise_client_urls.iter();
        let mut listening = self.listen.client_urls.iter();
        // A certificate is valid for the advertised address, but perhaps for no other.
        let url = listening
            .find(|url| !url.is_tls())
            .into_iter()
            .chain(advertised)
            .next();
        let url = url.map(ToString::to_string).unwrap_or_default();
        url.replace("//0.0.0.0:", "//127.0.0.1:")
    }

    /// The steps that start this member again without its data. The data is renamed, not deleted.
    pub fn reset(&self) -> Fix {
        let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
        let (member, wal) = (
            absolute(self.member.member_dir()),
            absolute(self.member.wal_dir()),
        );
        let mut names = (1..).map(|number| member.with_extension(format!("old-{number}")));
        let old = names.find(|path| !path.exists()).unwrap_or_default();
        let old = &*old.to_string_lossy();
        let mut moves = Fix::run(&["mv", "-T", &member.to_string_lossy(), old]);
        if !wal.starts_with(&member) {
            // The directory itself may be a mount point.
            let wal = wal.to_string_lossy();
            let files = [
                "find",
                "-H",
                &wal,
                "-maxdepth",
                "1",
                "-type",
                "f",
                "-name",
                "*.wal",
            ];
            let command = [&files[..], &["-exec", "mv", "-t", old, "{}", "+"]].concat();
            moves = moves.then(Fix::run(&command));
        }
        let Some(unit) = self.settings.unit() else {
            return self.settings.stop().then(moves).then(self.settings.start());
        };
        // Through a socket unit, any client would start the member again.
        let socket = format!("{unit}.socket");
        let enabled = Path::new("/etc/systemd/system/sockets.target.wants").join(&socket);
        let units = Vec::from_iter(
            enabled
                .exists()
                .then_some(&*socket)
                .into_iter()
                .chain([unit]),
        );
        let systemctl = |verb: &[&str]| Fix::run(&[&["systemctl"], verb, &units].concat());
        Fix::run(&["test", "!", "-e", old])
            .then(systemctl(&["stop"]))
            .then(moves)
            .then(systemctl(&["start", "--no-block"]))
    }
}

pub(crate) fn find(name: &str) -> Option<&'static Opt> {
    OPTIONS.get(position(name)?)
}
