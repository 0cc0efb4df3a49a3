//! Detects settings that are accepted but probably do not do what was intended.
//!
//! systemd skips lines it cannot parse, and etcd ignores unknown variables, so the member starts
//! without the setting. Values are taken literally, so `$(hostname)` becomes the name of a member.
//! Each case is reported with the corrected line.

use std::path::Path;

use crate::environment::{FLAGS, keeping_data};
use crate::environment_file::{self, Assignment, Parsed, Skipped};
use crate::options::Opt;
use crate::secrets::concealed_words;
use crate::settings::{Origin, Settings};
use crate::sources::{Sources, lookup};
use crate::table::OPTIONS;
use crate::value::Value;
use etcd_base::go::quote;
use etcd_base::secrets::without_secrets;
use etcd_platform::diagnostic::{Code, Diagnostic, Subject, shell_word};

/// Words in front of an assignment in scripts and units.
const PREFIXES: [&str; 6] = [
    "export ",
    "set ",
    "setenv ",
    "declare -x ",
    "env ",
    "Environment=",
];

/// Warnings about lines of the environment files that set nothing.
pub(crate) fn lost_lines(sources: &Sources<'_>, settings: &Settings) -> Vec<Diagnostic> {
    let mut lines = Vec::new();
    for path in &sources.environment_files {
        let Ok(bytes) = (sources.read_file)(path) else {
            continue;
        };
        match environment_file::parse(&bytes) {
            Ok(parsed) => lines.extend(lost_in(path, &parsed, sources, settings)),
            Err(reason) => lines.push(
                Diagnostic::warning(
                    Code::MisreadLine,
                    format!("the whole file is ignored: {reason}"),
                )
                .about(Subject::place(path.display().to_string()))
                .with_fix("save it as UTF-8"),
            ),
        }
    }
    lines
}

fn lost_in(
    path: &Path,
    parsed: &Parsed,
    sources: &Sources<'_>,
    settings: &Settings,
) -> Vec<Diagnostic> {
    let line = |number: usize, text: String, fix: String| {
        let place = Subject::place(format!("{}:{number}", path.display()));
        Diagnostic::warning(Code::MisreadLine, text)
            .about(place)
            .with_fix(fix)
    };
    let skipped = parsed.skipped.iter().filter_map(|skipped| {
        let (name, value) = parts(skipped);
        let (variable, shown) = meant(&name, &value)?;
        // A wrapper script may have read the same file.
        let current = lookup(&sources.variables, &variable);
        if !current.is_empty() && (current == value || is_expression(&value)) {
            return None;
        }
        let text = format!("{variable} is not set: systemd cannot parse this line");
        Some(line(
            skipped.line,
            text,
            keeping_data(&variable, format!("write {shown}")),
        ))
    });
    let misnamed = parsed.assignments.iter().filter_map(|assignment| {
        let Assignment { name, value, .. } = assignment;
        let (variable, shown) = meant(name, value).filter(|(variable, _)| variable != name)?;
        // The unit may pass a variable of its own to a flag.
        if OPTIONS
            .iter()
            .any(|option| option.variable() == variable && settings.is_explicit(option.name))
        {
            return None;
        }
        let text = format!("{variable} is not set: etcd does not know {name}");
        Some(line(
            assignment.line,
            text,
            keeping_data(&variable, format!("write {shown}")),
        ))
    });
    let open = parsed
        .assignments
        .iter()
        .filter(|assignment| assignment.is_open);
    let open = open.map(|assignment| {
        let text = format!(
            "the quote in the value of {} is not closed: the value includes the following lines",
            assignment.name
        );
        let fix = keeping_data(&assignment.name, "close the quote".to_owned());
        Diagnostic {
            code: Code::OpenQuote,
            ..line(assignment.line, text, fix)
        }
    });
    let commented = parsed
        .assignments
        .iter()
        .filter(|it| it.has_comment)
        .map(|assignment| {
            let text = format!(
                "the value of {} includes a trailing comment",
                assignment.name
            );
            let fix = "move the comment to a line of its own".to_owned();
            line(assignment.line, text, keeping_data(&assignment.name, fix))
        });
    let comments = parsed.open_comments.iter().map(|number| {
        let text =
            "this comment ends in a backslash: before systemd 254, it continues on the next line";
        line(*number, text.to_owned(), "remove the backslash".to_owned())
    });
    let overridden = parsed.assignments.iter().filter_map(|earlier| {
        let Assignment { name, value, .. } = earlier;
        let last = parsed.assignments.iter().rfind(|it| it.name == *name)?;
        let (ignored, used) = (earlier.line, last.line);
        let text = format!("{name} is set twice: line {used} overrides line {ignored}");
        let fix = keeping_data(name, "remove one of the two lines".to_owned());
        (last.value != *value).then(|| line(ignored, text, fix))
    });
    open.chain(skipped)
        .chain(misnamed)
        .chain(commented)
        .chain(comments)
        .chain(overridden)
        .collect()
}

