//! Changes variables in an `EnvironmentFile`, and keeps everything else byte for byte.
//!
//! An edit works on lines, but a value may span several. So the result is parsed again, and
//! returned only if systemd would read exactly the intended variables from it.

use std::collections::BTreeMap;

use super::environment_file::{EnvironmentFileError, Parsed, parse};

/// Returns the file with these variables set or, for `None`, no longer set. A replaced line stays
/// as a comment, until its successor is replaced. A new variable takes the place of its first
/// commented line, which would have no effect if it were uncommented later.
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
        // Before systemd 254, a comment that ends in a backslash includes the next line.
        let is_continued = |at| {
            before
                .open_comments
                .iter()
                .any(|it| [at, at + 1].contains(it))
        };
        let prefix = format!("#{name}=");
        let is_commented =
            |at: &usize| lines[*at].starts_with(prefix.as_bytes()) && !is_continued(*at);
        let commented = Vec::from_iter((0..lines.len()).filter(is_commented));
        for &at in &old {
            for earlier in (0..at).rev().take_while(|it| commented.contains(it)) {
                lines[earlier].clear();
            }
            lines[at].insert(0, b'#');
        }
        match (old.last(), commented.first()) {
            (Some(&at), _) => append(&mut lines[at], &assignment, newline),
            (None, Some(&at)) => lines[at] = assignment.into_bytes(),
            (None, None) => appended.push_str(&assignment),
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

    #[test]
    fn a_new_variable_takes_the_place_of_its_sample() {
        for (file, edited) in [
            ("# Text\n#A=\"0\"\n\n#AB=0\n", "# Text\nA=\"1\"\n\n#AB=0\n"),
            ("#A=x\r\n#A=y", "A=\"1\"\r\n#A=y"),
            ("# A=x is an example\n", "# A=x is an example\nA=\"1\"\n"),
            ("#\\\n#A=x\n", "#\\\n#A=x\nA=\"1\"\n"),
        ] {
            let result = edit(file.as_bytes(), &[("A", Some("1"))]).unwrap();
            assert_eq!(String::from_utf8(result).unwrap(), edited);
        }
    }

    #[test]
    fn only_the_last_replaced_line_stays() {
        let mut file = b"# Text\n#A=older\n#A=old\nA=0\n#B=0\n".to_vec();
        for value in [Some("1"), None, Some("2"), Some("3"), Some("4")] {
            file = edit(&file, &[("A", value)]).unwrap();
        }
        assert_eq!(file, b"# Text\n#A=\"3\"\nA=\"4\"\n#B=0\n");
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
