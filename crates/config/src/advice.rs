//! Words advice in the operator's terms.
//!
//! Messages name options as flags, as etcd does. An operator who edits a file of variables needs
//! the variable, the file and the line instead, and commands that name the right unit. Whatever is
//! to be copied stands between backticks.

use std::path::{Path, PathBuf};

use crate::model::Config;
use crate::options::Opt;
use crate::problem::Problem;
use crate::settings::{Origin, Settings};
use crate::table::{OPTIONS, position};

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

    /// The systemd unit that has these settings, without `.service`.
    pub fn unit(&self) -> Option<&str> {
        self.provenance.unit.as_deref()
    }

    /// The advice to check edited settings before they take effect.
    pub fn check_instruction(&self) -> String {
        let command = match self.unit() {
            Some(unit) => format!("`etcd config check --unit={}`", shell_word(unit)),
            None => "etcd config check".to_owned(),
        };
        format!(
            "run {command}, follow its warnings, and only then restart etcd, one member at a time"
        )
    }

    /// The lines of the settings that do not do what their author meant.
    pub fn misread_lines(&self) -> &[Problem] {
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

    /// The advice to give an option a value, such as ``set `ETCD_NAME=n1` in /etc/default/etcd``.
    pub fn instruction(&self, option: &'static str, value: &str) -> String {
        let (name, word) = (self.spelling(option), shell_word(value));
        match self.place(option) {
            Place::Yaml(file) => format!("set `{name}: {word}` in {}", file.display()),
            Place::Variable(Some(file)) => format!("set `{name}={word}` in {}", file.display()),
            Place::Variable(None) | Place::CommandLine => format!("set `{name}={word}`"),
        }
    }

    /// Respells the flags in a problem's fix, and adds where the options that it names are set.
    pub fn advise(&self, mut problem: Problem) -> Problem {
        let mut named = Vec::new();
        // The text stays as it is, because operators and scripts search for it.
        self.respell(&problem.text, &mut named);
        problem.fix = problem.fix.map(|fix| self.respell(&fix, &mut named));
        named.retain(|option| self.is_explicit(option));
        let places = Vec::from_iter(named.iter().filter_map(|option| self.set_by(option)));
        if problem.set_by.is_none() && !places.is_empty() {
            problem.set_by = Some(places.join(", "));
        }
        problem
    }

    /// Adds the options that it finds to `named`. Flags between backticks belong to other commands.
    fn respell(&self, text: &str, named: &mut Vec<&'static str>) -> String {
        let mut is_quoted = false;
        let words = text.split_inclusive(|c: char| !c.is_alphanumeric() && !"-/".contains(c));
        let respelled = words.map(|word| {
            let flag = word.trim_end_matches(|c: char| !c.is_alphanumeric());
            let option = flag
                .strip_prefix("--")
                .and_then(find)
                .filter(|_| !is_quoted);
            is_quoted ^= word.ends_with('`');
            let Some(option) = option else {
                return word.to_owned();
            };
            if !named.contains(&option.name) {
                named.push(option.name);
            }
            self.spelling(option.name) + &word[flag.len()..]
        });
        respelled.collect()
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

impl Config {
    /// The beginning of an `etcdctl` command that reaches this member and no other. It sets a
    /// variable, because `etcdctl` rejects the flag if the operator has exported that variable.
    pub fn etcdctl(&self) -> String {
        let advertised = self.cluster.advertise_client_urls.iter();
        let mut listening = self.listen.client_urls.iter();
        // A certificate is valid for the advertised address, but perhaps for no other.
        let url = listening
            .find(|url| !url.is_tls())
            .into_iter()
            .chain(advertised)
            .next();
        let url = url.map(ToString::to_string).unwrap_or_default();
        let url = url.replace("//0.0.0.0:", "//127.0.0.1:");
        format!("ETCDCTL_ENDPOINTS={} etcdctl", shell_word(&url))
    }

    /// The advice to start this member again without its data. The data is renamed, not deleted.
    pub fn reset_instruction(&self) -> String {
        let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
        let word = |path: &Path| shell_word(&path.to_string_lossy());
        let (member, wal) = (
            absolute(self.member.member_dir()),
            absolute(self.member.wal_dir()),
        );
        let mut names = (1..).map(|number| member.with_extension(format!("old-{number}")));
        let old = word(&names.find(|path| !path.exists()).unwrap_or_default());
        let mut moves = format!("mv -T {} {old}", word(&member));
        if !wal.starts_with(&member) {
            // The directory itself may be a mount point.
            moves += &format!(" && mv {}/*.wal {old}", word(&wal));
        }
        let Some(unit) = self.settings.unit().map(shell_word) else {
            return format!("stop etcd, run `{moves}`, and start etcd");
        };
        // Through a socket unit, any client would start the member again.
        let socket = format!("{unit}.socket");
        let units = if Path::new("/etc/systemd/system/sockets.target.wants")
            .join(&socket)
            .exists()
        {
            format!("{socket} {unit}")
        } else {
            unit
        };
        format!(
            "run `test ! -e {old} && systemctl stop {units} && {moves} && systemctl start --no-block {units}`"
        )
    }
}

fn find(name: &str) -> Option<&'static Opt> {
    OPTIONS.get(position(name)?)
}

/// Quotes a word for a shell, unless that is unnecessary.
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=:/.,+@%".contains(c);
    if word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_words_back_as_they_were() {
        for word in [
            "--name=a",
            "--data-dir=/my data/it's $HOME `x`",
            "--from=http://[::1]:1/*",
        ] {
            let echo = format!("printf %s {}", shell_word(word));
            let output = std::process::Command::new("sh")
                .args(["-c", &echo])
                .output();
            assert_eq!(output.unwrap().stdout, word.as_bytes());
        }
    }
}
