//! Reads the DER of certificates, accepting exactly the encodings that Go's certificate parser
//! does.
//!
//! Values must have their shortest encoding. What follows the elements that a caller asks for is
//! not looked at. After a method has returned `None`, the position is undefined.

use std::borrow::Cow;

use jiff::civil::DateTime;

const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OID: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
pub(super) const SEQUENCE: u8 = 0x30;
pub(super) const SET: u8 = 0x31;
/// A whole element.
pub(super) const NULL: &[u8] = &[0x05, 0x00];

/// The elements that have not been read yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Der<'a>(pub(super) &'a [u8]);

impl<'a> Der<'a> {
    pub(super) fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_at(self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// The tag and the contents of the next element.
    pub(super) fn any(&mut self) -> Option<(u8, &'a [u8])> {
        let (&[tag, first], rest) = self.0.split_first_chunk()?;
        let (length, rest) = match first {
            _ if tag & 0x1f == 0x1f => return None,
            0..=0x7f => (usize::from(first), rest),
            0x81..=0x84 => {
                let (digits, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
                let length = digits.iter().fold(0, |sum, it| sum << 8 | usize::from(*it));
                (length >= 0x80 && digits[0] != 0).then_some((length, rest))?
            }
            _ => return None,
        };
        let (contents, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((tag, contents))
    }

    /// The contents of the next element, which must have this tag.
    pub(super) fn take(&mut self, tag: u8) -> Option<&'a [u8]> {
        let (found, contents) = self.any()?;
        (found == tag).then_some(contents)
    }

    pub(super) fn enter(&mut self, tag: u8) -> Option<Self> {
        self.take(tag).map(Self)
    }

    /// The contents of the next element if it has this tag, and otherwise none.
    pub(super) fn enter_optional(&mut self, tag: u8) -> Option<Self> {
        if self.is_at(tag) {
            self.enter(tag)
        } else {
            Some(Self(&[]))
        }
    }

    /// The next element with its tag and length.
    pub(super) fn whole(&mut self) -> Option<&'a [u8]> {
        let before = self.0;
        self.any()?;
        Some(&before[..before.len() - self.0.len()])
    }

    /// Reads all remaining elements.
    pub(super) fn all<T>(mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut found = Vec::new();
        while !self.is_empty() {
            found.push(read(&mut self)?);
        }
        Some(found)
    }

    /// A Boolean that is false unless it is present.
    pub(super) fn flag(&mut self) -> Option<bool> {
        if !self.is_at(BOOLEAN) {
            return Some(false);
        }
        match self.take(BOOLEAN)? {
            [0x00] => Some(false),
            [0xff] => Some(true),
            _ => None,
        }
    }

    /// An integer of any size, in two's complement. It has at least one byte.
    pub(super) fn integer(&mut self, tag: u8) -> Option<&'a [u8]> {
        match self.take(tag)? {
            [] | [0x00, 0x00..0x80, ..] | [0xff, 0x80..=0xff, ..] => None,
            bytes => Some(bytes),
        }
    }

