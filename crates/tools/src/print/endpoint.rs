//! Output of responses about single endpoints and downgrades.

use super::json::{push_list, push_message, push_value};
use super::{Display, Encoded, Out, Printable, Printed, encode, eprint, fields};
use etcd_base::go::HumanBytes;
use etcd_base::pb::etcdserverpb::{DowngradeResponse, HashKvResponse, StatusResponse};
use etcd_base::pb::schema;
use prost::Message;
use serde::Serialize;

#[derive(Serialize)]
pub(crate) struct EndpointHealth {
    /// The endpoint as given by the user.
    pub endpoint: String,
    #[serde(rename = "health")]
    pub healthy: bool,
    /// Response time; empty: the client could not be created.
    pub took: String,
    /// Empty if healthy.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl Printable for Vec<EndpointHealth> {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        for health in self {
            let (endpoint, took, error) = (&health.endpoint, &health.took, &health.error);
            if health.healthy {
                writeln!(
                    out,
                    "{endpoint} is healthy: successfully committed proposal: took = {took}"
                )?;
            } else {
                // Keeps the order of the two streams on a terminal.
                out.flush()?;
                eprint(format_args!(
                    "{endpoint} is unhealthy: failed to commit proposal: {error}"
                ));
            }
        }
        Ok(())
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        push_list(out, self, push_value)
    }

    fn fields(&self, out: Out<'_>, _: bool) -> Printed {
        for health in self {
            fields::quoted(out, "Endpoint", &health.endpoint)?;
            fields::plain(out, "Health", health.healthy)?;
            fields::plain(out, "Took", &health.took)?;
            fields::plain(out, "Error", &health.error)?;
            writeln!(out)?;
        }
        Ok(())
    }

    fn titles(&self) -> &'static [&'static str] {
        &["endpoint", "health", "took", "error"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let row = |health: &EndpointHealth| {
            let (endpoint, error) = (health.endpoint.clone(), health.error.clone());
            vec![
                endpoint,
                health.healthy.to_string(),
                health.took.clone(),
                error,
            ]
        };
        self.iter().map(row).collect()
    }
}

/// The response of one endpoint.
pub(crate) struct EndpointResponse<R> {
    /// The endpoint as given by the user.
    pub endpoint: String,
    pub response: R,
}

fn responds_with_json<R: Message>(
    out: &mut String,
    responses: &[EndpointResponse<R>],
    name: &str,
    message: &schema::Message,
) -> Printed {
    push_list(out, responses, |out, response| {
        out.push_str("{\"Endpoint\":");
        push_value(out, &response.endpoint)?;
        out.push_str(&format!(",\"{name}\":"));
        push_message(out, message, &response.response.encode_to_vec(), false)?;
        out.push('}');
        Ok(())
    })
}

impl Printable for Vec<EndpointResponse<StatusResponse>> {
    fn json(&self, out: &mut String, _: bool) -> Printed {
        responds_with_json(out, self, "Status", &schema::ETCDSERVERPB_STATUSRESPONSE)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        for EndpointResponse { endpoint, response } in self {
            let downgrade = response.downgrade_info.clone().unwrap_or_default();
            fields::header(out, response.header, hex)?;
            fields::quoted(out, "Version", &response.version)?;
            fields::quoted(out, "StorageVersion", &response.storage_version)?;
            fields::plain(out, "DBSize", response.db_size)?;
            fields::plain(out, "DBSizeInUse", response.db_size_in_use)?;
            fields::plain(out, "DBSizeQuota", response.db_size_quota)?;
            fields::plain(out, "Leader", response.leader)?;
            fields::plain(out, "IsLearner", response.is_learner)?;
            fields::plain(out, "RaftIndex", response.raft_index)?;
            fields::plain(out, "RaftAppliedIndex", response.raft_applied_index)?;
            let errors = response.errors.join(" ");
            fields::plain(out, "Errors", format_args!("[{errors}]"))?;
            fields::quoted(out, "Endpoint", endpoint)?;
            fields::quoted(out, "DowngradeTargetVersion", &downgrade.target_version)?;
            fields::plain(out, "DowngradeEnabled", downgrade.enabled)?;
            writeln!(out)?;
        }
        Ok(())
    }

    fn titles(&self) -> &'static [&'static str] {
        &[
            "endpoint",
            "ID",
            "version",
            "storage version",
            "db size",
            "in use",
            "percentage not in use",
            "quota",
            "is leader",
            "is learner",
            "raft term",
            "raft index",
            "raft applied index",
            "errors",
            "downgrade target version",
            "downgrade enabled",
        ]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let size = |bytes: i64| HumanBytes(bytes as u64).to_string();
        let row = |EndpointResponse { endpoint, response }: &EndpointResponse<StatusResponse>| {
            let member = response.header.unwrap_or_default().member_id;
            let downgrade = response.downgrade_info.clone().unwrap_or_default();
            let used = response.db_size_in_use.saturating_mul(100);
            let used = used.checked_div(response.db_size).unwrap_or_default();
            vec![
                endpoint.clone(),
                format!("{member:x}"),
                response.version.clone(),
                response.storage_version.clone(),
                size(response.db_size),
                size(response.db_size_in_use),
                format!("{}%", 100 - used),
                size(response.db_size_quota),
                (response.leader == member).to_string(),
                response.is_learner.to_string(),
                response.raft_term.to_string(),
                response.raft_index.to_string(),
                response.raft_applied_index.to_string(),
                response.errors.join(", "),
                downgrade.target_version,
                downgrade.enabled.to_string(),
            ]
        };
        self.iter().map(row).collect()
    }
}

impl Printable for Vec<EndpointResponse<HashKvResponse>> {
    fn json(&self, out: &mut String, _: bool) -> Printed {
        responds_with_json(out, self, "HashKV", &schema::ETCDSERVERPB_HASHKVRESPONSE)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        for EndpointResponse { endpoint, response } in self {
            fields::header(out, response.header, hex)?;
            fields::quoted(out, "Endpoint", endpoint)?;
            fields::plain(out, "Hash", response.hash)?;
            fields::plain(out, "HashRevision", response.hash_revision)?;
            writeln!(out)?;
        }
        Ok(())
    }

    fn titles(&self) -> &'static [&'static str] {
        &["endpoint", "hash", "hash_revision"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let row = |EndpointResponse { endpoint, response }: &EndpointResponse<HashKvResponse>| {
            let (hash, revision) = (response.hash, response.hash_revision);
            vec![endpoint.clone(), hash.to_string(), revision.to_string()]
        };
        self.iter().map(row).collect()
    }
}

/// The name of a downgrade action and its response.
impl Printable for (&'static str, DowngradeResponse) {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let (action, DowngradeResponse { version, .. }) = self;
        Ok(writeln!(
            out,
            "Downgrade {action} success, cluster version {version}"
        )?)
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_DOWNGRADERESPONSE, &self.1)
    }
}
