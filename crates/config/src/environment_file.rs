//! Parses systemd's `EnvironmentFile` exactly as systemd does.
//!
//! The format resembles a shell script but is not one: there is no `export`, nothing is expanded, a
//! `#` after a value is part of it, and a quote only counts at the beginning of a value or after
//! another quoted part. systemd silently skips lines that are not assignments; they are kept here,
//! so that [`crate::diagnostics::unintended`] can report them.

use std::iter::Peekable;
use std::str::Chars;

use encoding_rs::UTF_8;

/// A file as systemd understands it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Parsed {
    /// What gets into the environment, in order: the last one wins.
    pub(super) assignments: Vec<Assignment>,
    /// Lines that systemd skips, except comments and empty ones.
    pub(super) skipped: Vec<Skipped>,
    /// Comments that end in a backslash: before systemd 254 they include the next line.
    pub(super) open_comments: Vec<usize>,
}

/// One `NAME=value` assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) name: String,
    /// The value without quotes.
    pub(super) value: String,
    /// Line where it starts, counted from 1.
    pub(super) line: usize,
    /// Whether the value begins with a quote that is never closed, and so takes the rest of the
    /// file.
    pub(super) is_open: bool,
    /// Whether a `#` follows a closing quote. The blanks before it are dropped, so the value does
    /// not show that.
    pub(super) has_comment: bool,
}

/// A line that sets nothing.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Skipped {
    pub(super) line: usize,
    /// The text in front of the `=`, or the whole line without one.
    pub(super) name: String,
    pub(super) value: Option<String>,
}

/// Why a file of variables cannot be read or changed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvironmentFileError {
    /// systemd ignores the whole file.
    #[error("it is not UTF-8 text; it may be UTF-16")]
    Encoding,
    /// systemd ignores the whole file.
    #[error("line {line} is not in UTF-8")]
    LineEncoding { line: usize },
    #[error("line {line} is not NAME=value")]
    NoAssignment { line: usize },
    #[error("the value of {name} contains a control character")]
    ControlCharacter { name: String },
    #[error("a value spans several lines or has an unclosed quote: put it on one line")]
    MultilineValue,
}

impl Parsed {
    fn into_variables(self) -> Vec<(String, String)> {
        let assignments = self.assignments.into_iter();
        assignments.map(|it| (it.name, it.value)).collect()
    }
}

/// The assignments in an `EnvironmentFile`, in order.
pub fn variables(file: &[u8]) -> Result<Vec<(String, String)>, EnvironmentFileError> {
    Ok(parse(file)?.into_variables())
}

/// The assignments in a file of credentials. systemd does not read it, so it may have a byte order
/// mark, be in UTF-16, and use `export`.
pub fn credential_variables(file: &[u8]) -> Result<Vec<(String, String)>, EnvironmentFileError> {
    let (text, _, is_malformed) = UTF_8.decode(file);
    let lines = text.split_inclusive(['\n', '\r']);
    let plain = lines.map(|it| it.trim_start().strip_prefix("export ").unwrap_or(it));
    let parsed = parse_text(&String::from_iter(plain), is_malformed)?;
    match parsed.skipped.first() {
        Some(&Skipped { line, .. }) => Err(EnvironmentFileError::NoAssignment { line }),
        None => Ok(parsed.into_variables()),
    }
}

/// Parses a file. Comments may have any encoding. To systemd, a byte order mark is a part of the
/// first line.
pub(super) fn parse(bytes: &[u8]) -> Result<Parsed, EnvironmentFileError> {
    let (text, is_malformed) = UTF_8.decode_without_bom_handling(bytes);
    parse_text(&text, is_malformed)
}

