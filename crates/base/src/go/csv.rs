//! Lists as pflag reads them: one record of CSV.

/// The only error of a list, with the message of Go's `encoding/csv`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("extraneous or missing \" in quoted-field")]
pub struct UnbalancedQuote;

/// Splits a list at commas, and removes the double quotes around an item. As an exception to CSV, a
/// quote inside an item without them is text. Line breaks separate items too, where pflag ignores
/// all lines but the first.
pub fn parse_csv(text: &str) -> Result<Vec<String>, UnbalancedQuote> {
    const BREAKS: [char; 2] = ['\r', '\n'];
    let mut items = Vec::new();
    let mut rest = text.trim_matches(BREAKS);
    loop {
        let mut item = String::new();
        if rest.starts_with('"') {
            while let Some(quoted) = rest.strip_prefix('"') {
                let (part, behind) = quoted.split_once('"').ok_or(UnbalancedQuote)?;
                item.push_str(part);
                // A doubled quote stands for one.
                item.extend(behind.starts_with('"').then_some('"'));
                rest = behind;
            }
        } else {
            let (plain, behind) = rest.split_at(rest.find([',', '\r', '\n']).unwrap_or(rest.len()));
            item.push_str(plain);
            rest = behind;
        }
        items.push(item);
        if rest.is_empty() {
            return Ok(items);
        }
        let behind = rest
            .strip_prefix([',', '\r', '\n'])
            .ok_or(UnbalancedQuote)?;
        rest = behind.trim_start_matches(BREAKS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_removed() {
        let items = parse_csv(r#""a",b,,"c,d","e""f",g"h,"","#).unwrap();
        assert_eq!(items, ["a", "b", "", "c,d", "e\"f", "g\"h", "", ""]);
        for lines in ["a\nb", "a,\nb\n", "\r\na\r\n\r\n\"b\"\r\n"] {
            assert_eq!(parse_csv(lines).unwrap(), ["a", "b"], "{lines:?}");
        }
        for malformed in [r#""a"#, r#""a"b"#, r#""a"""#] {
            assert!(parse_csv(malformed).is_err(), "{malformed}");
        }
    }
}
