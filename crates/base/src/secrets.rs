//! Redacts secrets from messages that leave the process: log lines, errors, reports, the unit's
//! status.
//!
//! Settings reach messages in many ways, including misplaced secrets: a key instead of its file
//! name, credentials in a URL. These forms are therefore redacted where messages are written, so
//! that callers need not handle them.

use std::borrow::Cow;

/// Shown in place of a secret.
pub const CONCEALED: &str = "***";

/// Begins keys and certificates in PEM.
const PEM: &str = "-----BEGIN";
/// The start of a base64-encoded PEM file, as in a Kubernetes secret.
const PEM_IN_BASE64: &str = "LS0tLS1CRUdJTi";

/// The text without private keys, and without the passwords in URLs.
pub fn without_secrets(text: &str) -> Cow<'_, str> {
    let mut shown = String::new();
    let mut rest = text;
    while let Some((start, end)) = first_secret(rest) {
        shown.push_str(&rest[..start]);
        shown.push_str(CONCEALED);
        rest = &rest[end..];
    }
    if shown.is_empty() {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(shown + rest)
    }
}

/// Where the first secret begins and ends.
fn first_secret(text: &str) -> Option<(usize, usize)> {
    let key = [PEM, PEM_IN_BASE64].into_iter().filter_map(|mark| {
        let start = text.find(mark)?;
        // Line feeds may be escaped, and the end may be missing.
        let in_key = |c: char| c.is_ascii_alphanumeric() || "+/=-\\:, \r\n".contains(c);
        let length = text[start..].find(|c| !in_key(c));
        let end = length.map_or(text.len(), |length| start + length);
        let last_line = text[start..end].find("-----END").and_then(|last| {
            let dashes = start + last + "-----END".len();
            Some(dashes + text[dashes..end].find("-----")? + "-----".len())
        });
        Some((start, last_line.unwrap_or(end)))
    });
    let password = text.match_indices("://").find_map(|(at, mark)| {
        let start = at + mark.len();
        let (from, to) = password(&text[start..])?;
        Some((start + from, start + to))
    });
    key.chain(password).min()
}

/// Where the password is in `user:password@host…`.
fn password(text: &str) -> Option<(usize, usize)> {
    let text = &text[..text.find("://").unwrap_or(text.len())];
    let text = text.lines().next()?;
    let start = text.find(':')? + 1;
    if text[..start].contains(['/', '?', '#', '@', '[', '"', ' ']) {
        return None;
    }
    let rest = &text[start..];
    let port = rest
        .split(['/', '?', '#', ',', ':', '"', ' ', '\\'])
        .next()?;
    if port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let word = rest.split(['"', ' ']).next()?;
    // Without an @ in the same word, the password has a character that should have been escaped.
    let length = word.rfind('@').or_else(|| rest.rfind('@'))?;
    (&rest[..length] != CONCEALED).then_some((start, start + length))
}

/// A file name that is safe to show: users may pass a key itself instead of its file name.
pub fn file_name(name: &str) -> &str {
    if name.is_empty() || name.starts_with('/') || name.contains('.') {
        name
    } else {
        CONCEALED
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_keys_are_redacted_completely() {
        let key = "-----BEGIN EC PRIVATE KEY-----\nMIGH+/=\nAgEA\n-----END EC PRIVATE KEY-----";
        let encoded = "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCk1JR0g=";
        let cut_off = "-----BEGIN PRIVATE KEY-----\\nMIGH\\nAgEA";
        for secret in [
            key,
            &key.replace('\n', "\\n"),
            &key.replace('\n', " "),
            encoded,
            cut_off,
        ] {
            let text = format!("open \"{secret}\": no such file; \"{secret}\" again");
            let shown = "open \"***\": no such file; \"***\" again";
            assert_eq!(without_secrets(&text), shown, "{text}");
        }
        let text = format!("{key}\na member would start");
        assert_eq!(without_secrets(&text), "***\na member would start");
    }

    #[test]
    fn urls_are_shown_without_their_passwords() {
        for (text, shown) in [
            ("http://me:secret@h:1", "http://me:***@h:1"),
            ("http://:secret@h:1", "http://:***@h:1"),
            (
                "a=http://me:s%40:1@h:1,b=http://me:2@h",
                "a=http://me:***@h:1,b=http://me:***@h",
            ),
            // Special characters that are not escaped.
            ("http://me:se cr@h:1", "http://me:***@h:1"),
            (
                "http://me:s@cr/t#1?@h:1 is wrong",
                "http://me:***@h:1 is wrong",
            ),
            (
                r#"parse "http://me:se\"cr,t@h:1": invalid port"#,
                r#"parse "http://me:***@h:1": invalid port"#,
            ),
        ] {
            assert_eq!(without_secrets(text), shown);
            assert_eq!(without_secrets(shown), shown);
        }
    }

    #[test]
    fn other_texts_stay_as_they_are() {
        for text in [
            "",
            "http://h:2379/mail?to=me@h",
            "http://me@h:2379",
            "a=http://10.0.0.1:2380,b@c=http://[::1]:2380/x@y",
            "dial http://h:2379: lookup h: write to me@h",
            "unix:///run/a:b@c",
            "ssh://host: me@h",
        ] {
            assert_eq!(without_secrets(text), text);
        }
    }

    #[test]
    fn a_secret_given_as_a_file_name_is_redacted() {
        for name in ["", "/k", "jwt.key", "../k"] {
            assert_eq!(file_name(name), name);
        }
        assert_eq!(file_name("c2VjcmV0/w=="), CONCEALED);
    }
}
