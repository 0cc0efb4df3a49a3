//! Lists as fields of log lines.

use std::fmt;

/// Marks the `Display` text of a [`List`].
pub(crate) const JSON_MARK: &str = "\u{1}json:";

/// Formats values as a JSON array of strings:
/// `tracing::info!("listen-peer-urls" = %List(&urls), "…")`.
///
/// `tracing` does not support lists, so the array is passed as marked text. Marked text that is not
/// a valid array is logged as plain text, so nobody can inject JSON into a line.
#[derive(Clone, Copy, Debug)]
pub struct List<'a, T>(pub &'a [T]);

impl<T: fmt::Display> fmt::Display for List<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts: Vec<String> = self.0.iter().map(T::to_string).collect();
        write!(f, "{JSON_MARK}{}", serde_json::Value::from(texts))
    }
}

/// Parses text written by [`List`].
pub(crate) fn marked_list(text: &str) -> Option<Vec<String>> {
    serde_json::from_str(text.strip_prefix(JSON_MARK)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_lists_are_logged_as_json() {
        let text = List(&["a\"b", "c"]).to_string();
        assert_eq!(
            marked_list(&text),
            Some(vec!["a\"b".to_owned(), "c".to_owned()])
        );
        assert_eq!(marked_list("\u{1}json:[1],\"x\":2"), None);
        assert_eq!(marked_list("[]"), None);
    }
}
