//! The random mistakes. They know nothing of what the check looks for.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::cluster::Cluster;
use crate::setup::host::{Host, SETTINGS};
use crate::setup::network::SUBNET;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Setting,
    File,
    Mode,
    Address,
}

#[derive(Default)]
pub struct Mistake {
    pub text: String,
    /// Whether a restart despite an error could start an empty member or raise an alarm.
    pub endangers_data: bool,
    contents: Vec<(PathBuf, Vec<u8>)>,
    modes: Vec<(PathBuf, Permissions)>,
}

impl Mistake {
    pub fn make(kind: Kind, cluster: &Cluster, number: usize, random: &mut StdRng) -> Self {
        let (host, other) = (&cluster.hosts[number], &cluster.hosts[(number + 1) % 3]);
        let mut mistake = Self::default();
        if kind != Kind::Address {
            mistake.save(host.path(SETTINGS));
        }
        mistake.text = match kind {
            Kind::Setting => mistake.change_setting(host, other, random),
            Kind::File => mistake.change_file(host, other, random),
            Kind::Mode => mistake.change_mode(host, random),
            Kind::Address => format!("the address becomes {}", cluster.move_host(number)),
        };
        mistake
    }

    /// A host keeps its new address.
    pub fn undo(self) {
        for (path, mode) in self.modes {
            fs::set_permissions(path, mode).unwrap();
        }
        for (path, contents) in self.contents {
            fs::write(path, contents).unwrap();
        }
    }

    fn save(&mut self, path: PathBuf) {
        self.contents.push((path.clone(), fs::read(path).unwrap()));
    }

    fn change_setting(&mut self, host: &Host, other: &Host, random: &mut StdRng) -> String {
        let own = variables(host);
        let (name, new_name, new_value) = loop {
            let (name, value) = own.choose(random).unwrap();
            let (mut new_name, mut new_value) = (name.clone(), Some(value.clone()));
            let is_path = |value: &str| value.starts_with('/');
            match random.random_range(0..9) {
                0 => new_value = None,
                1 => new_name.truncate(name.len() - 1),
                2 => new_value = Some(format!("{value}s")),
                3 => new_value = Some(value.replacen("https:", "http:", 1)),
                4 => new_value = Some(value.replacen(SUBNET, "127.0.0.", 1)),
                // A number in a larger unit.
                5 if value.parse::<u64>().is_ok() => {
                    new_value = Some(value[..value.len().div_ceil(3)].to_owned());
                }
                6 if !is_path(value) => {
                    let digits = Vec::from_iter(value.match_indices(|c: char| c.is_ascii_digit()));
                    if let Some(&(at, _)) = digits.choose(random) {
                        let digit = random.random_range(1..10);
                        new_value = Some(format!("{}{digit}{}", &value[..at], &value[at + 1..]));
                    }
                }
                7 if !is_path(value) => {
                    let copied = variables(other).into_iter().find(|it| it.0 == *name);
                    new_value = copied.map(|it| it.1);
                }
                // The value of a similar setting.
                8 => {
                    let (_, similar) = own.choose(random).unwrap();
                    if value.len() > 4 && similar.starts_with(&value[..4]) {
                        new_value = Some(similar.clone());
                    }
                }
                _ => {}
            }
            if (&new_name, new_value.as_ref()) != (name, Some(value)) {
                break (name, new_name, new_value);
            }
        };
        self.endangers_data = name.contains("DIR") || name.contains("QUOTA");
        host.assign(name, None);
        host.assign(&new_name, new_value.as_deref());
        format!("{name} becomes {new_name}={new_value:?}")
    }

    fn change_file(&mut self, host: &Host, other: &Host, random: &mut StdRng) -> String {
        let files = tls_files(host);
        let file = files.choose(random).unwrap();
        self.save(file.clone());
        let source = match random.random_range(0..4) {
            0 => {
                fs::remove_file(file).unwrap();
                return format!("{} is removed", file.display());
            }
            1 => "/dev/null".into(),
            2 => files.choose(random).unwrap().clone(),
            _ => other
                .path("")
                .join(file.strip_prefix(host.path("")).unwrap()),
        };
        fs::write(file, fs::read(&source).unwrap()).unwrap();
        format!("{} is replaced by {}", file.display(), source.display())
    }

    fn change_mode(&mut self, host: &Host, random: &mut StdRng) -> String {
        let mut paths = tls_files(host);
        paths.push(paths[0].parent().unwrap().to_owned());
        let data = ["", "member", "member/snap", "member/snap/db", "member/wal"];
        paths.extend(data.map(|name| host.path("var/lib/etcd").join(name)));
        let segments = fs::read_dir(&paths[paths.len() - 1]).unwrap();
        let segments = segments.map(|entry| entry.unwrap().path());
        paths.extend(segments.filter(|path| path.extension().is_some_and(|it| it == "wal")));
        let path = paths.choose(random).unwrap();
        let mode = *[0o000, 0o400, 0o500].choose(random).unwrap();
        let before = fs::metadata(path).unwrap().permissions();
        self.modes.push((path.clone(), before));
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        format!("{} gets the mode {mode:o}", path.display())
    }
}

fn variables(host: &Host) -> Vec<(String, String)> {
    let mut variables = etcd_config::variables(host.settings().as_bytes()).unwrap();
    variables.sort();
    variables
}

fn tls_files(host: &Host) -> Vec<PathBuf> {
    let files = variables(host).into_iter();
    let files = files.filter(|(name, _)| name.ends_with("_FILE"));
    files.map(|(_, path)| path.into()).collect()
}
