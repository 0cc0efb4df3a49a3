//! Double-quoted strings as formatted and parsed by Go's `%q`.

use std::borrow::Cow;
use std::fmt::Write as _;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Quotes bytes; everything but printable text is escaped.
pub fn quote(text: impl AsRef<[u8]>) -> String {
    let bytes = text.as_ref();
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            push_char(&mut out, c);
        }
        for byte in chunk.invalid() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out.push('"');
    out
}

/// [`quote`] without the quotation marks. Unlike [`escape_controls`], different bytes never give
/// the same text.
pub fn escape(text: &[u8]) -> String {
    let quoted = quote(text);
    quoted[1..quoted.len() - 1].to_owned()
}

/// Text that is safe to print on one line of a terminal. Printable text is unchanged, quotes and
/// backslashes included; everything else, such as control characters, bidi controls and invalid
/// UTF-8, is escaped as by [`quote`].
pub fn escape_controls(text: &(impl AsRef<[u8]> + ?Sized)) -> Cow<'_, str> {
    let is_plain = |c: char| matches!(c, ' '..='~') || (!c.is_ascii() && is_printable(c));
    escape_unless(text.as_ref(), is_plain, push_char)
}

/// Like [`escape_controls`], for whole lines and values: line feeds and tabs remain, and so do the
/// spaces and joiners of other scripts. JSON keeps its meaning.
pub fn escape_lines(text: &(impl AsRef<[u8]> + ?Sized)) -> Cow<'_, str> {
    let is_plain = |c: char| match c {
        '\n' | '\t' => true,
        // Bidi controls.
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
            false
        }
        _ => !c.is_control(),
    };
    escape_unless(text.as_ref(), is_plain, |out, c| match c {
        // JSON may contain it, and has no `\x`.
        '\x7f' => out.push_str("\\u007f"),
        _ => push_char(out, c),
    })
}

fn escape_unless(
    text: &[u8],
    is_plain: impl Fn(char) -> bool,
    escape: fn(&mut String, char),
) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(text)
        && text.chars().all(&is_plain)
    {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_plain(c) {
                out.push(c)
            } else {
                escape(&mut out, c)
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    Cow::Owned(out)
}

fn push_char(out: &mut String, c: char) {
    match c {
        '"' => out.push_str("\\\""),
        '\\' => out.push_str("\\\\"),
        '\x07' => out.push_str("\\a"),
        '\x08' => out.push_str("\\b"),
        '\x0c' => out.push_str("\\f"),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        '\x0b' => out.push_str("\\v"),
        ' '..='~' => out.push(c),
        '\0'..='\x7f' => {
            let _ = write!(out, "\\x{:02x}", c as u32);
        }
        _ if is_printable(c) => out.push(c),
        '\u{80}'..='\u{ffff}' => {
            let _ = write!(out, "\\u{:04x}", c as u32);
        }
        _ => {
            let _ = write!(out, "\\U{:08x}", c as u32);
        }
    }
}

/// Letters, marks, numbers, punctuation and symbols, and no space but the ASCII one.
fn is_printable(c: char) -> bool {
    use GeneralCategoryGroup::{Other, Separator};
    c == ' ' || !matches!(c.general_category_group(), Other | Separator)
}

/// Parses a double-quoted string at the start of `text`; returns its bytes and the remaining text.
pub fn unquote_prefix(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut rest = text.strip_prefix(b"\"")?;
    let mut out = Vec::new();
    loop {
        match rest {
            [b'"', tail @ ..] => return Some((out, tail)),
            [b'\\', tail @ ..] => rest = unescape(tail, &mut out)?,
            [b'\n', ..] | [] => return None,
            [byte, tail @ ..] => {
                out.push(*byte);
                rest = tail;
            }
        }
    }
}

fn unescape<'a>(text: &'a [u8], out: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (kind, rest) = text.split_first()?;
    let simple = match kind {
        b'a' => Some(7),
        b'b' => Some(8),
        b'f' => Some(12),
        b'n' => Some(b'\n'),
        b'r' => Some(b'\r'),
        b't' => Some(b'\t'),
        b'v' => Some(11),
        b'\\' | b'"' => Some(*kind),
        _ => None,
    };
    if let Some(byte) = simple {
        out.push(byte);
        return Some(rest);
    }
    let number =
        |digits: &[u8], radix| u32::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok();
    let (length, radix, from) = match kind {
        b'x' => (2, 16, rest),
        b'u' => (4, 16, rest),
        b'U' => (8, 16, rest),
        b'0'..=b'7' => (3, 8, text),
        _ => return None,
    };
    let (digits, tail) = from.split_at_checked(length)?;
    if !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let value = number(digits, radix)?;
    match kind {
        b'u' | b'U' => {
            let c = char::from_u32(value)?;
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        }
        _ => out.push(u8::try_from(value).ok()?),
    }
    Some(tail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_matches_strconv() {
        for (bytes, text) in [
            (&b"plain 'text'"[..], r#""plain 'text'""#),
            (b"a\x01\nb\"\\", r#""a\x01\nb\"\\""#),
            ("ü\u{2028}\t".as_bytes(), r#""ü\u2028\t""#),
            (b"\xff\x00", r#""\xff\x00""#),
            (
                "\u{a0}\u{301}\u{1f600}\u{e0001}".as_bytes(),
                "\"\\u00a0\u{301}\u{1f600}\\U000e0001\"",
            ),
        ] {
            assert_eq!(quote(bytes), text);
            assert_eq!(
                unquote_prefix(text.as_bytes()),
                Some((bytes.to_vec(), &b""[..]))
            );
        }
    }

    #[test]
    fn only_what_is_not_printable_is_escaped() {
        let plain = r#"/a "b" \n ü 😀"#;
        assert!(matches!(escape_controls(plain.as_bytes()), Cow::Borrowed(text) if text == plain));
        assert_eq!(
            escape_controls(b"\"\x1b[31m\n\x7f\xc2\x9b\xe2\x80\xae\xff"),
            r#""\x1b[31m\n\x7f\u009b\u202e\xff"#
        );
    }

    #[test]
    fn lines_keep_their_layout_and_json_stays_json() {
        let plain = "a\tb\n\u{3000}\u{200d}\\";
        assert_eq!(escape_lines(plain), plain);
        assert_eq!(escape_lines(b"\x1b[2J\r\xff"), r"\x1b[2J\r\xff");
        assert_eq!(
            escape_lines("\"\x7f\u{9b}\u{202e}\""),
            r#""\u007f\u009b\u202e""#
        );
    }

    #[test]
    fn unquoting_knows_every_escape_and_stops_at_the_quote() {
        let (bytes, rest) = unquote_prefix(br#""\x41\102\u00e9\U0001F600" rest"#).unwrap();
        assert_eq!(bytes, "ABé😀".as_bytes());
        assert_eq!(rest, b" rest");
    }

    #[test]
    fn malformed_strings_are_rejected() {
        for text in [
            &br#""open"#[..],
            br#""\z""#,
            br#""\x4""#,
            br#""\400""#,
            br#"bare"#,
            b"\"a\nb\"",
        ] {
            assert_eq!(unquote_prefix(text), None, "{text:?}");
        }
    }
}
