//! The flags of all commands that write a plan.

use super::plan::RestorePolicy;
use crate::past;
use etcd_base::go::quote;
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Flags};

pub(super) const EXPIRED_LEASES: Flag = Flag::text(
    "expired-leases",
    "keys whose lease no longer exists: skip, or detach to write them as permanent keys (default: skip them and fail)",
)
.offering(&["skip", "detach"]);
pub(super) const CONTROLLERS_STOPPED: Flag = Flag::bool(
    "controllers-stopped",
    "confirm that kube-controller-manager is stopped, if its Lease cannot be taken",
);
pub(super) const ALLOW_DUPLICATE: Flag = Flag::list(
    "allow-duplicate",
    "node ports and cluster IPs that Kubernetes services may share",
);
pub(super) const ALLOW_CLAIM: Flag = Flag::list(
    "allow-claim",
    "Kubernetes volume claims, as NAMESPACE/NAME, that may be deleted or lose their volumes",
);
pub(super) const ALLOW_ENCRYPTION_KEY: Flag = Flag::list(
    "allow-encryption-key",
    "names of encryption keys that kube-apiserver has, although no current object uses them",
);
pub(super) const DIFF: Flag =
    Flag::bool("diff", "show the values in the plan, which may be secrets");
pub(super) const DRY_RUN: Flag = Flag::bool("dry-run", "show the plan and write nothing");
pub(super) const YES: Flag = Flag::bool("yes", "do not prompt for confirmation");

pub(super) struct WriteOptions {
    pub(super) policy: RestorePolicy,
    /// Whether the user has agreed to leave out keys whose lease is gone.
    pub(super) accepts_skipped: bool,
    pub(super) are_controllers_stopped: bool,
    pub(super) allowed_duplicates: Vec<String>,
    pub(super) allowed_claims: Vec<String>,
    pub(super) allowed_keys: Vec<String>,
    pub(super) is_dry_run: bool,
    pub(super) is_confirmed: bool,
}

impl WriteOptions {
    pub(super) fn read(flags: &Flags, deletes_newer: bool) -> Result<Self, Failure> {
        let leases = flags.text(EXPIRED_LEASES.name);
        if flags.is_given(EXPIRED_LEASES.name) && !EXPIRED_LEASES.values.contains(&leases.as_str())
        {
            let leases = quote(leases);
            return Err(Failure::args(format!(
                "--expired-leases={leases}: choose skip or detach"
            )));
        }
        Ok(Self {
            policy: RestorePolicy {
                deletes_newer,
                detaches: leases == "detach",
                shows_values: flags.bool(DIFF.name),
                registry: past::registry(flags)?,
            },
            accepts_skipped: leases == "skip",
            are_controllers_stopped: flags.bool(CONTROLLERS_STOPPED.name),
            allowed_duplicates: flags.list(ALLOW_DUPLICATE.name),
            allowed_claims: flags.list(ALLOW_CLAIM.name),
            allowed_keys: flags.list(ALLOW_ENCRYPTION_KEY.name),
            is_dry_run: flags.bool(DRY_RUN.name),
            is_confirmed: flags.bool(YES.name),
        })
    }
}
