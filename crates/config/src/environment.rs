//! `ETCD_*` environment variables.
//!
//! envy collects the variables as text; Go's rules for values and etcd's for precedence are applied
//! here. Setting both a flag and its variable is fatal even if they agree, as in etcd.
//!
//! `ETCD_DEFAULT_NAME` replaces the default of `--name`, and so on for every option. A unit uses it
//! for what flags and variables may still change.

use std::collections::{HashMap, HashSet};

use strsim::levenshtein;

use super::legacy;
use super::settings::{Origin, Settings};
use super::sources::lookup;
use super::table::OPTIONS;
use etcd_base::go::quote;
use etcd_platform::logging::Line;

/// The environment in its original order. Invalid UTF-8 is replaced.
pub(super) type Variables = Vec<(String, String)>;

/// `ETCD_*` names that are not options and are ignored without a warning.
pub(super) const FOREIGN: [&str; 1] = ["ETCD_OPTIONS"]; // extra arguments for the unit's command line

/// Variables that the unit passes on as flags.
pub(super) const FLAGS: [&str; 2] = ["DAEMON_ARGS", "ETCD_OPTIONS"];

/// Begins the names of variables that replace defaults.
pub(super) const DEFAULT_PREFIX: &str = "ETCD_DEFAULT_";

/// Why the environment was rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EnvironmentError {
    /// Both a variable and its flag are set.
    #[error(
        "conflicting environment variable is shadowed by corresponding command-line flag \
         (either unset environment variable or disable flag))"
    )]
    Conflict { variable: String },
    /// A variable's value does not fit its option.
    #[error("invalid value {} for {variable}: {reason}", quote(value))]
    Value {
        variable: String,
        value: String,
        reason: String,
    },
}

/// Sets every option not given as a flag from its variable, and logs which variables were used and
/// which were not.
///
/// Of several errors etcd reports the first conflict, or else the last invalid value; see
/// `failure::reported`.
pub(super) fn apply(
    variables: &Variables,
    settings: &mut Settings,
    notes: &mut Vec<Line>,
) -> Vec<EnvironmentError> {
    let version = lookup(variables, "ETCD_VERSION");
    if !version.is_empty() {
        let line = Line::warn("cannot set special environment variable");
        notes.push(line.with("key", "ETCD_VERSION").with("value", version));
    }
    let raw = raw_texts(variables);
    let mut flags = HashSet::new();
    let mut used = HashSet::new();
    let mut errors = Vec::new();
    for at in by_name() {
        let option = &OPTIONS[at];
        let variable = option.variable();
        let default = variable.replacen("ETCD_", DEFAULT_PREFIX, 1);
        used.insert(default.clone());
        if settings.rows()[at].is_set {
            flags.insert(variable);
            continue;
        }
        let named = [variable, default].into_iter().find_map(|variable| {
            let text = raw.get(&variable["ETCD_".len()..].to_ascii_lowercase())?;
            let is_given = !text.is_empty() && !matches!(option.name, "version" | "config-file");
            is_given.then_some((variable, text))
        });
        let Some((variable, text)) = named else {
            continue;
        };
        used.insert(variable.clone());
        match option.parse(text, &settings.rows()[at].value) {
            Ok(value) => {
                settings.set(at, value, Origin::Variable(variable.clone()));
                let line = Line::info("recognized and used environment variable");
                notes.push(
                    line.with("variable-name", variable)
                        .with("variable-value", option.concealed(text)),
                );
            }
            Err(reason) if option.support.is_legacy() => {
                let reason = format!("invalid value {}: {reason}", quote(option.concealed(text)));
                notes.push(legacy::unusable(
                    option,
                    &Origin::Variable(variable),
                    &reason,
                ));
            }
            Err(reason) => {
                let value = text.clone();
                errors.push(EnvironmentError::Value {
                    variable,
                    value,
                    reason,
                });
            }
        }
    }
    errors.extend(note_the_rest(variables, settings, &flags, &used, notes));
    errors
}

fn note_the_rest(
    variables: &Variables,
    settings: &Settings,
    flags: &HashSet<String>,
    used: &HashSet<String>,
    notes: &mut Vec<Line>,
) -> Vec<EnvironmentError> {
    let mut conflicts = Vec::new();
    for (name, value) in variables {
        if used.contains(name) || !name.starts_with("ETCD_") || FOREIGN.contains(&name.as_str()) {
            continue;
        }
        if flags.contains(name) {
            conflicts.push(EnvironmentError::Conflict {
                variable: name.clone(),
            });
            continue;
        }
        if name == "ETCD_VERSION" && !value.is_empty() {
            continue;
        }
        // Without its value, which may be a password: ETCD_ROOT_PASSWORD is a setting of container
        // images.
        let line = Line::warn("unrecognized environment variable");
        let line = line.with("environment-variable", name.as_str());
        notes.push(match similar(name) {
            Some(variable) => line
                .with("set-by", settings.provenance.describe(name))
                .with("fix", keeping_data(&variable, format!("write {variable}"))),
            None => line,
        });
    }
    conflicts
}

/// The correction of the variable or option `name`. A member that has run with a misread directory
/// would start empty in the corrected one.
pub(super) fn keeping_data(name: &str, correction: String) -> String {
    let name = name.to_lowercase().replace('_', "-");
    let files = if name.contains("data-dir") {
        "its directory named member"
    } else if name.contains("wal-dir") {
        "its *.wal files"
    } else {
        return correction;
    };
    format!(
        "if the member has run with this line, it would not find its data after a correction, so first stop etcd and \
         move {files} into the intended directory (the log of its start has the present path); then {correction}"
    )
}

/// The variable that was probably meant, such as `ETCD_LISTEN_CLIENT_URLS` by one without the last
/// letter.
fn similar(name: &str) -> Option<String> {
    const LETTERS_PER_MISTAKE: usize = 8;
    let variables = OPTIONS
        .iter()
        .filter(|option| option.on_command_line && !option.support.is_legacy());
    let variables = variables.map(|option| option.variable());
    let distances = variables.map(|variable| (levenshtein(name, &variable), variable));
    let (distance, variable) = distances.min()?;
    (distance > 0 && distance <= name.len() / LETTERS_PER_MISTAKE).then_some(variable)
}

/// The first value of each variable with the prefix, by the rest of its name in lower case.
fn raw_texts(variables: &Variables) -> HashMap<String, String> {
    // envy ignores case, but `ETCD_name` is not `ETCD_NAME`: only exact names may pass.
    let exact = |name: &str| {
        name.starts_with("ETCD_")
            && !name.starts_with("ETCD_ETCD_") // envy strips repeated prefixes
            && *name == name.to_ascii_uppercase()
    };
    let exact = variables.iter().rev().filter(|(name, _)| exact(name));
    let folded = envy::prefixed("ETCD_").from_iter(exact.cloned());
    folded.unwrap_or_default()
}

/// Indices of all flags sorted by name, the order in which etcd reads the variables.
fn by_name() -> Vec<usize> {
    let mut places: Vec<usize> = (0..OPTIONS.len())
        .filter(|at| OPTIONS[*at].on_command_line)
        .collect();
    places.sort_by_key(|at| OPTIONS[*at].name);
    places
}
