//! Quoting for commands that people copy into a shell.

use std::path::Path;

use etcd_base::go::escape_controls;

/// Quotes a word for a POSIX shell, unless that is unnecessary. The result is printable.
pub fn shell_word(word: &(impl AsRef<[u8]> + ?Sized)) -> String {
    let (bytes, text) = (word.as_ref(), escape_controls(word));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=:/.,+@%".contains(c);
    if text.as_bytes() != bytes {
        format!("$'{}'", bytes.escape_ascii())
    } else if text == "!" || !text.is_empty() && text.chars().all(is_plain) {
        text.into_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// A path as a word that no program takes for an option.
pub fn shell_path(path: impl AsRef<Path>) -> String {
    let path = path.as_ref().as_os_str().as_encoded_bytes();
    let directory: &[u8] = if path.starts_with(b"-") { b"./" } else { b"" };
    shell_word(&[directory, path].concat())
}

/// The names with which a command ends, after `--` if one would be taken for an option.
pub fn shell_operands(names: &[impl AsRef<[u8]>]) -> String {
    let has_dash = names.iter().any(|name| name.as_ref().starts_with(b"-"));
    format!(
        "{}{}",
        if has_dash { "-- " } else { "" },
        shell_command(names)
    )
}

/// The line with which a shell runs a program with exactly these arguments.
pub fn shell_command(words: &[impl AsRef<[u8]>]) -> String {
    Vec::from_iter(words.iter().map(shell_word)).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_with_invisible_characters_is_printable_and_keeps_its_bytes() {
        let word = b"it's \"\\ $(id)\n\x1b[2Ja\xc2\x9b\xe2\x80\xae\xff";
        let quoted = shell_word(word);
        assert_eq!(escape_controls(&quoted), quoted);
        let output = std::process::Command::new("bash")
            .args(["-c", &format!("printf %s {quoted}")])
            .output();
        assert_eq!(output.unwrap().stdout, word);
    }

    #[test]
    fn a_name_is_no_option() {
        assert_eq!(shell_path("-r f"), "'./-r f'");
        assert_eq!(shell_operands(&["a", "-b"]), "-- a -b");
        assert_eq!(shell_operands(&["a", "b"]), "a b");
    }
}
