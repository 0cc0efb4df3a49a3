//! Names that are not UTF-8, which etcd accepts up to 3.6.
//!
//! In memory, such a name is a marker followed by one Latin-1 character per byte. A valid name that
//! begins with the marker is escaped too, so different names stay different. On the wire and on
//! disk, names have their original bytes.

use std::borrow::Cow;

/// Begins with a Unicode noncharacter.
const MARKER: &str = "\u{ffff}not UTF-8:";

pub fn escape(bytes: Vec<u8>) -> String {
    let bytes = match String::from_utf8(bytes) {
        Ok(name) if !is_escaped(&name) => return name,
        Ok(name) => name.into_bytes(),
        Err(error) => error.into_bytes(),
    };
    MARKER
        .chars()
        .chain(bytes.into_iter().map(char::from))
        .collect()
}

pub fn is_escaped(name: &str) -> bool {
    name.starts_with(MARKER)
}

/// The original bytes. Text that [`escape`] cannot have returned stands for itself, so that it is
/// no alias of an ordinary name.
pub fn unescape(name: &str) -> Cow<'_, [u8]> {
    name.strip_prefix(MARKER)
        .map(|rest| rest.chars().map(|it| it as u8).collect::<Vec<_>>())
        .filter(|bytes| escape(bytes.clone()) == name)
        .map_or(name.as_bytes().into(), Cow::Owned)
}

/// The name as Go writes it to JSON: with U+FFFD for each invalid byte.
pub fn to_json_text(name: &str) -> String {
    let mut text = String::new();
    for chunk in unescape(name).utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_bytes_and_have_no_alias() {
        let escaped = escape(b"caf\xe9".to_vec());
        for name in [b"", "café".as_bytes(), b"caf\xe9", escaped.as_bytes()] {
            assert_eq!(unescape(&escape(name.to_vec())), name);
        }
        assert_eq!(escape("café".into()), "café");
        let forged = format!("{MARKER}root");
        assert_eq!(unescape(&forged), forged.as_bytes());
        assert_eq!(
            to_json_text(&escape(b"a\xe2\x82".to_vec())),
            "a\u{fffd}\u{fffd}"
        );
    }
}
