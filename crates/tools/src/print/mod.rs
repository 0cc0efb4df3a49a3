//! Output in five formats.
//!
//! Each response type implements the formats it supports ([`Printable`]). As in etcd, an
//! unsupported format is reported only after the request has been made. Each response is written to
//! standard output in one go.

mod alarm;
mod auth;
mod endpoint;
pub(crate) mod fields;
pub(crate) mod json;
mod kv;
mod lease;
mod member;
mod output;
mod quota;
mod table;
mod txn;
mod usage;
mod watch;

pub(crate) use auth::{RoleGet, UserGet, range};
pub(crate) use endpoint::{EndpointHealth, EndpointResponse};
pub(crate) use json::header_fields;
pub(crate) use lease::Remaining;
pub(crate) use member::MemberChange;
pub(crate) use output::{Out, PrintError, Printed};
pub(crate) use watch::event_type;

use etcd_base::pb::etcdserverpb::{MoveLeaderResponse, ResponseHeader};
use etcd_base::pb::schema;
use etcd_cli::exit::{Failure, code};

use clap::ValueEnum;
use etcd_base::terminal::TextOutput;
pub(crate) use etcd_cli::{emit, eprint, say};
use std::io::Write;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For people and line-based scripts.
    Simple,
    /// One line `"Name" : value` per field.
    Fields,
    /// Go's JSON of the response on one line.
    Json,
    /// The encoded response.
    Protobuf,
    Table,
}

/// Output options of an invocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Display {
    pub format: Format,
    /// Print bytes as `\x61` and IDs in hexadecimal.
    pub hex: bool,
    /// Print no keys.
    pub value_only: bool,
}

/// The type of a response, and its encoding as etcd's client would have it. `None`: there is none.
pub(crate) type Encoded = Option<(&'static schema::Message, Vec<u8>)>;

fn encode(message: &'static schema::Message, response: &impl prost::Message) -> Encoded {
    Some((message, response.encode_to_vec()))
}

/// A response that can be printed. Formats are unsupported unless implemented.
pub(crate) trait Printable {
    /// [`Format::Simple`]
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        for row in self.rows() {
            writeln!(out, "{}", row.join(", "))?;
        }
        Ok(())
    }

    /// Whether [`Self::simple`] has control sequences of its own, and so escapes all names itself.
    fn is_styled(&self) -> bool {
        false
    }

    /// [`Format::Json`] without the line ending.
    fn json(&self, out: &mut String, hex: bool) -> Printed {
        let (message, encoded) = self.encoded().ok_or(PrintError::Unsupported)?;
        json::push_message(out, message, &encoded, hex && self.has_hex_ids())
    }

    /// [`Format::Fields`]
    fn fields(&self, _out: Out<'_>, _hex: bool) -> Printed {
        Err(PrintError::Unsupported)
    }

    /// The columns of [`Format::Table`].
    fn titles(&self) -> &'static [&'static str] {
        &[]
    }

    /// The rows of [`Format::Table`].
    fn rows(&self) -> Vec<Vec<String>> {
        Vec::new()
    }

    /// [`Format::Protobuf`]
    fn encoded(&self) -> Encoded {
        None
    }

    /// Whether `--hex` also applies to IDs in JSON.
    fn has_hex_ids(&self) -> bool {
        false
    }
}

/// A sentence about a request whose response only has a header.
struct Done {
    sentence: Vec<u8>,
    header: Option<ResponseHeader>,
}

impl Printable for Done {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        out.write_all(&self.sentence)?;
        Ok(writeln!(out)?)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)
    }

    fn encoded(&self) -> Encoded {
        // The encoding of all these responses is the same.
        let response = MoveLeaderResponse {
            header: self.header,
        };
        encode(&schema::ETCDSERVERPB_MOVELEADERRESPONSE, &response)
    }
}

impl Display {
    pub(crate) fn show(&self, response: &impl Printable) -> Result<(), Failure> {
        let mut out = TextOutput::lock();
        let printed = match self.format {
            // `--print-value-only` asks for the bytes, also behind `docker exec -t`.
            Format::Simple if response.is_styled() || self.value_only => {
                response.simple(out.unescaped(), self)
            }
            Format::Simple => response.simple(&mut out, self),
            Format::Fields => response.fields(&mut out, self.hex),
            Format::Table => match response.titles() {
                [] => Err(PrintError::Unsupported),
                titles => table::draw(&mut out, titles, &response.rows()),
            },
            Format::Json => {
                let mut line = String::new();
                response.json(&mut line, self.hex).and_then(|()| {
                    line.push('\n');
                    Ok(out.write_all(line.as_bytes())?)
                })
            }
            Format::Protobuf => match response.encoded() {
                Some((_, bytes)) => out.unescaped().write_all(&bytes).map_err(PrintError::from),
                None => Err(PrintError::Unsupported),
            },
        };
        let flushed = out.flush();
        match printed {
            Ok(()) => Ok(flushed?),
            Err(PrintError::Output(error)) => Err(error.into()),
            Err(PrintError::Malformed(error)) => Err(Failure::error(error)),
            Err(PrintError::Unsupported) => Err(self.unsupported()),
        }
    }

    /// Shows that a request has succeeded whose response only has a header.
    pub(crate) fn done(
        &self,
        sentence: impl Into<Vec<u8>>,
        header: Option<ResponseHeader>,
    ) -> Result<(), Failure> {
        let sentence = sentence.into();
        self.show(&Done { sentence, header })
    }

    /// The failure for responses that cannot be printed in this format.
    pub(crate) fn unsupported(&self) -> Failure {
        let format = self.format.to_possible_value().unwrap_or_default();
        let message = format!("{} not supported as output format", format.get_name());
        Failure::new(code::BAD_FEATURE, message)
    }
}
