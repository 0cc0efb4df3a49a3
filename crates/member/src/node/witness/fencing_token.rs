//! The file and the object of a member's fencing token, whose rules are [`Tokens`]. A token also
//! has the record's serial number, which shows the other member if the record has been rolled back.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::error::WitnessError;
use super::location::Location;
use super::object::WitnessObject;
use super::store::ObjectVersion;
use crate::node::settings::Settings;
use etcd_base::disk::{RealDisk, replace_file};
use etcd_base::types::MemberId;
use etcd_witness::{REVOKED_TOKEN, TokenLost, Tokens};

/// How often a running member replaces its token.
pub const FENCING_TOKEN_INTERVAL: Duration = Duration::from_secs(60);
const FILE: &str = "witness.json";

#[derive(Serialize, Deserialize)]
struct SavedTokens {
    /// The name of the object.
    #[serde(rename = "claim")]
    object: String,
    current: Option<String>,
    next: String,
}

/// A fencing token that was valid when it was read.
pub(super) struct Verified(Tokens, Option<ObjectVersion>);

impl Verified {
    pub(super) fn serial(&self) -> u64 {
        self.0.current.as_deref().map_or(0, serial_of)
    }
}

pub(super) struct FencingToken {
    location: Location,
    pub(super) name: String,
    /// The name of the witness's record.
    record: String,
    path: PathBuf,
}

impl FencingToken {
    pub(super) fn new(settings: &Settings, member: MemberId, object: &WitnessObject) -> Self {
        Self {
            location: object.location.clone(),
            name: format!("{}.{member}.claim", object.stem),
            record: object.name.clone(),
            path: settings.member_dir.join(FILE),
        }
    }

    /// Writes nothing, so that it works with a full disk.
    pub(super) async fn verify(&self) -> Result<Verified, WitnessError> {
        let saved = match tokio::fs::read(&self.path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.map_err(|error| self.file_error(error))?),
        };
        let saved = saved.map(|it| serde_json::from_slice::<SavedTokens>(&it));
        let is_corrupt = matches!(saved, Some(Err(_)));
        let tokens = match saved {
            Some(Ok(SavedTokens {
                object,
                current,
                next,
            })) if object == self.name => Tokens { current, next },
            _ => Tokens::default(),
        };
        let (stored, version) = self.read().await?.unzip();
        let url = self.location.url.clone();
        let explained = |lost| match lost {
            TokenLost::Missing => WitnessError::TokenMissing {
                url,
                name: self.name.clone(),
            },
            TokenLost::Revoked => WitnessError::Revoked,
            // No evidence of another copy, so a member that runs alone continues.
            TokenLost::Superseded if is_corrupt => WitnessError::CorruptTokenFile {
                path: self.path.clone(),
            },
            TokenLost::Superseded => WitnessError::TokenSuperseded { url },
        };
        let tokens = tokens.verified(stored.as_deref()).map_err(explained)?;
        Ok(Verified(tokens, version))
    }

    /// Verifies it beside the task that renews it, which may do so between the reads of the file
    /// and of the store.
    pub(super) async fn check(&self) -> Result<(), WitnessError> {
        let verified = match self.verify().await {
            Err(WitnessError::TokenSuperseded { .. }) => self.verify().await,
            verified => verified,
        };
        verified.map(drop)
    }

    /// Returns the serial number in the new token.
    pub(super) async fn renew(
        &self,
        Verified(mut tokens, version): Verified,
        serial: u64,
    ) -> Result<u64, WitnessError> {
        if tokens.needs_next() {
            tokens.next = format!("{serial}-{:032x}", rand::random::<u128>());
            let content = serde_json::to_vec(&SavedTokens {
                object: self.name.clone(),
                current: tokens.current,
                next: tokens.next.clone(),
            });
            let path = self.path.clone();
            let content = content.unwrap_or_default();
            let saved =
                tokio::task::spawn_blocking(move || replace_file(&RealDisk, &path, &content)).await;
            saved
                .unwrap_or_else(|error| Err(io::Error::other(error)))
                .map_err(|error| self.file_error(error))?;
        }
        let name = &self.name;
        let token = tokens.next;
        let written = self.location.put(name, token.clone(), version).await?;
        // The conflict may be with an earlier attempt. Otherwise the next verification shows whose
        // write it was.
        if written.is_none() && self.stored().await? != token {
            return Err(WitnessError::TokenContended {
                url: self.location.url.clone(),
                name: name.clone(),
            });
        }
        Ok(serial_of(&token))
    }

    async fn read(&self) -> Result<Option<(String, ObjectVersion)>, WitnessError> {
        let found = self.location.get_beside(&self.name, &self.record).await?;
        match found.map(|(token, version)| (String::from_utf8_lossy(&token).into_owned(), version))
        {
            // A proxy's maintenance page is no evidence of another copy.
            Some((text, _)) if !is_token(&text) => Err(WitnessError::NotAToken {
                url: self.location.url.clone(),
                name: self.name.clone(),
            }),
            found => Ok(found),
        }
    }

    /// The stored token; empty: there is none.
    pub(super) async fn stored(&self) -> Result<String, WitnessError> {
        Ok(self.read().await?.unzip().0.unwrap_or_default())
    }

    /// The serial number in the stored token.
    pub(super) async fn serial(&self) -> Result<u64, WitnessError> {
        Ok(serial_of(&self.stored().await?))
    }

    /// Revokes another member's token, unless it has been renewed since it had this value.
    pub(super) async fn revoke(&self, token: &str) -> Result<(), WitnessError> {
        let (stored, version) = self.read().await?.unzip();
        if stored.unwrap_or_default() == token {
            // A conflict may be with an earlier attempt.
            let written = self
                .location
                .put(&self.name, REVOKED_TOKEN, version)
                .await?;
            if written.is_some() || self.stored().await? == REVOKED_TOKEN {
                return Ok(());
            }
        }
        Err(WitnessError::StillInUse)
    }

    fn file_error(&self, error: io::Error) -> WitnessError {
        WitnessError::TokenFile {
            path: self.path.clone(),
            source: Arc::new(error),
        }
    }
}

fn is_token(text: &str) -> bool {
    text == REVOKED_TOKEN
        || text.len() >= 32 && text.chars().all(|it| it.is_ascii_hexdigit() || it == '-')
}

fn serial_of(token: &str) -> u64 {
    token
        .split_once('-')
        .and_then(|(it, _)| it.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_web_page_is_no_token() {
        let token = format!("7-{:032x}", 9);
        let texts = [
            &token,
            &token[2..],
            REVOKED_TOKEN,
            "",
            "503",
            "<html><body>We will be back soon</body></html>",
        ];
        assert_eq!(texts.map(is_token), [true, true, true, false, false, false]);
    }
}
