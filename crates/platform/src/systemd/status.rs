//! The status line of `systemctl status`.

use std::fmt;
use std::time::Duration;

/// A longer line is not read at a glance.
pub const STATUS_WORDS_MAX: usize = 40;

pub fn word_count(text: &str) -> usize {
    text.split_whitespace().count()
}

/// Something that an administrator should change although the member works.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub urgency: Urgency,
    /// What is wrong and what to do, in one line.
    pub text: String,
}

/// What a finding can lead to; the worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A setting does not do what it says.
    Ineffective,
    /// Writes will be rejected.
    Filling,
    /// Writes go to the wrong cluster, or a cluster loses members.
    Misdirected,
    /// Unauthenticated clients can read and change everything, or eavesdrop.
    Unprotected,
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
    /// Shows the most urgent finding, the first one of several.
    pub fn show(&mut self, findings: impl IntoIterator<Item = Finding>) {
        let findings = findings.into_iter();
        let worst = findings.reduce(|worst, other| {
            if other.urgency > worst.urgency {
                other
            } else {
                worst
            }
        });
        self.warning = worst.map(|finding| finding.text);
    }

    /// How many words a warning may have.
    pub fn words_left(&self) -> usize {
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
    fn the_line_has_the_most_urgent_finding() {
        let finding = |urgency, text: &str| Finding {
            urgency,
            text: text.to_owned(),
        };
        let mut status = StatusText {
            role: "leader".into(),
            ..StatusText::default()
        };
        status.show([
            finding(Urgency::Ineffective, "one"),
            finding(Urgency::Misdirected, "two"),
            finding(Urgency::Misdirected, "three"),
            finding(Urgency::Ineffective, "four"),
        ]);
        assert_eq!(status.to_string(), "leader term 0 rev 0; WARNING: two");
        status.show([
            finding(Urgency::Unprotected, "five"),
            finding(Urgency::Misdirected, "six"),
        ]);
        assert_eq!(status.to_string(), "leader term 0 rev 0; WARNING: five");
        status.show([]);
        assert_eq!(status.to_string(), "leader term 0 rev 0");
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
