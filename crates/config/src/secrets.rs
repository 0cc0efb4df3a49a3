//! Redacts secrets in option values for logs and reports.

use super::options::Opt;
use super::table::{OPTIONS, position};
use etcd_base::secrets::{CONCEALED, file_name, without_secrets};

impl Opt {
    /// Whether values have a password or a token in them.
    pub(super) fn has_secret(&self) -> bool {
        self.concealed("user:password") != "user:password"
    }

    /// The text of a value without its secrets.
    pub fn concealed(&self, text: &str) -> String {
        match self.name {
            "discovery-password" | "discovery-auth-token" => secret(text),
            "discovery-user" => without_password(text),
            // It may lack the scheme by which URLs are recognized.
            "discovery-proxy" if !text.contains("://") => {
                without_secrets(&format!("http://{text}")).replacen("http://", "", 1)
            }
            "auth-token" => without_key(text),
            _ => without_secrets(text).into_owned(),
        }
    }
}

/// What is shown for a secret; empty if there is none.
pub fn secret(text: &str) -> String {
    if text.is_empty() {
        String::new()
    } else {
        CONCEALED.to_owned()
    }
}

/// `user:password` without the password.
pub fn without_password(user: &str) -> String {
    match user.split_once(':') {
        Some((user, _)) => format!("{user}:{CONCEALED}"),
        None => user.to_owned(),
    }
}

/// The type of authentication tokens and its options. The keys in them are files, but some write
/// the key itself.
fn without_key(text: &str) -> String {
    let shown = text.split(',').map(|option| match option.split_once('=') {
        Some((name @ ("sign-method" | "ttl"), value)) => format!("{name}={value}"),
        Some((name, value)) => format!("{name}={}", file_name(value)),
        None if ["simple", "jwt"].contains(&option) => option.to_owned(),
        // Some take the option for a token.
        None => secret(option),
    });
    shown.collect::<Vec<_>>().join(",")
}

/// The command line of this process without the secrets in it, which `ps` shows to users of this
/// host alone.
pub fn command_line() -> Vec<String> {
    concealed_words(&super::process::sources().words)
}

/// A command line without the secrets in it.
pub(super) fn concealed_words(words: &[String]) -> Vec<String> {
    let mut shown = Vec::with_capacity(words.len());
    // The flag whose value is the next word.
    let mut open: Option<&Opt> = None;
    // What follows a secret may belong to it.
    let mut is_in_secret = false;
    for word in words {
        if let Some(option) = open.take() {
            shown.push(option.concealed(word));
            continue;
        }
        if is_in_secret && !word.starts_with('-') {
            shown.push(secret(word));
            continue;
        }
        let flag = word.strip_prefix('-').unwrap_or_default();
        let flag = flag.strip_prefix('-').unwrap_or(flag);
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };
        let option = position(name).map(|at| &OPTIONS[at]);
        is_in_secret = option.is_some_and(Opt::has_secret);
        shown.push(match (option, value) {
            (Some(option), Some(value)) => {
                let before = &word[..word.len() - value.len()];
                format!("{before}{}", option.concealed(value))
            }
            (option, _) => {
                open = option.filter(|option| !option.kind.is_bool());
                without_secrets(word).into_owned()
            }
        });
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_the_auth_token_option_is_redacted() {
        let shown = |text| OPTIONS[position("auth-token").unwrap()].concealed(text);
        for text in [
            "simple",
            "jwt,sign-method=ES256,priv-key=/etc/etcd/pki/jwt.key,ttl=5m",
        ] {
            assert_eq!(shown(text), text);
        }
        assert_eq!(
            shown("jwt,sign-method=HS256,priv-key=c2VjcmV0,secret=hunter2"),
            "jwt,sign-method=HS256,priv-key=***,secret=***"
        );
        assert_eq!(shown("hunter2"), "***");
    }

    #[test]
    fn a_command_line_is_shown_without_its_secrets() {
        let line = "etcd --name a --discovery-user=bob:hunter2 -discovery-password hunter2 --pre-vote x \
                    --discovery-auth-token=hunter2 --discovery-user bob --name=b --discovery-password = hunter2";
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let shown = "etcd --name a --discovery-user=bob:*** -discovery-password *** --pre-vote x \
                     --discovery-auth-token=*** --discovery-user bob --name=b --discovery-password *** ***";
        assert_eq!(concealed_words(&words).join(" "), shown);
    }
}
