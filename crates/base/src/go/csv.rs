//! Lists as pflag reads them: one record of CSV.

/// Splits a list at commas, and removes the double quotes around an item. As an exception to CSV, a quote inside an item
/// without them is text.
pub fn parse_csv(text: &str) -> Result<Vec<String>, String> {
    let malformed = || "extraneous or missing \" in quoted-field".to_owned();
    let mut items = Vec::new();
    let mut rest = text;
    loop {
        let mut item = String::new();
        if rest.starts_with('"') {
            while let Some(quoted) = rest.strip_prefix('"') {
                let (part, behind) = quoted.split_once('"').ok_or_else(malformed)?;
                item.push_str(part);
                // A doubled quote stands for one.
                item.extend(behind.starts_with('"').then_some('"'));
                rest = behind;
            }
        } else {
            let (plain, behind) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
            item.push_str(plain);
            rest = behind;
        }
        items.push(item);
        if rest.is_empty() {
            return Ok(items);
        }
        rest = rest.strip_prefix(',').ok_or_else(malformed)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_removed() {
        let items = parse_csv(r#""a",b,,"c,d","e""f",g"h,"","#).unwrap();
        assert_eq!(items, ["a", "b", "", "c,d", "e\"f", "g\"h", "", ""]);
        for malformed in [r#""a"#, r#""a"b"#, r#""a"""#] {
            assert!(parse_csv(malformed).is_err(), "{malformed}");
        }
    }
}
