//! What to do about a problem: settings with their values, commands with their arguments, and
//! sentences for what only a person can do or decide.
//!
//! People read a fix as one sentence, in which whatever is to be copied stands between backticks.
//! Programs read its steps as JSON.

use std::fmt;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::shell::{shell_command, shell_word};

/// Steps that are taken in order, on the member's host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fix {
    explanation: Option<String>,
    condition: Option<String>,
    steps: Vec<FixStep>,
    remark: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FixStep {
    Set {
        /// A flag, a variable or a YAML key.
        name: String,
        value: String,
        file: Option<PathBuf>,
        is_yaml: bool,
    },
    Run(Vec<String>),
    /// `verb` is `start` or `restart`.
    Service {
        verb: &'static str,
        unit: Option<String>,
    },
    Sentence(String),
    /// A sentence in which each `{}` stands for one of the commands.
    Citing(&'static str, Vec<Vec<String>>),
}

impl Fix {
    /// A program and its arguments, which no shell expands.
    pub fn run(words: &[&str]) -> Self {
        FixStep::Run(owned(words)).into()
    }

    /// A sentence that mentions commands which are not simply to be run in order, such as
    /// alternatives or those with a placeholder. Each `{}` stands for one of them.
    pub fn citing(sentence: &'static str, commands: &[&[&str]]) -> Self {
        debug_assert_eq!(sentence.matches("{}").count(), commands.len(), "{sentence}");
        FixStep::Citing(sentence, commands.iter().copied().map(owned).collect()).into()
    }

    /// Appends the steps of `next`. Both conditions apply to the result.
    #[must_use]
    pub fn then(mut self, next: impl Into<Self>) -> Self {
        let next = next.into();
        self.steps.extend(next.steps);
        Self {
            explanation: joined(self.explanation, next.explanation, " "),
            condition: joined(self.condition, next.condition, ", and "),
            remark: joined(self.remark, next.remark, "; "),
            steps: self.steps,
        }
    }

    /// Puts a text with its own punctuation in front. The steps must be safe without it.
    #[must_use]
    pub fn explained(mut self, text: impl Into<String>) -> Self {
        self.explanation = joined(Some(text.into()), self.explanation, " ");
        self
    }

    /// Adds what the operator must know to be true first, such as `if the setting is right`.
    #[must_use]
    pub fn only(mut self, condition: impl Into<String>) -> Self {
        self.condition = joined(Some(condition.into()), self.condition, ", and ");
        self
    }

    /// Adds an alternative, or what follows. The steps must be safe without it.
    #[must_use]
    pub fn remarking(mut self, text: impl Into<String>) -> Self {
        self.remark = joined(self.remark, Some(text.into()), "; ");
        self
    }

    /// Only the condition and the steps.
    pub(crate) fn brief(&self) -> Self {
        Self {
            explanation: None,
            remark: None,
            ..self.clone()
        }
    }

    /// Replaces a text wherever it occurs, such as a temporary path with the one that it stands
    /// for.
    pub fn replace(&mut self, old: &str, new: &str) {
        let in_steps = self.steps.iter_mut().flat_map(|step| match step {
            FixStep::Set { value: text, .. } | FixStep::Sentence(text) => vec![text],
            FixStep::Run(words) => words.iter_mut().collect(),
            FixStep::Citing(_, commands) => commands.iter_mut().flatten().collect(),
            FixStep::Service { .. } => Vec::new(),
        });
        let others = [&mut self.explanation, &mut self.condition, &mut self.remark];
        for text in in_steps.chain(others.into_iter().flatten()) {
            *text = text.replace(old, new);
        }
    }

    pub fn condition(&self) -> Option<&str> {
        self.condition.as_deref()
    }

    pub fn steps_json(&self) -> Vec<Value> {
        let of_step = |step: &FixStep| match step {
            FixStep::Set {
                name, value, file, ..
            } => {
                let file = file.as_ref().map(|path| path.to_string_lossy());
                json!({"setting": name, "value": value, "file": file})
            }
            FixStep::Run(words) => json!({"command": words}),
            FixStep::Service {
                verb,
                unit: Some(unit),
            } => json!({"command": ["systemctl", verb, "--no-block", unit]}),
            FixStep::Service { .. } | FixStep::Sentence(_) | FixStep::Citing(..) => {
                json!({"sentence": step.to_string()})
            }
        };
        self.steps.iter().map(of_step).collect()
    }
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

fn joined(first: Option<String>, second: Option<String>, separator: &str) -> Option<String> {
    let both = first.into_iter().chain(second);
    both.reduce(|first, second| first + separator + &second)
}

impl From<FixStep> for Fix {
    fn from(step: FixStep) -> Self {
        Self {
            steps: vec![step],
            ..Self::default()
        }
    }
}

impl From<String> for Fix {
    fn from(sentence: String) -> Self {
        FixStep::Sentence(sentence).into()
    }
}

impl From<&str> for Fix {
    fn from(sentence: &str) -> Self {
        sentence.to_owned().into()
    }
}

impl FromIterator<Self> for Fix {
    fn from_iter<I: IntoIterator<Item = Self>>(fixes: I) -> Self {
        fixes.into_iter().fold(Self::default(), Self::then)
    }
}

impl fmt::Display for Fix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(explanation) = &self.explanation {
            write!(f, "{explanation} ")?;
        }
        if let Some(condition) = &self.condition {
            write!(f, "{condition}, ")?;
        }
        // Commands that follow each other are copied as one.
        let groups = self
            .steps
            .chunk_by(|one, next| matches!((one, next), (FixStep::Run(_), FixStep::Run(_))));
        let groups = Vec::from_iter(groups);
        for (at, group) in groups.iter().enumerate() {
            let separator = match at {
                0 => "",
                _ if at + 1 == groups.len() => ", and ",
                _ => ", ",
            };
            let text = Vec::from_iter(group.iter().map(FixStep::to_string)).join(" && ");
            match group[0] {
                FixStep::Run(_) => write!(f, "{separator}run `{text}`")?,
                _ => write!(f, "{separator}{text}")?,
            }
        }
        match &self.remark {
            Some(remark) => write!(f, "; {remark}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for FixStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set {
                name,
                value,
                file,
                is_yaml,
            } => {
                let separator = if *is_yaml { ": " } else { "=" };
                match value.as_str() {
                    "" => write!(f, "set `{name}{separator}`")?,
                    value => write!(f, "set `{name}{separator}{}`", shell_word(value))?,
                }
                match file {
                    Some(file) => write!(f, " in {}", file.display()),
                    None => Ok(()),
                }
            }
            Self::Run(words) => f.write_str(&shell_command(words)),
            Self::Service { verb, .. } => write!(f, "{verb} etcd"),
            Self::Sentence(text) => f.write_str(text),
            Self::Citing(sentence, commands) => {
                let mut commands = commands.iter().map(|words| shell_command(words));
                sentence
                    .split("{}")
                    .try_for_each(|text| write!(f, "{text}{}", commands.next().unwrap_or_default()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_printed_command_as_its_arguments() {
        let words = [
            "--name=a",
            "--data-dir=/my data/it's $HOME `x`",
            "--from=http://[::1]:1/*",
            "",
            "!",
        ];
        let fix = Fix::from_iter(words.map(|word| Fix::run(&["printf", "[%s]", word, "end"])));
        let text = fix.to_string();
        let output = std::process::Command::new("sh")
            .args(["-c", &text["run `".len()..text.len() - 1]])
            .output();
        let expected = String::from_iter(words.map(|word| format!("[{word}][end]")));
        assert_eq!(output.unwrap().stdout, expected.as_bytes());
    }

    #[test]
    fn a_cited_command_is_quoted_and_cannot_add_a_placeholder() {
        let fix = Fix::citing("run `{}`, or `{}`", &[&["a", "{} b"], &["c"]]);
        assert_eq!(fix.to_string(), "run `a '{} b'`, or `c`");
    }
}