    /// An integer above zero.
    pub(super) fn positive(&mut self) -> Option<&'a [u8]> {
        let bytes = self.integer(INTEGER)?;
        (bytes[0] < 0x80 && bytes != [0]).then_some(bytes)
    }

    pub(super) fn number(&mut self, tag: u8) -> Option<i64> {
        let bytes = self.integer(tag).filter(|bytes| bytes.len() <= 8)?;
        let sign = -i64::from(bytes[0] >> 7);
        Some(bytes.iter().fold(sign, |sum, it| sum << 8 | i64::from(*it)))
    }

    /// An object identifier whose numbers have at most 31 bits.
    pub(super) fn oid(&mut self) -> Option<&'a [u8]> {
        let oid = self.long_oid()?;
        let fits = |arc: &[u8]| arc.len() < 5 || arc.len() == 5 && arc[0] < 0x88;
        arcs(oid).all(fits).then_some(oid)
    }

    /// An object identifier with numbers of any size.
    pub(super) fn long_oid(&mut self) -> Option<&'a [u8]> {
        let oid = self.take(OID)?;
        (*oid.last()? < 0x80 && arcs(oid).all(|arc| arc[0] != 0x80)).then_some(oid)
    }

    /// The number of unused bits at the end of a bit string, and its bytes.
    pub(super) fn bits(&mut self) -> Option<(u8, &'a [u8])> {
        let (&unused, bytes) = self.take(BIT_STRING)?.split_first()?;
        let zeros = bytes.last().map_or(0, |last| last.trailing_zeros().min(7));
        (u32::from(unused) <= zeros).then_some((unused, bytes))
    }

    /// A bit string as bytes, with the unused bits at the start.
    pub(super) fn aligned_bits(&mut self) -> Option<Cow<'a, [u8]>> {
        let (unused, bytes) = self.bits()?;
        if unused == 0 {
            return Some(bytes.into());
        }
        let pairs = std::iter::once(&0).chain(bytes).zip(bytes);
        let shifted = pairs.map(|(before, byte)| before << (8 - unused) | byte >> unused);
        Some(shifted.collect())
    }

    /// A time as Unix time. It may have an offset from UTC, and a `UTCTime` may lack its seconds.
    pub(super) fn time(&mut self) -> Option<i64> {
        let (tag, text) = self.any()?;
        let zone_at = text.iter().position(|byte| !byte.is_ascii_digit())?;
        let (digits, zone) = text.split_at(zone_at);
        let (year, rest) = match (tag, &digit_pairs(digits)?[..]) {
            (UTC_TIME, [year, rest @ ..]) if matches!(rest.len(), 4 | 5) => {
                let century = if *year < 50 { 2000 } else { 1900 };
                (century + i16::from(*year), rest.to_vec())
            }
            (GENERALIZED_TIME, [century, year, rest @ ..]) if rest.len() == 5 => {
                (i16::from(*century) * 100 + i16::from(*year), rest.to_vec())
            }
            _ => return None,
        };
        let second = rest.get(4).copied().unwrap_or(0);
        let local = DateTime::new(year, rest[0], rest[1], rest[2], rest[3], second, 0).ok()?;
        let offset_minutes = match zone {
            b"Z" => 0,
            [sign @ (b'+' | b'-'), digits @ ..] => match digit_pairs(digits)?[..] {
                [hours @ 0..=24, minutes @ 0..60] if hours + minutes > 0 => {
                    let minutes = i64::from(hours) * 60 + i64::from(minutes);
                    if *sign == b'+' { minutes } else { -minutes }
                }
                _ => return None,
            },
            _ => return None,
        };
        let epoch = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
        Some(local.duration_since(epoch).as_secs() - offset_minutes * 60)
    }
}

/// The encoded numbers of an object identifier.
fn arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}

fn digit_pairs(digits: &[u8]) -> Option<Vec<i8>> {
    let pair = |pair: &[u8]| match *pair {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => {
            Some(((tens - b'0') * 10 + (ones - b'0')) as i8)
        }
        _ => None,
    };
    digits.chunks(2).map(pair).collect()
}

/// Decodes a string in a distinguished name.
pub(super) fn text(tag: u8, bytes: &[u8]) -> Option<Cow<'_, str>> {
    const UTF8: u8 = 0x0c;
    const NUMERIC: u8 = 0x12;
    const PRINTABLE: u8 = 0x13;
    const T61: u8 = 0x14;
    const IA5: u8 = 0x16;
    const BMP: u8 = 0x1e;
    let is_allowed: fn(&u8) -> bool = match tag {
        UTF8 => |_| true,
        NUMERIC => |byte| byte.is_ascii_digit() || *byte == b' ',
        // The standard has neither * nor &, but CAs use them.
        PRINTABLE => |byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte),
        IA5 => u8::is_ascii,
        // In practice this is Latin-1.
        T61 => return Some(bytes.iter().copied().map(char::from).collect()),
        BMP => {
            let units = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).chunks(2);
            let character = |unit: &[u8]| match u16::from_be_bytes(unit.try_into().ok()?) {
                0xfdd0..=0xfdef | 0xfffe.. => None,
                unit => char::from_u32(unit.into()),
            };
            return units.map(character).collect();
        }
        _ => return None,
    };
    let text = str::from_utf8(bytes).ok()?;
    bytes.iter().all(is_allowed).then_some(text.into())
}
