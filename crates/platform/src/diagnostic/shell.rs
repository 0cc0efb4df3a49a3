//! Quoting for commands that people copy into a shell.

/// Quotes a word for a POSIX shell, unless that is unnecessary.
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=:/.,+@%".contains(c);
    if word == "!" || !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// The line with which a shell runs a program with exactly these arguments.
pub fn shell_command(words: &[impl AsRef<str>]) -> String {
    Vec::from_iter(words.iter().map(|word| shell_word(word.as_ref()))).join(" ")
}