/// Name and value of a skipped line, which may be written as in YAML or in csh.
fn parts(skipped: &Skipped) -> (String, String) {
    let line = match &skipped.value {
        Some(value) if !skipped.name.contains(':') => return (skipped.name.clone(), value.clone()),
        Some(value) => format!("{}={value}", skipped.name),
        None => skipped.name.clone(),
    };
    let bare = PREFIXES.iter().find_map(|prefix| line.strip_prefix(prefix));
    let bare = bare.unwrap_or(&line);
    let split = if bare.starts_with("ETCD_") {
        bare.split_once([':', ' ', '\t'])
    } else {
        bare.split_once(':')
    };
    let (name, value) = split.unwrap_or((bare, ""));
    (name.to_owned(), value.to_owned())
}

/// The variable that a name stands for, and the assignment as it should be.
fn meant(name: &str, value: &str) -> Option<(String, String)> {
    let name: String = name.chars().filter(|c| !is_invisible(*c)).collect();
    let bare = PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
    let bare = bare.unwrap_or(&name).trim();
    let bare = bare.trim_matches(|c: char| !c.is_alphanumeric());
    let upper = bare.to_uppercase().replace(['-', '.', ' '], "_");
    if FLAGS.contains(&upper.as_str()) {
        let words = value.trim().trim_matches(['"', '\'']).split_whitespace();
        let words: Vec<_> = words.map(str::to_owned).collect();
        let shown = quoted(&concealed_words(&words).join(" "));
        return Some((upper.clone(), format!("{upper}={shown}")));
    }
    let option = OPTIONS.iter().find(|option| {
        let variable = option.variable();
        // A single word in capitals, such as NAME, may be meant for another program.
        let is_clear = (bare.contains(['-', '_']) || bare != upper) && !option.support.is_legacy();
        variable == upper || (is_clear && variable.strip_prefix("ETCD_") == Some(&upper))
    })?;
    let variable = option.variable();
    let value = option.concealed(intended(value).as_deref().unwrap_or(value));
    let assignment = format!("{variable}={}", quoted(value.trim()));
    (option.on_command_line).then_some((variable, assignment))
}

fn quoted(value: &str) -> String {
    let is_quoted =
        value.len() > 1 && value.starts_with(['"', '\'']) && value.ends_with(&value[..1]);
    match value.contains([' ', '#', '\'', '"']) && !is_quoted {
        true if value.contains('"') && value.contains('\'') => quote(value),
        true if value.contains('"') => format!("'{value}'"),
        true => format!("\"{value}\""),
        false => value.to_owned(),
    }
}

/// Characters that an editor does not show, or shows as a blank.
fn is_invisible(c: char) -> bool {
    let is_blank = c.is_whitespace() && !matches!(c, ' ' | '\t' | '\n' | '\r');
    let is_mark = matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2064}' | '\u{feff}');
    is_blank || is_mark || (c.is_control() && !matches!(c, '\t' | '\n'))
}

/// The value without what a word processor or a web page has added to it; `None` if there is
/// nothing.
fn intended(value: &str) -> Option<String> {
    let quotes = ['“', '”', '„', '‟', '‘', '’', '‚', '«', '»'];
    let visible: String = value.chars().filter(|c| !is_invisible(*c)).collect();
    let bare = visible.trim().trim_matches(quotes);
    (bare != value.trim_matches([' ', '\t', '\n'])).then(|| bare.to_owned())
}

