//! The paths that a listener serves. They are data, so that a test can try each of them with every
//! kind of caller.

/// Patterns and their routes. A pattern is a path, or a prefix followed by `*`.
pub struct RouteTable<R: 'static>(pub &'static [(&'static str, R)]);

impl<R: Copy> RouteTable<R> {
    /// The route of the first pattern that matches.
    pub fn find(&self, path: &str) -> Option<R> {
        let matches = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix),
            None => path == pattern,
        };
        let found = self.0.iter().find(|(pattern, _)| matches(pattern));
        found.map(|(_, route)| *route)
    }

    pub fn patterns(&self) -> Vec<&'static str> {
        self.0.iter().map(|(pattern, _)| *pattern).collect()
    }
}
