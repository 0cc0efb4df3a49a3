//! The output of a command. Progress goes to standard error; the result goes to standard output, as
//! text or as JSON.

use std::cell::RefCell;
use std::fmt::Display;
use std::io::Write;
use std::process::ExitCode;

use serde_json::{Map, Value, json};

use super::arguments::Format;
use etcd_base::go::{escape_controls, escape_lines};
use etcd_base::secrets::without_secrets;
use etcd_base::terminal::{TextOutput, column_width};
use etcd_base::types::BoxError;

pub(super) struct Report {
    format: Format,
    pub(super) is_dry_run: bool,
    /// Whether only waits are shown.
    pub(super) hides_steps: bool,
    collected: RefCell<Collected>,
}

#[derive(Default)]
struct Collected {
    steps: Vec<String>,
    notes: Vec<String>,
    text: String,
    fields: Map<String, Value>,
    last_wait: String,
}

/// Prints a line to standard error.
pub(super) fn say(text: impl Display) {
    let _ = writeln!(std::io::stderr(), "{}", printable(&text.to_string()));
}

fn printable(text: &str) -> String {
    escape_lines(&*without_secrets(text)).into_owned()
}

impl Report {
    pub(super) fn new(format: Format, is_dry_run: bool) -> Self {
        Self {
            format,
            is_dry_run,
            hides_steps: false,
            collected: RefCell::default(),
        }
    }

    /// Records a step that has been taken, or would be.
    pub(super) fn step(&self, step: String) {
        if self.hides_steps {
            return;
        }
        say(format_args!(
            "{} {step}",
            if self.is_dry_run { "would" } else { "done:" }
        ));
        self.collected.borrow_mut().steps.push(step);
    }

    /// Shows what the command is waiting for, if that has changed.
    pub(super) fn waiting(&self, what: String) {
        let mut collected = self.collected.borrow_mut();
        if collected.last_wait != what {
            say(format_args!("waiting: {what}"));
            collected.last_wait = what;
        }
    }

    /// Something that the operator needs to know or do.
    pub(super) fn note(&self, note: impl Into<String>) {
        self.collected.borrow_mut().notes.push(note.into());
    }

    /// A note that is also shown at once, so that the operator can still interrupt the command.
    pub(super) fn warn(&self, note: String) {
        say(format_args!("warning: {note}"));
        self.note(note);
    }

    /// A line of the result as text.
    pub(super) fn line(&self, line: impl Display) {
        self.collected.borrow_mut().text += &format!("{line}\n");
    }

    /// A field of the result as JSON.
    pub(super) fn field(&self, name: &str, value: impl Into<Value>) {
        self.collected
            .borrow_mut()
            .fields
            .insert(name.to_owned(), value.into());
    }

    /// A result with rows: aligned columns as text, an array of objects as JSON.
    pub(super) fn table<const N: usize>(
        &self,
        name: &str,
        columns: [&str; N],
        rows: Vec<[Value; N]>,
    ) {
        let cell = |value: &Value| match value.as_str() {
            Some(text) => escape_controls(text).into_owned(),
            None => value.to_string(),
        };
        let mut lines = vec![columns.map(str::to_uppercase)];
        lines.extend(rows.iter().map(|row| row.each_ref().map(cell)));
        let width = |column: usize| column_width(lines.iter().map(|line| &*line[column]));
        let widths: [usize; N] = std::array::from_fn(width);
        for line in &lines {
            let cells = line
                .iter()
                .zip(widths)
                .map(|(cell, width)| format!("{cell:width$}  "));
            self.line(cells.collect::<String>().trim_end());
        }
        let object = |row: [Value; N]| {
            Value::Object(columns.map(str::to_owned).into_iter().zip(row).collect())
        };
        self.field(name, rows.into_iter().map(object).collect::<Vec<_>>());
    }

    pub(super) fn finish(&self, outcome: Result<(), BoxError>) -> ExitCode {
        let Collected {
            steps,
            notes,
            text,
            fields,
            ..
        } = self.collected.take();
        let error = outcome
            .err()
            .map(|error| without_secrets(&error.to_string()).into_owned());
        let output = match self.format {
            Format::Simple | Format::Table => {
                notes
                    .iter()
                    .for_each(|note| say(format_args!("note: {note}")));
                printable(&text)
            }
            Format::Json => {
                let shown = |texts: &[String]| {
                    Vec::from_iter(texts.iter().map(|it| without_secrets(it).into_owned()))
                };
                let mut result = json!({
                    "changed": !steps.is_empty(),
                    "dry_run": self.is_dry_run,
                    "steps": shown(&steps),
                    "notes": shown(&notes),
                    "error": error,
                });
                fields
                    .into_iter()
                    .for_each(|(name, value)| result[name] = value);
                format!("{result:#}\n")
            }
        };
        let written = TextOutput::print(&output);
        match error.or_else(|| Some(format!("write the result: {}", written.err()?))) {
            Some(error) => {
                say(format_args!("Error: {error}"));
                ExitCode::FAILURE
            }
            None => ExitCode::SUCCESS,
        }
    }
}
