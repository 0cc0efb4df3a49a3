//! The status line of `systemctl status`.

use std::fmt;
use std::time::Duration;

use crate::diagnostic::{Diagnostic, Fix, Subject};

/// A longer line is not read at a glance.
pub const STATUS_WORDS_MAX: usize = 40;
/// The next step of a status line that has no room for the fix.
pub const IN_THE_JOURNAL: &str = "the journal has the details";

pub fn word_count(text: &str) -> usize {
    text.split_whitespace().count()
}

/// The cause and the next step of a problem. A fix is never cut: if it does not fit, `referral`
/// says where to read it.
pub fn summary(problem: &Diagnostic, words_max: usize, referral: &str) -> String {
    let brief = Diagnostic {
        fix: problem.fix.as_ref().map(Fix::brief),
        ..problem.clone()
    };
    let placeless = brief.clone().about(Subject::ThisMember);
    let fitting = [problem, &brief, &placeless].map(Diagnostic::to_string);
    let fitting = fitting.into_iter().find(|it| word_count(it) <= words_max);
    fitting.unwrap_or_else(|| {
        let room = words_max.saturating_sub(word_count(referral));
        format!("{}; {referral}", first_clauses(&problem.text, room))
    })
}

/// As many whole clauses as fit, because an error of another layer may end with advice.
fn first_clauses(text: &str, words_max: usize) -> String {
    let words = Vec::from_iter(text.split_whitespace());
    if words.len() <= words_max {
        return text.to_owned();
    }
    let ends_clause = |word: &&str| word.ends_with([';', ':', '.']);
    match words[..words_max].iter().rposition(ends_clause) {
        Some(last) => {
            let clauses = words[..=last].join(" ");
            clauses[..clauses.len() - 1].to_owned()
        }
        None => words[..words_max].join(" ") + "…",
    }
}

/// The status line for a failed start. If `failure` has neither a place nor a fix, a misread line
/// of the settings may explain it.
pub fn exit_status(failure: &Diagnostic, misread_lines: &[Diagnostic]) -> String {
    let tainting = misread_lines.iter().find(|it| it.code.taints_other_texts());
    let is_unexplained = failure.subject.set_by().is_none() && failure.fix.is_none();
    let cause = match (tainting, misread_lines.first()) {
        (Some(line), _) => line.clone(),
        (None, Some(line)) if is_unexplained => Diagnostic {
            text: format!("{}. This may be the cause: {}", failure.text, line.text),
            ..line.clone()
        },
        _ => failure.clone(),
    };
    summary(&cause, STATUS_WORDS_MAX, IN_THE_JOURNAL)
}

/// Contents of the status line. Unknown parts are omitted.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusText {
    /// For example `leader`, `follower of n2`, `learner`, `NO LEADER since 12s`,
    /// `replaying WAL 61%`.
    pub role: String,
    pub term: u64,
    pub revision: i64,
    /// Number of reachable members and of all members; `None` if not known yet.
    pub members: Option<(usize, usize)>,
    /// The other members and their state: `n2`, `n3 1203 behind`, `n4 DOWN`.
    pub peers: Vec<String>,
    /// How this member catches up: `receiving snapshot 1.2G/8G 20M/s ETA 5m48s`.
    pub catch_up: Option<String>,
    /// The state of the witness, if there is one: `witness ok`, `SINGLE COPY`.
    pub witness: Option<&'static str>,
    /// Database size and quota; a quota of 0 means none.
    pub db_bytes: Option<(u64, u64)>,
    /// 99th percentile of the log's recent sync times.
    pub fsync_p99: Option<Duration>,
    /// Days until the first certificate expires.
    pub certificate_days: Option<i64>,
    /// Raised alarms, such as `NOSPACE`.
    pub alarms: Vec<String>,
    /// Set by [`Self::show`].
    pub warning: Option<String>,
}

impl StatusText {
    /// Shows as much of a problem as fits; see [`summary`].
    pub fn show(&mut self, problem: &Diagnostic, referral: &str) {
        self.warning = Some(summary(problem, self.words_left(), referral));
    }

    /// How many words a warning may have.
    pub(crate) fn words_left(&self) -> usize {
        let bare = Self {
            warning: Some(String::new()),
            ..self.essentials()
        };
        STATUS_WORDS_MAX.saturating_sub(word_count(&bare.to_string()))
    }

    /// Omits the routine figures if a warning needs their room.
    #[must_use]
    pub fn fitted(self) -> Self {
        if self.warning.is_some() && word_count(&self.to_string()) > STATUS_WORDS_MAX {
            self.essentials()
        } else {
            self
        }
    }

    fn essentials(&self) -> Self {
        let troubled = self.peers.iter().filter(|peer| word_count(peer) > 1);
        Self {
            peers: troubled.take(2).cloned().collect(),
            db_bytes: None,
            fsync_p99: None,
            certificate_days: self.certificate_days.filter(|days| *days < 0),
            ..self.clone()
        }
    }
}

impl fmt::Display for StatusText {
    /// `leader term 7 rev 1234567 1/1 healthy, db 412M/2G, fsync p99 3ms, cert 41d`
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} term {} rev {}", self.role, self.term, self.revision)?;
        if let Some((healthy, all)) = self.members {
            write!(f, " {healthy}/{all} healthy")?;
        }
        if !self.peers.is_empty() {
            write!(f, " ({})", self.peers.join(", "))?;
        }
        if let Some(catch_up) = &self.catch_up {
            write!(f, ", {catch_up}")?;
        }
        if let Some(witness) = self.witness {
            write!(f, ", {witness}")?;
        }
        if let Some((size, quota)) = self.db_bytes {
            write!(f, ", db {}", human_bytes(size))?;
            if quota > 0 {
                write!(f, "/{}", human_bytes(quota))?;
            }
        }
        if let Some(p99) = self.fsync_p99 {
            match p99.as_millis() {
                0 => write!(f, ", fsync p99 <1ms")?,
                milliseconds => write!(f, ", fsync p99 {milliseconds}ms")?,
            }
        }
        if let Some(days) = self.certificate_days {
            match days {
                ..0 => f.write_str(", cert EXPIRED")?,
                _ => write!(f, ", cert {days}d")?,
            }
        }
        if !self.alarms.is_empty() {
            write!(f, ", ALARM {}", self.alarms.join(" "))?;
        }
        if let Some(warning) = &self.warning {
            write!(f, "; WARNING: {warning}")?;
        }
        Ok(())
    }
}

