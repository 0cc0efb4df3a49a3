//! `probes/options.txt`, and the settings that are derived from it.

use std::path::Path;

use etcd_harness::{Process, isolated_command};

use crate::corpus::{self, Entry, SEPARATOR};

const FILE: &str = "probes/options.txt";
/// Joins a value and the settings that give it a meaning: `value & option=value`.
const AND: &str = " & ";
/// The value of a flag or variable that is set but empty.
pub(super) const EMPTY: &str = "(empty)";
/// The value of a flag without `=`.
pub(super) const BARE: &str = "(bare)";

/// Values of every YAML type. As flags and variables have no types, they get the texts.
const YAML_EMPTY: &[&str] = &["null", "\"\"", "[]"];
const YAML_OTHERS: &[&str] = &["true", "false", "0", "7", "-1", "1.5", "{a: b}"];
const YAML_TEXTS: &[&str] = &["\"true\"", "\"7\"", "5s", "default", "[a, b]"];
const TEXTS: &[&str] = &[
    "true", "false", "0", "7", "-1", "1.5", "5s", "default", "a,b",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Form {
    Flag,
    Variable,
    Yaml,
}

const FORMS: [(Form, &str); 3] = [
    (Form::Flag, "flag"),
    (Form::Variable, "variable"),
    (Form::Yaml, "yaml"),
];

pub(super) struct Opt {
    pub name: String,
    /// The dotted path in a configuration file.
    pub key: String,
    kind: String,
    section: String,
    attributes: Vec<String>,
    values: Vec<String>,
}

impl Opt {
    fn has(&self, attribute: &str) -> bool {
        self.attributes.iter().any(|it| it == attribute)
    }

    fn attribute(&self, prefix: &str) -> Option<&str> {
        self.attributes
            .iter()
            .find_map(|it| it.strip_prefix(prefix))
    }

    /// Writes the text of a flag in a form.
    pub(super) fn render(&self, form: Form, text: &str) -> String {
        let is_plain = self.kind == "number" || text.parse::<bool>().is_ok();
        match form {
            Form::Yaml if self.has("list") => format!("{:?}", Vec::from_iter(text.split(','))),
            Form::Yaml if !is_plain => format!("{text:?}"),
            _ => text.to_owned(),
        }
    }

    fn generic_values(&self, form: Form) -> Vec<&'static str> {
        let (empty, others, texts) = match form {
            Form::Yaml => (YAML_EMPTY, YAML_OTHERS, YAML_TEXTS),
            _ => (&[EMPTY][..], &[][..], TEXTS),
        };
        let mut values = match self.kind.as_str() {
            "listed" => Vec::new(),
            "address" => [empty, others].concat(),
            _ => [empty, others, texts].concat(),
        };
        match (self.kind.as_str(), form) {
            ("bool", Form::Flag) => values.push(BARE),
            ("duration", Form::Yaml) => values.push("5000000000"),
            _ => {}
        }
        values
    }
}

/// An entry of the corpus, parsed.
#[derive(Clone)]
pub(super) struct Setting<'a> {
    pub entry: Entry,
    pub form: Form,
    /// The option and its value, then its companions.
    pub parts: Vec<(&'a Opt, String)>,
}

impl Setting<'_> {
    /// Equal for settings that a program probably treats alike.
    pub(super) fn class(&self) -> (Form, [String; 3]) {
        let (option, value) = &self.parts[0];
        let kind = match option.kind.as_str() {
            "word" | "address" | "listed" => option.name.clone(),
            _ if option.has("alone") => option.name.clone(),
            kind => format!("{kind} {}", option.has("list")),
        };
        (self.form, [option.section.clone(), kind, value.clone()])
    }

    /// A section replaces its keys, so it cannot share a start with any of them.
    pub(super) fn is_section(&self) -> bool {
        self.parts[0].0.kind == "section"
    }

    /// Settings with a common claim can hide or cause each other's errors, and never share a start.
    pub(super) fn claims(&self) -> Vec<String> {
        let mut claims = Vec::new();
        for (option, value) in &self.parts {
            claims.push(option.name.trim_start_matches("experimental-").to_owned());
            let families = option
                .attributes
                .iter()
                .filter(|it| it.starts_with("family="));
            claims.extend(families.cloned());
            if ["path", "file"].contains(&option.kind.as_str()) {
                let names = value.split(',');
                let names = names.map(|it| it.trim_matches(['"', '[', ']', ' ']));
                claims.extend(names.map(|name| format!("file {name}")));
            }
        }
        claims
    }
}

