//! What systemd makes of a unit file or a drop-in that is not plain UTF-8.
//!
//! It skips UTF-8's byte order mark and all comments, and stops at any other line that is not
//! UTF-8, such as the first one of a file in UTF-16. A unit file then fails to load, whereas a
//! drop-in only loses its rest.

use std::path::Path;

use encoding_rs::UTF_8;

use super::syntax::{is_comment, lines};
use super::{Names, Unit};
use etcd_platform::diagnostic::{Code, Diagnostic, Subject};

impl Unit {
    /// Adds the settings of a file. Returns the line at which systemd stops, if it does.
    pub(super) fn read_bytes(&mut self, bytes: &[u8], names: &Names) -> Option<usize> {
        let (text, is_malformed) = UTF_8.decode_with_bom_removal(bytes);
        let is_broken = |line: &str| {
            is_malformed && !is_comment(line) && line.contains(char::REPLACEMENT_CHARACTER)
        };
        let lines = Vec::from_iter(lines(&text));
        let broken = lines.iter().position(|line| is_broken(line));
        self.read(&lines[..broken.unwrap_or(lines.len())].join("\n"), names);
        broken.map(|at| at + 1)
    }

    pub(super) fn read_drop_in(&mut self, path: &Path, bytes: &[u8], names: &Names) {
        self.paths.push(path.to_owned());
        if let Some(line) = self.read_bytes(bytes, names) {
            let text = "systemd ignores the rest of this file: the line is not in UTF-8";
            let place = Subject::place(format!("{}:{line}", path.display()));
            let problem = Diagnostic::warning(Code::MisreadLine, text).about(place);
            self.misread_drop_ins
                .push(problem.with_fix("save it as UTF-8"));
        }
    }
}