/// A size with at most four characters: `412M`, `1.5G`, `2G`, `17K`, `96B`.
pub fn human_bytes(bytes: u64) -> String {
    const UNITS: [(u64, &str); 4] = [
        (1 << 40, "T"),
        (1 << 30, "G"),
        (1 << 20, "M"),
        (1 << 10, "K"),
    ];
    for (unit, name) in UNITS {
        if bytes >= unit {
            let tenths = u128::from(bytes) * 10 / u128::from(unit);
            return match (tenths / 10, tenths % 10) {
                (whole, tenth) if whole < 10 && tenth > 0 => format!("{whole}.{tenth}{name}"),
                (whole, _) => format!("{whole}{name}"),
            };
        }
    }
    format!("{bytes}B")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostic::Code;

    #[test]
    fn the_status_line_omits_unknown_parts() {
        let full = StatusText {
            catch_up: None,
            witness: None,
            role: "leader".into(),
            term: 7,
            revision: 1234567,
            members: Some((1, 1)),
            peers: Vec::new(),
            db_bytes: Some((412 << 20, 2 << 30)),
            fsync_p99: Some(Duration::from_millis(3)),
            certificate_days: Some(41),
            alarms: Vec::new(),
            warning: None,
        };
        assert_eq!(
            full.to_string(),
            "leader term 7 rev 1234567 1/1 healthy, db 412M/2G, fsync p99 3ms, cert 41d"
        );
        let of_three = StatusText {
            members: Some((2, 3)),
            peers: vec!["n2 1203 behind".into(), "n3 DOWN".into()],
            ..StatusText::default()
        };
        let text = of_three.to_string();
        assert!(
            text.ends_with(" 2/3 healthy (n2 1203 behind, n3 DOWN)"),
            "{text}"
        );
        let bare = StatusText {
            role: "NO LEADER since 12s".into(),
            ..StatusText::default()
        };
        assert_eq!(bare.to_string(), "NO LEADER since 12s term 0 rev 0");
        let alarmed = StatusText {
            db_bytes: Some((20480, 0)),
            fsync_p99: Some(Duration::from_micros(400)),
            certificate_days: Some(-1),
            alarms: vec!["NOSPACE".into(), "CORRUPT".into()],
            ..full
        };
        assert_eq!(
            alarmed.to_string(),
            "leader term 7 rev 1234567 1/1 healthy, db 20K, fsync p99 <1ms, cert EXPIRED, \
             ALARM NOSPACE CORRUPT"
        );
    }

    #[test]
    fn a_summary_drops_whole_parts_and_keeps_the_condition() {
        let fix = Fix::run(&["rm", "a", "b"]).only("if unused");
        let problem = Diagnostic::critical(Code::DiskFull, "it fails: no room")
            .about(Subject::place("here"))
            .with_fix(fix.explained("files take room;").remarking("or wait"));
        for (words_max, expected) in [
            (
                18,
                "it fails: no room; set by here; files take room; if unused, run `rm a b`; or wait",
            ),
            (
                17,
                "it fails: no room; set by here; if unused, run `rm a b`",
            ),
            (12, "it fails: no room; if unused, run `rm a b`"),
            (9, "it fails: no room; see there"),
            (5, "it fails; see there"),
            (3, "it…; see there"),
        ] {
            assert_eq!(summary(&problem, words_max, "see there"), expected);
        }
    }

    #[test]
    fn the_code_of_a_misread_line_decides_whether_a_failure_is_shown() {
        let failure = Diagnostic::critical(Code::InvalidSetting, "secret").with_fix("correct it");
        let status = |code| {
            let line = Diagnostic::warning(code, "line").with_fix("close the quote");
            exit_status(&failure, &[line])
        };
        assert_eq!(status(Code::OpenQuote), "line; close the quote");
        assert_eq!(status(Code::MisreadLine), "secret; correct it");
    }

    #[test]
    fn figures_make_room_for_a_warning() {
        let status = StatusText {
            role: "leader".into(),
            peers: vec!["n2".into(), "n3 DOWN".into()],
            db_bytes: Some((1, 0)),
            ..StatusText::default()
        };
        let with = |words: usize| {
            let warning = Some("word ".repeat(words));
            let status = status.clone();
            StatusText { warning, ..status }.fitted().to_string()
        };
        assert!(with(1).contains("(n2, n3 DOWN), db 1B; WARNING"));
        let longest = with(status.words_left());
        assert!(longest.contains("(n3 DOWN); WARNING"), "{longest}");
        assert_eq!(word_count(&longest), STATUS_WORDS_MAX);
    }

    #[test]
    fn sizes_are_short() {
        for (bytes, text) in [
            (0, "0B"),
            (1023, "1023B"),
            (1024, "1K"),
            (1536, "1.5K"),
            (10 << 20, "10M"),
            ((2 << 30) - 1, "1.9G"),
            (3 << 40, "3T"),
        ] {
            assert_eq!(human_bytes(bytes), text, "{bytes}");
        }
    }
}