/// Warnings about values that are taken literally, and should not be.
pub(crate) fn odd_values(settings: &Settings) -> Vec<Diagnostic> {
    let mut lines = Vec::new();
    for (option, row) in OPTIONS.iter().zip(settings.rows()) {
        let is_text = matches!(row.value, Value::Text(_) | Value::Texts(_) | Value::Urls(_));
        // Nothing is odd in a password.
        if !row.is_set || !is_text || option.has_secret() {
            continue;
        }
        let value = row.value.to_string();
        if let Some((text, fix)) = suspicious_value(option, &value, &row.origin) {
            let subject = Subject::Settings {
                options: vec![option.name],
                set_by: settings.set_by(option.name),
            };
            let problem = Diagnostic::warning(Code::MisreadLine, text).about(subject);
            lines.push(problem.with_fix(keeping_data(option.name, fix)));
        }
    }
    lines.extend(odd_retention(settings));
    lines
}

/// Number of hours from which a retention was probably meant as a number of revisions.
const HOURS_ODD: u64 = 1000;

/// A retention is a time or a number of revisions, depending on the mode.
fn odd_retention(settings: &Settings) -> Option<Diagnostic> {
    let retention = settings.text("auto-compaction-retention");
    let number = retention.parse::<u64>();
    let (text, fix) = match (settings.text("auto-compaction-mode"), number) {
        ("revision", Err(_)) if !retention.is_empty() => (
            format!(
                "auto-compaction-retention={retention} is a duration, which the mode \"revision\" reads as a huge number of \
                 revisions: nothing is ever compacted"
            ),
            "write a number of revisions, or remove auto-compaction-mode",
        ),
        ("periodic", Ok(hours @ HOURS_ODD..)) => (
            format!("auto-compaction-retention={hours} keeps {hours} hours of history"),
            "write a duration such as 8h; for a number of revisions, set auto-compaction-mode to revision",
        ),
        _ => return None,
    };
    let fix = match settings.set_in_cluster("auto-compaction-retention", "VALUE") {
        Some(command) => command.remarking(fix),
        None => fix.into(),
    };
    Some(Diagnostic::warning(Code::IneffectiveSetting, text).with_fix(fix))
}

fn suspicious_value(option: &Opt, value: &str, origin: &Origin) -> Option<(String, String)> {
    let name = option.name;
    let write = |value: &str| match origin {
        Origin::Variable(variable) => format!("write {variable}={}", quoted(value)),
        Origin::File(..) => format!(
            "write {}: {}",
            option.file_path().unwrap_or(name),
            quoted(value)
        ),
        _ => format!("write --{name}={}", shell_word(value)),
    };
    if without_secrets(value) != value && name != "discovery-proxy" {
        return Some(if value.contains("://") {
            (
                format!(
                    "the value of {name} contains a password, which is not used and is visible to others"
                ),
                "remove user:password@".to_owned(),
            )
        } else {
            (
                format!("the value of {name} is the content of a key or certificate, not a path"),
                "save it to a file, and specify the path".to_owned(),
            )
        });
    }
    if value.contains(char::REPLACEMENT_CHARACTER) {
        let text = format!("the value of {name} is not UTF-8, and is read as {value:?}");
        return Some((
            text,
            "write it in UTF-8, and rename a file that it names".to_owned(),
        ));
    }
    if let Some(intended) = intended(value) {
        let text = format!("the value of {name} contains a stray character: {value:?}");
        return Some((text, write(&intended)));
    }
    if matches!(
        name,
        "advertise-client-urls" | "initial-advertise-peer-urls"
    ) && ["//0.0.0.0", "//[::]"]
        .iter()
        .any(|any| value.contains(any))
    {
        let text = format!(
            "{name} contains a wildcard address, which other hosts cannot connect to: {value:?}"
        );
        let fix = "use a host name or address that other hosts can reach";
        return Some((text, fix.to_owned()));
    }
    let comment = value.split_once(" #").or(value.split_once("\t#"));
    if let Some((before, _)) = comment.or(value.starts_with("# ").then_some(("", value))) {
        let text = format!("the value of {name} includes a trailing comment: {value:?}");
        return Some((text, write(before.trim_end())));
    }
    is_expression(value).then(|| {
        let text =
            format!("the value of {name} is taken literally, because no shell reads it: {value:?}");
        (text, "write the literal value".to_owned())
    })
}

/// Whether a shell or a unit would replace a part of it.
fn is_expression(value: &str) -> bool {
    let is_name =
        |rest: &str| rest.starts_with(|c: char| c.is_ascii_uppercase() || "({_".contains(c));
    let mut variables = value.match_indices('$');
    let specifiers = ["%H", "%i", "%I", "%l", "%n", "%S"];
    value.contains('`')
        || variables.any(|(at, _)| is_name(&value[at + 1..]))
        || specifiers.iter().any(|specifier| value.contains(specifier))
}