pub(super) struct Options(Vec<Opt>);

impl Options {
    pub(super) fn read() -> Self {
        let mut options = Vec::new();
        let mut section = String::new();
        for line in corpus::lines(&corpus::path(FILE)) {
            if line.starts_with('[') {
                section = line;
                continue;
            }
            let mut columns = line.split(SEPARATOR);
            let mut words = columns.next().unwrap().split(' ').map(str::to_owned);
            let mut option = Opt {
                name: words.next().unwrap(),
                kind: words.next().expect("an option has a kind"),
                key: String::new(),
                section: section.clone(),
                attributes: words.collect(),
                values: columns.map(str::to_owned).collect(),
            };
            option.key = option.attribute("key=").unwrap_or(&option.name).to_owned();
            options.push(option);
        }
        Self(options)
    }

    pub(super) fn get(&self, name: &str) -> &Opt {
        let option = self.0.iter().find(|it| it.name == name || it.key == name);
        option.unwrap_or_else(|| panic!("add the option {name} to tests/compat/{FILE}"))
    }

    /// An option that is not in the file would never be recorded.
    pub(super) fn assert_complete(&self, programs: &Path) {
        let directory = tempfile::tempdir().unwrap();
        let mut command = isolated_command(&programs.join("etcd"), directory.path());
        let mut help = Process::spawn(command.arg("--help"));
        help.wait();
        for line in (help.stdout() + &help.stderr()).lines() {
            if let Some(rest) = line.strip_prefix("  --") {
                self.get(rest.split([' ', '=']).next().unwrap());
            }
        }
    }

    pub(super) fn setting(&self, entry: &Entry) -> Setting<'_> {
        let (form, name) = entry.subject.split_once(' ').unwrap();
        let mut values = entry.value.split(AND);
        let mut parts = vec![(self.get(name), values.next().unwrap().to_owned())];
        for companion in values {
            let (name, value) = companion.split_once('=').unwrap();
            parts.push((self.get(name), value.to_owned()));
        }
        Setting {
            entry: entry.clone(),
            form: FORMS.iter().find(|it| it.1 == form).unwrap().0,
            parts,
        }
    }

    /// Everything that a recording tries.
    pub(super) fn candidates(&self) -> Vec<Setting<'_>> {
        let mut entries = std::collections::BTreeSet::new();
        for option in &self.0 {
            for (form, word) in FORMS {
                let name = match form {
                    Form::Yaml => &option.key,
                    _ if option.has("yaml-only") => continue,
                    _ => &option.name,
                };
                let generic = option.generic_values(form).into_iter().map(str::to_owned);
                let listed = option.values.iter().map(|it| self.render(option, form, it));
                let values = generic.chain(listed);
                entries.extend(values.map(|value| Entry::new(format!("{word} {name}"), value)));
            }
        }
        entries.iter().map(|entry| self.setting(entry)).collect()
    }

    fn render(&self, option: &Opt, form: Form, listed: &str) -> String {
        let mut parts = listed.split(AND);
        let mut value = option.render(form, parts.next().unwrap());
        for companion in parts {
            let (name, text) = companion.split_once('=').unwrap();
            value += &format!("{AND}{name}={}", self.get(name).render(form, text));
        }
        value
    }
}
