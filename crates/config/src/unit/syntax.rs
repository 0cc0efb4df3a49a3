//! The syntax of unit files: continuation lines, quoting, escape sequences and variables.

use std::path::PathBuf;

use crate::sources::lookup;

/// A line ends in LF, CR LF or CR.
pub(super) fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('\r'))
}

pub(super) fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with(['#', ';'])
}

/// The lines of a unit file without comments; a backslash at the end joins a line with the next.
pub(super) fn joined_lines(text: &str) -> Vec<String> {
    let mut joined = Vec::new();
    let mut open = String::new();
    for line in lines(text).map(str::trim_end) {
        if is_comment(line) {
            continue;
        }
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        match line
            .strip_suffix('\\')
            .filter(|_| !backslashes.is_multiple_of(2))
        {
            Some(start) => open = format!("{open}{start} "),
            None => joined.push(std::mem::take(&mut open) + line),
        }
    }
    joined.push(open);
    joined.iter().map(|line| line.trim().to_owned()).collect()
}

/// Splits at blanks outside of quotes, and removes the quotes. A backslash protects the next
/// character.
pub(super) fn words(text: &str) -> Vec<String> {
    split(text, false).0
}

/// [`words`], optionally with C's escape sequences. Also returns how many words precede the first
/// syntax error.
pub(super) fn split(text: &str, has_escapes: bool) -> (Vec<String>, usize) {
    let mut words: Vec<Vec<u8>> = Vec::new();
    let mut word: Option<Vec<u8>> = None;
    let mut quote = None;
    let mut valid = usize::MAX;
    let mut rest = text.as_bytes();
    while let Some((&c, after)) = rest.split_first() {
        rest = after;
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None, b'"' | b'\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (_, b'\\') => {
                let next = &rest[..rest.len().min(1)];
                let (bytes, length) = match unescape(rest) {
                    _ if !has_escapes => (next.to_vec(), next.len()),
                    Some(decoded) => decoded,
                    None => {
                        valid = valid.min(words.len());
                        ([b"\\".as_slice(), next].concat(), next.len())
                    }
                };
                word.get_or_insert_default().extend(bytes);
                rest = &rest[length..];
            }
            (None, c) if c.is_ascii_whitespace() => words.extend(word.take()),
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        valid = valid.min(words.len());
    }
    words.extend(word);
    let texts = words
        .iter()
        .map(|it| String::from_utf8_lossy(it).into_owned());
    (texts.collect(), valid)
}

/// Decodes the escape sequence that follows a backslash, and returns its length too.
fn unescape(text: &[u8]) -> Option<(Vec<u8>, usize)> {
    let first = *text.first()?;
    let (start, end, radix) = match first {
        b'x' => (1, 3, 16),
        b'u' => (1, 5, 16),
        b'U' => (1, 9, 16),
        b'0'..=b'7' => (0, 3, 8),
        _ => {
            let at = b"abfnrtvs\\\"'".iter().position(|it| *it == first)?;
            return Some((vec![b"\x07\x08\x0c\n\r\t\x0b \\\"'"[at]], 1));
        }
    };
    let digits = std::str::from_utf8(text.get(start..end)?).ok()?;
    let number = u32::from_str_radix(digits, radix)
        .ok()
        .filter(|it| *it != 0)?;
    let bytes = match first {
        b'u' | b'U' => char::from_u32(number)?.to_string().into_bytes(),
        _ => vec![u8::try_from(number).ok()?],
    };
    Some((bytes, end))
}

/// Replaces variables in an argument as systemd does: `$X` alone becomes any number of arguments,
/// `${X}` is replaced in place, and anything else stays.
pub(super) fn expand_variables(word: &str, variables: &[(String, String)]) -> Vec<String> {
    let value = |name: &str| lookup(variables, name);
    if let Some(name) = word
        .strip_prefix('$')
        .filter(|name| !name.starts_with(['{', '$']))
    {
        return words(value(name));
    }
    let mut expanded = String::new();
    let mut rest = word;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        rest = match (
            after
                .strip_prefix('{')
                .and_then(|name| name.split_once('}'))
                .filter(|(name, _)| !name.contains(':')),
            after.strip_prefix('$'),
        ) {
            (Some((name, after)), _) => {
                expanded.push_str(value(name));
                after
            }
            (None, after_dollar) => {
                expanded.push('$');
                after_dollar.unwrap_or(after)
            }
        };
    }
    vec![expanded + rest]
}

/// Separates the special prefixes of a command from the rest.
pub(super) fn split_prefixes(command: &str) -> (&str, &str) {
    let rest = command.trim_start_matches(['-', '@', ':', '+', '!']);
    command.split_at(command.len() - rest.len())
}

/// The program and the arguments of a shell script like that of Fedora's unit; `None` if only a
/// shell can tell.
pub(super) fn simple_command(
    script: &str,
    variables: &[(String, String)],
) -> Option<(PathBuf, Vec<String>)> {
    let script = script
        .strip_prefix("GOMAXPROCS=$(nproc) ")
        .unwrap_or(script);
    let script = script.strip_prefix("exec ").unwrap_or(script);
    let is_literal = |c: char| c.is_alphanumeric() || "-_=/.,:".contains(c);
    let mut command = Vec::new();
    for word in script.split(' ').filter(|it| !it.is_empty()) {
        let value = match word.strip_prefix('$') {
            Some(name) => &variables.iter().find(|it| it.0 == name)?.1,
            None if word.chars().all(is_literal) => word,
            None => return None,
        };
        command.extend(value.split_whitespace().map(str::to_owned));
    }
    let (program, arguments) = command.split_first()?;
    (!program.contains('=')).then(|| (program.into(), arguments.to_vec()))
}
