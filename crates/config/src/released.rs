//! Items that only the callers of earlier releases use.

use std::io;
use std::path::PathBuf;

use crate::advice::find;
use crate::diagnostics::contradictions::Expected;
use crate::diagnostics::{ProblemKind, pitfalls};
use crate::exit::{Done, EXIT_CONFIG, EXIT_FAILURE};
use crate::{Check, Config, Diagnostic, Problem, Settings, shell_word};
use etcd_base::settings::Identity;
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Membership};

/// The exit status that 0.3.0 chose for an error about a configured path.
pub fn exit_code_of(error: io::ErrorKind) -> u8 {
    match error {
        io::ErrorKind::NotFound
        | io::ErrorKind::PermissionDenied
        | io::ErrorKind::NotADirectory
        | io::ErrorKind::IsADirectory
        | io::ErrorKind::InvalidFilename
        | io::ErrorKind::InvalidInput => EXIT_CONFIG,
        _ => EXIT_FAILURE,
    }
}

/// [`pitfalls::diagnose`] as text.
pub fn find_pitfalls(
    config: &Config,
    stored: Option<(MemberId, &Membership)>,
    unread: &[PathBuf],
) -> Vec<Problem> {
    let found = pitfalls::diagnose(config, stored, unread);
    found.iter().map(Diagnostic::to_problem).collect()
}

/// [`pitfalls::peer_port_without_authentication`] as text.
pub fn unauthenticated_peer_port(config: &Config) -> Option<Problem> {
    Some(pitfalls::peer_port_without_authentication(config)?.to_problem())
}

pub const REPAIR: &str =
    "run etcd cluster repair, and keep configuration management from overwriting the settings";

impl Expected {
    /// [`Self::diagnose`] as text.
    pub fn contradictions(&self, identity: &Identity, members: &Membership) -> Vec<Problem> {
        let found = self.diagnose(identity, members);
        found.iter().map(Diagnostic::to_problem).collect()
    }

    pub fn peer_urls(&self, own: &Member) -> Option<Problem> {
        Some(self.advertised_urls(own)?.to_problem())
    }
}

impl Check {
    /// [`Self::finish`] for problems that are text.
    pub fn done(self, found: Vec<Problem>) -> Done {
        self.finish(found.into_iter().map(Diagnostic::from).collect())
    }
}

impl Problem {
    pub fn error(text: &str, set_by: Option<String>, fix: &str) -> Self {
        Self {
            is_error: true,
            set_by,
            fix: Some(fix.to_owned()).filter(|fix| !fix.is_empty()),
            ..Self::warning(text.to_owned())
        }
    }

    pub fn of_kind(kind: ProblemKind, text: String, fix: String) -> Self {
        Diagnostic::of_kind(kind, text, fix).to_problem()
    }

    /// See [`Diagnostic::rank`].
    pub fn rank(&self) -> impl Ord + use<> {
        Diagnostic::from(self.clone()).rank()
    }

    /// The status line that 0.6.0 had for a failed start.
    pub fn with_possible_cause(&self, misread_lines: &[Self]) -> String {
        if let Some(quote) = misread_lines.iter().find(|line| line.is_open_quote()) {
            return quote.to_string();
        }
        match misread_lines.first() {
            Some(line) => format!("{self}. This may be the cause: {line}"),
            None => self.to_string(),
        }
    }
}

impl Config {
    /// The beginning of an `etcdctl` command for [`Self::own_endpoint`].
    pub fn etcdctl(&self) -> String {
        let endpoint = shell_word(&self.own_endpoint());
        format!("ETCDCTL_ENDPOINTS={endpoint} etcdctl")
    }

    /// [`Self::reset`] as text.
    pub fn reset_instruction(&self) -> String {
        self.reset().to_string()
    }
}

impl Settings {
    /// [`Self::assign`] as text.
    pub fn instruction(&self, option: &'static str, value: &str) -> String {
        self.assign(option, value).to_string()
    }

    /// Respells the flags in a problem's fix, and adds where the options that it names are set.
    pub fn advise(&self, mut problem: Problem) -> Problem {
        let mut named = Vec::new();
        self.respell(&problem.text, &mut named);
        problem.fix = problem.fix.map(|fix| self.respell(&fix, &mut named));
        let places = Diagnostic::warning("").about(self, &named).set_by;
        problem.set_by = problem.set_by.or(places);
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
}
