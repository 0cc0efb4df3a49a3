//! Changes variables in an `EnvironmentFile`, and keeps everything else byte for byte.
//!
//! An edit works on lines, but a value may span several. So the result is parsed again, and
//! returned only if systemd would read exactly the intended variables from it.

use std::collections::BTreeMap;

use super::environment_file::{EnvironmentFileError, Parsed, parse};

/// Returns the file with these variables set or, for `None`, no longer set. A replaced line stays
/// as a comment.
pub fn edit(
    file: &[u8],
    changes: &[(&str, Option<&str>)],
) -> Result<Vec<u8>, EnvironmentFileError> {
    let before = parse(file)?;
    let mut expected = values(&before);
    let mut lines = lines(file);
    let newline = if lines.first().is_some_and(|line| line.ends_with(b"\r\n")) {
        "\r\n"
    } else {
        "\n"
    };
    let mut appended = String::new();
    for &(name, value) in changes {
        if expected.get(name).copied() == value {
            continue;
        }
        let assignment = match value {
            Some(value) if value.contains(char::is_control) => {
                return Err(EnvironmentFileError::ControlCharacter {
                    name: name.to_owned(),
                });
            }
            Some(value) => {
                expected.insert(name, value);
                format!("{name}={}{newline}", quoted(value))
            }
            None => {
                expected.remove(name);
                String::new()
            }
        };
        let old = before.assignments.iter().filter(|it| it.name == name);
        let old: Vec<_> = old.map(|it| it.line - 1).collect();
        for &at in &old {
            lines[at].insert(0, b'#');
        }
        match old.last() {
            Some(&at) => append(&mut lines[at], &assignment, newline),
            None => appended.push_str(&assignment),
        }
    }
    let mut edited = lines.concat();
    append(&mut edited, &appended, newline);
    let after = parse(&edited)?;
    let is_same = after.skipped.len() == before.skipped.len()
        && after.open_comments.len() == before.open_comments.len();
    if values(&after) == expected && is_same {
        Ok(edited)
    } else {
        Err(EnvironmentFileError::MultilineValue)
    }
}

fn values(parsed: &Parsed) -> BTreeMap<&str, &str> {
    let assignments = parsed.assignments.iter();
    assignments.map(|it| (&*it.name, &*it.value)).collect()
}

/// With their endings: LF, CR LF or CR.
fn lines(file: &[u8]) -> Vec<Vec<u8>> {
    let ends = |this: &u8, next: &u8| *this == b'\n' || (*this == b'\r' && *next != b'\n');
    let lines = file.chunk_by(|this, next| !ends(this, next));
    lines.map(<[u8]>::to_vec).collect()
}

fn append(text: &mut Vec<u8>, line: &str, newline: &str) {
    if !line.is_empty() && text.last().is_some_and(|last| !b"\r\n".contains(last)) {
        text.extend(newline.bytes());
    }
    text.extend(line.bytes());
}

/// Means the same to systemd and to a shell.
fn quoted(value: &str) -> String {
    let escape = |text: String, special| text.replace(special, &format!("\\{special}"));
    let escaped = ['\\', '"', '$', '`']
        .into_iter()
        .fold(value.to_owned(), escape);
    format!("\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_named_variables_change() {
        let changes = [
            ("A", Some("new")),
            ("B", None),
            ("C", Some("same")),
            ("D", Some("$x")),
        ];
        for (file, edited) in [
            (&b""[..], &b"A=\"new\"\nC=\"same\"\nD=\"\\$x\"\n"[..]),
            (
                b"# caf\xe9\r\nA=1\r\nB=2\r\n A = 3\r\nC=same",
                b"# caf\xe9\r\n#A=1\r\n#B=2\r\n# A = 3\r\nA=\"new\"\r\nC=same\r\nD=\"\\$x\"\r\n",
            ),
            (b"C=same\rD='$x'\rA=1", b"C=same\rD='$x'\r#A=1\nA=\"new\"\n"),
        ] {
            assert_eq!(edit(file, &changes).unwrap(), edited);
            assert_eq!(edit(edited, &changes).unwrap(), edited);
        }
        for file in ["A=\"1\n2\"\n", "A=1\\\n2\n", "X=\"open\n"] {
            let error = edit(file.as_bytes(), &changes).unwrap_err();
            assert_eq!(error, EnvironmentFileError::MultilineValue, "{file:?}");
        }
        assert_eq!(
            edit(b"A\0=\x001\0", &changes),
            Err(EnvironmentFileError::Encoding)
        );
        assert_eq!(
            edit(b"", &[("A", Some("1\nB=2"))]),
            Err(EnvironmentFileError::ControlCharacter { name: "A".into() })
        );
    }

    proptest! {
        #[test]
        fn an_edit_sets_exactly_the_value_or_fails(file in "[AB=\"'\\\\# \r\nx]{0,24}", value in "[ -~]{0,8}") {
            if let Ok(edited) = edit(file.as_bytes(), &[("A", Some(&value))]) {
                let (before, after) = (parse(file.as_bytes()).unwrap(), parse(&edited).unwrap());
                let mut expected = values(&before);
                expected.insert("A", &value);
                prop_assert_eq!(values(&after), expected);
            }
            prop_assert!(edit(b"", &[("A", Some(&value))]).is_ok());
        }
    }
}