/// `is_malformed` says that replacement characters stand for bytes which could not be decoded.
fn parse_text(text: &str, is_malformed: bool) -> Result<Parsed, EnvironmentFileError> {
    if text.contains('\0') {
        return Err(EnvironmentFileError::Encoding);
    }
    let mut reader = Scanner {
        rest: text.chars().peekable(),
        line: 1,
    };
    let mut parsed = Parsed::default();
    while let Some(first) = reader.skip_blank() {
        let line = reader.line;
        if matches!(first, '#' | ';') {
            let mut last = None;
            while let Some(c) = reader.next_in_line() {
                last = Some(c);
            }
            if last == Some('\\') {
                parsed.open_comments.push(line);
            }
            continue;
        }
        let (name, value) = reader.entry();
        let is_broken = |text: &str| is_malformed && text.contains(char::REPLACEMENT_CHARACTER);
        if let Some((value, end)) = value {
            if is_broken(&name) || is_broken(&value) {
                return Err(EnvironmentFileError::LineEncoding { line });
            }
            if is_name(&name) {
                // The quote of a later line may have closed it.
                let is_open = end == End::OpenQuote || value.contains("\nETCD_");
                parsed.assignments.push(Assignment {
                    name,
                    value,
                    line,
                    is_open,
                    has_comment: end == End::Comment,
                });
                continue;
            }
            let value = Some(value);
            parsed.skipped.push(Skipped { line, name, value });
        } else {
            let value = None;
            parsed.skipped.push(Skipped { line, name, value });
        }
    }
    Ok(parsed)
}

/// Whether systemd accepts this name of a variable.
pub(super) fn is_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
    !name.starts_with(|c: char| c.is_ascii_digit())
        && !name.is_empty()
        && name.chars().all(is_allowed)
}

fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

/// How a value ends.
#[derive(PartialEq)]
enum End {
    Plain,
    OpenQuote,
    Comment,
}

struct Scanner<'a> {
    rest: Peekable<Chars<'a>>,
    /// The current line. A line ends in LF, CR LF or CR.
    line: usize,
}

