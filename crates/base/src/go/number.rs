//! Numbers and booleans as parsed and formatted by Go's `strconv`.

use std::fmt::Write as _;

use super::quote;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Reason {
    #[error("invalid syntax")]
    Syntax,
    #[error("value out of range")]
    Range,
}

/// Why a text was rejected, with the messages of `strconv`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("strconv.{function}: parsing {}: {reason}", quote(.text))]
pub struct NumberError {
    function: &'static str,
    text: String,
    reason: Reason,
}

impl NumberError {
    fn new(function: &'static str, text: &str, reason: Reason) -> Self {
        let text = text.to_owned();
        Self {
            function,
            text,
            reason,
        }
    }

    /// The text of Go's `flag` package.
    pub fn flag_text(&self) -> &'static str {
        match self.reason {
            Reason::Syntax => "parse error",
            Reason::Range => "value out of range",
        }
    }
}

impl From<NumberError> for String {
    fn from(error: NumberError) -> Self {
        error.to_string()
    }
}

/// `strconv.ParseBool`.
pub fn parse_bool(text: &str) -> Result<bool, NumberError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(NumberError::new("ParseBool", text, Reason::Syntax)),
    }
}

/// `strconv.ParseInt`. With `radix` 0 the prefix determines it, and `_` may separate digits.
pub fn parse_int(text: &str, radix: u32) -> Result<i64, NumberError> {
    let magnitude = magnitude(text.strip_prefix(['-', '+']).unwrap_or(text), radix);
    let number = magnitude.and_then(|magnitude| {
        let number = if text.starts_with('-') {
            0i64.checked_sub_unsigned(magnitude)
        } else {
            i64::try_from(magnitude).ok()
        };
        number.ok_or(Reason::Range)
    });
    number.map_err(|reason| NumberError::new("ParseInt", text, reason))
}

/// `strconv.ParseUint` for a type of any size.
pub fn parse_uint<T: TryFrom<u64>>(text: &str, radix: u32) -> Result<T, NumberError> {
    let number =
        magnitude(text, radix).and_then(|number| T::try_from(number).map_err(|_| Reason::Range));
    number.map_err(|reason| NumberError::new("ParseUint", text, reason))
}

fn magnitude(text: &str, radix: u32) -> Result<u64, Reason> {
    if radix != 0 {
        return digits(text, radix);
    }
    let (radix, rest) = match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &text[2..]),
        [b'0', b'b' | b'B', ..] => (2, &text[2..]),
        [b'0', b'o' | b'O', ..] => (8, &text[2..]),
        [b'0', _, ..] => (8, &text[1..]),
        _ => (10, text),
    };
    // A prefix counts as a digit before `_`.
    if rest.ends_with('_') || rest.contains("__") || text.starts_with('_') {
        return Err(Reason::Syntax);
    }
    digits(&rest.replace('_', ""), radix)
}

fn digits(text: &str, radix: u32) -> Result<u64, Reason> {
    if text.is_empty() || !text.chars().all(|c| c.is_digit(radix)) {
        return Err(Reason::Syntax);
    }
    u64::from_str_radix(text, radix).map_err(|_| Reason::Range)
}

/// The exponents for which Go's shortest `%g` uses plain notation.
const PLAIN_EXPONENTS: std::ops::RangeInclusive<i32> = -4..=5;

/// `strconv.FormatFloat(value, 'g', -1, 64)`: the shortest digits that parse back, `d.ddde+XX` for
/// large and small numbers.
pub fn push_float(out: &mut String, value: f64) {
    if value.is_nan() {
        return out.push_str("NaN");
    }
    if value.is_infinite() {
        return out.push_str(if value > 0.0 { "+Inf" } else { "-Inf" });
    }
    let scientific = format!("{value:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let _ = if PLAIN_EXPONENTS.contains(&exponent) {
        write!(out, "{value}")
    } else {
        let sign = if exponent < 0 { '-' } else { '+' };
        write!(out, "{digits}e{sign}{:02}", exponent.abs())
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn float(value: f64) -> String {
        let mut out = String::new();
        push_float(&mut out, value);
        out
    }

    #[test]
    fn float_formatting_matches_strconv() {
        for (value, text) in [
            (0.0, "0"),
            (-1.0, "-1"),
            (20000.0, "20000"),
            (819200.0, "819200"),
            (999999.0, "999999"),
            (1000000.0, "1e+06"),
            (1048576.0, "1.048576e+06"),
            (2147483648.0, "2.147483648e+09"),
            (9223372036854775807.0, "9.223372036854776e+18"),
            (18446744073709551615.0, "1.8446744073709552e+19"),
            (0.001, "0.001"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (5.940000000000001e-06, "5.940000000000001e-06"),
            (0.013553603000000001, "0.013553603000000001"),
            (52.4288, "52.4288"),
            (f64::INFINITY, "+Inf"),
            (f64::NAN, "NaN"),
        ] {
            assert_eq!(float(value), text);
        }
    }

    #[test]
    fn integers_in_every_radix() {
        for (text, number) in [
            ("0x10", 16),
            ("0b11", 3),
            ("0o17", 15),
            ("017", 15),
            ("1_000", 1000),
            ("0_7", 7),
            ("0x_f", 15),
        ] {
            assert_eq!(parse_uint(text, 0), Ok(number), "{text}");
        }
        assert_eq!(parse_uint("ffffffffffffffff", 16), Ok(u64::MAX));
        assert_eq!(parse_int("-0x10", 0), Ok(-16));
        assert_eq!(parse_int("+12", 10), Ok(12));
        assert_eq!(parse_int("-9223372036854775808", 0), Ok(i64::MIN));
        for bad in [
            "", "_1", "1_", "1__0", "0x", "0x+1", "09", "-1", "+1", "5s", "1.5",
        ] {
            let error = parse_uint::<u64>(bad, 0).unwrap_err();
            assert_eq!(error.flag_text(), "parse error", "{bad}");
        }
        assert!(parse_int("1_000", 10).is_err());
    }

    #[test]
    fn errors_match_strconv() {
        let error = |result: Result<i64, NumberError>| result.unwrap_err().to_string();
        let text = "strconv.ParseInt: parsing \"x\": invalid syntax";
        assert_eq!(error(parse_int("x", 10)), text);
        let text = "strconv.ParseInt: parsing \"9223372036854775808\": value out of range";
        assert_eq!(error(parse_int("9223372036854775808", 0)), text);
        let rejected = parse_uint::<u32>("4294967296", 0).unwrap_err();
        assert_eq!(rejected.flag_text(), "value out of range");
        let text = "strconv.ParseBool: parsing \"maybe\": invalid syntax";
        assert_eq!(parse_bool("maybe").unwrap_err().to_string(), text);
    }
}