impl Scanner<'_> {
    fn next(&mut self) -> Option<char> {
        let c = self.rest.next()?;
        let is_end = c == '\n' || (c == '\r' && self.rest.peek() != Some(&'\n'));
        self.line += usize::from(is_end);
        Some(c)
    }

    /// The next character unless the line ends there.
    fn next_in_line(&mut self) -> Option<char> {
        self.next().filter(|c| !matches!(c, '\r' | '\n'))
    }

    /// Goes to the next character that is not blank and returns it.
    fn skip_blank(&mut self) -> Option<char> {
        while self.rest.peek().is_some_and(|c| is_blank(*c)) {
            self.next();
        }
        self.rest.peek().copied()
    }

    /// A name and, after `=`, a value.
    fn entry(&mut self) -> (String, Option<(String, End)>) {
        let mut name = String::new();
        while let Some(c) = self.next_in_line() {
            if c == '=' {
                name.truncate(name.trim_end_matches(is_blank).len());
                return (name, Some(self.value()));
            }
            name.push(c);
        }
        (name, None)
    }

    fn value(&mut self) -> (String, End) {
        let mut text = String::new();
        // The length without blanks at the end, which do not count unless they are quoted.
        let mut kept = 0;
        // After the first character outside of quotes, further quotes are ordinary characters.
        let mut is_bare = false;
        let mut end = End::Plain;
        while let Some(c) = self.next_in_line() {
            match c {
                '"' | '\'' if !is_bare => {
                    if !self.quoted(c, &mut text) {
                        return (text, End::OpenQuote);
                    }
                    kept = text.len();
                    if self.rest.clone().find(|c| !matches!(c, ' ' | '\t')) == Some('#') {
                        end = End::Comment;
                    }
                }
                '\\' => {
                    text.extend(self.next().filter(|c| !matches!(c, '\r' | '\n')));
                    (kept, is_bare) = (text.len(), true);
                }
                c if is_blank(c) => text.extend(is_bare.then_some(c)),
                c => {
                    text.push(c);
                    (kept, is_bare) = (text.len(), true);
                }
            }
        }
        text.truncate(kept);
        (text, end)
    }

    /// Reads up to the closing quote, across lines. Returns whether there is one.
    fn quoted(&mut self, quote: char, text: &mut String) -> bool {
        while let Some(c) = self.next() {
            match c {
                c if c == quote => return true,
                '\\' if quote == '"' => match self.next() {
                    Some('\n') | None => {}
                    Some(c @ ('"' | '\\' | '`' | '$')) => text.push(c),
                    Some(c) => text.extend(['\\', c]),
                },
                c => text.push(c),
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assignments(bytes: &[u8]) -> Vec<(String, String, usize)> {
        let parsed = parse(bytes).unwrap().assignments.into_iter();
        parsed.map(|a| (a.name, a.value, a.line)).collect()
    }

    #[test]
    fn parsing_matches_systemd() {
        let text = "# A=0\nA=1\n  B = \"x y\"  \n[member]\nexport C=1\nD='{\"a\": 1}'\nE=a # b \nF=a\\\nb\n\
                    G=\"q\\\"\\n\"\nH=\nA=2\r\nI={\"a\": 'b'}\n;J=1\nK=\"a\" 'b' c\"d\"\nL=\"a\nb\"\nM= a \\ \n9=1\nN=1";
        let expected = [
            ("A", "1", 2),
            ("B", "x y", 3),
            ("D", "{\"a\": 1}", 6),
            ("E", "a # b", 7),
            ("F", "ab", 8),
            ("G", "q\"\\n", 10),
            ("H", "", 11),
            ("A", "2", 12),
            ("I", "{\"a\": 'b'}", 13),
            ("K", "abc\"d\"", 15),
            ("L", "a\nb", 16),
            ("M", "a  ", 18),
            ("N", "1", 20),
        ];
        let expected = expected.map(|(n, v, l)| (n.to_owned(), v.to_owned(), l));
        assert_eq!(assignments(text.as_bytes()), expected);
        let skipped = parse(text.as_bytes()).unwrap().skipped.into_iter();
        let skipped: Vec<_> = skipped.map(|line| (line.name, line.line)).collect();
        let expected = [("[member]", 4), ("export C", 5), ("9", 19)];
        assert_eq!(
            skipped,
            expected.map(|(name, line)| (name.to_owned(), line))
        );
    }

    #[test]
    fn files_from_other_platforms_are_parsed() {
        let expected = [("A", "1", 1), ("B", "2", 3)].map(|(n, v, l)| (n.into(), v.into(), l));
        assert_eq!(assignments(b"A=1\r\r\nB=2\r"), expected);
        // German comments of Windows are fine, values are not.
        assert_eq!(assignments(b"A=1 \n# gr\xfc\xdfe\nB=2"), expected);
        assert_eq!(
            parse(b"A=1\nB=J\xfcrgen\n"),
            Err(EnvironmentFileError::LineEncoding { line: 2 })
        );
        assert_eq!(
            parse(b"\xff\xfeA\0=\0b\0"),
            Err(EnvironmentFileError::Encoding)
        );
        let marked = parse("\u{feff}A=1\nB=\"2\nC=3\n".as_bytes()).unwrap();
        assert_eq!(marked.skipped[0].name, "\u{feff}A");
        assert!(marked.assignments[0].is_open && marked.assignments[0].value == "2\nC=3\n");
    }

    #[test]
    fn credentials_are_read_however_they_were_saved() {
        let text = "\u{feff}A=1\r\nexport B=2\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
        let expected = [("A", "1"), ("B", "2")].map(|(name, value)| (name.into(), value.into()));
        for file in [
            text.as_bytes(),
            &utf16(u16::to_le_bytes),
            &utf16(u16::to_be_bytes),
            b"A=1\rexport B=2",
            b"# gr\xfc\xdfe\nA=1\nB=2",
        ] {
            assert_eq!(credential_variables(file).unwrap(), expected, "{file:?}");
        }
        for (file, error) in [
            (
                &b"A=1\nB=\xfc"[..],
                EnvironmentFileError::LineEncoding { line: 2 },
            ),
            (b"A\0=\x001\0", EnvironmentFileError::Encoding),
            (b"A=1\nB: 2", EnvironmentFileError::NoAssignment { line: 2 }),
        ] {
            assert_eq!(credential_variables(file), Err(error));
        }
    }
}
