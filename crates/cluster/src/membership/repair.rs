//! `etcd cluster repair`: repairs the host's configuration (`repair_host`), then has the member's
//! next start repair corrupt data.
//!
//! The member does the latter with its own peer credentials, so it works on any cluster, with or
//! without the PKI.

use std::path::PathBuf;

use super::leave::LeavePlan;
use super::repair_host::HostRepair;
use super::{leave, repair_host};
use crate::arguments::Repair;
use crate::data;
use crate::host::service::{self, MEMBER};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::plan::{Plan, Steps, execute};
use crate::settings::member::prepare_start;
use etcd_base::disk::{RealDisk, create_dir_all};
use etcd_config::Config;
use etcd_member::node::{RepairKind, RepairRequest, diagnose, others_can_repair};
use etcd_storage::wal;

pub(crate) enum RepairPlan {
    Clone(Box<LeavePlan>),
    Member(Option<Box<HostRepair>>, Option<DataRepair>),
    /// Without a working PKI, the others cannot be asked whether they can repair the data, so that
    /// is planned afterwards.
    PkiFirst {
        of_host: Box<HostRepair>,
        replace: bool,
    },
}

pub(crate) struct DataRepair {
    member_dir: PathBuf,
    /// Whether the member gets a new ID, instead of only a new database.
    replace: bool,
}

pub(crate) async fn plan(host: &Host, options: Repair) -> Outcome<RepairPlan> {
    if let Some(address) = host.original().await {
        host.report.field("repair", "clone");
        host.report.line(format_args!("This host is a clone of the member at {address}. To add it to the cluster, run etcd cluster join afterwards."));
        return Ok(RepairPlan::Clone(Box::new(
            Box::pin(leave::plan(host, true)).await?,
        )));
    }
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    // Before the data is examined, because the file may also hide the data directory.
    if host.store.directory().exists()
        && config.peer_tls.cert_file.is_none()
        && !config.peer_tls.auto_tls
    {
        repair_host::reject_yaml(&config)?;
    }
    let has_cluster = host.store.directory().exists() || config.settings.is_set("initial-cluster");
    if !has_cluster && !config.member.member_dir().exists() && !options.replace {
        host.report
            .line("This host has no data, and is not set up as a member of a cluster.");
        return Ok(RepairPlan::Member(None, None));
    }
    let is_replacing = matches!(
        RepairRequest::load(&RealDisk, &config.member.member_dir()),
        Ok(Some(RepairRequest::Replacement(_)))
    );
    if let (Ok(Some(stored)), Ok(peers), false) = (
        data::stored(&config),
        PeerPorts::new(host, &config),
        is_replacing,
    ) {
        Box::pin(peers.require_membership(&stored)).await?;
        let is_needed = stored.membership.voters().count()
            + usize::from(stored.membership.witness().is_some())
            < 3
            && stored
                .membership
                .voters()
                .any(|it| it.id == stored.member_id.0);
        if options.replace && is_needed {
            return Err("one of fewer than three voters cannot be replaced, because its removal needs its own vote: add a member first, \
                        or run etcd cluster recover on the other one"
                .into());
        }
    }
    let mut of_host = Box::pin(repair_host::plan(host, &options))
        .await?
        .map(Box::new);
    if let Some(of_host) = of_host.take_if(|of_host| of_host.repairs_pki()) {
        return Ok(RepairPlan::PkiFirst {
            of_host,
            replace: options.replace,
        });
    }
    let of_data = plan_data(host, &config, options.replace).await?;
    Ok(RepairPlan::Member(of_host, of_data))
}

impl Plan for RepairPlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let (of_host, of_data) = match self {
            Self::Clone(leave) => return leave.list(host, steps),
            Self::PkiFirst { of_host, replace } => {
                let mut data_steps = Steps::new(host);
                data_steps.conclude(execute(host, async {
                    let config = host.service_config()?.config;
                    Ok(Self::Member(
                        None,
                        plan_data(host, &config, *replace).await?,
                    ))
                }));
                return of_host.list_around(data_steps, steps);
            }
            Self::Member(of_host, of_data) => (of_host, of_data),
        };
        let mut data_steps = Steps::new(host);
        if let Some(of_data) = of_data {
            of_data.list(host, &mut data_steps)?;
        }
        match of_host {
            Some(of_host) => of_host.list_around(data_steps, steps),
            None => Ok(steps.append(data_steps)),
        }
    }
}

async fn plan_data(host: &Host, config: &Config, replace: bool) -> Outcome<Option<DataRepair>> {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let request = RepairRequest::load(&RealDisk, &member_dir);
    let is_resumed = matches!(request, Ok(Some(RepairRequest::Replacement(_))));
    let found = match (is_resumed, replace) {
        (true, _) => Some((
            RepairKind::Member,
            "an earlier replacement is unfinished".to_owned(),
        )),
        (_, true) => Some((RepairKind::Member, "--replace was given".to_owned())),
        _ => diagnose(&member_dir, &wal_dir)?,
    };
    host.report
        .field("repair", found.as_ref().map(|(kind, _)| kind.name()));
    let Some((kind, reason)) = found else {
        host.report.line(if service::is_ready(MEMBER).await? {
            "No disk damage is known. etcdctl scrub checks a running member thoroughly."
        } else {
            "No disk damage was found."
        });
        return Ok(None);
    };
    host.report.field("reason", &*reason);
    host.report.line(format!("Needs repair: {reason}."));
    if !is_resumed && service::is_ready(MEMBER).await? {
        require_repair_benefit(host, config, kind == RepairKind::Member && !replace).await?;
    }
    let replace = kind == RepairKind::Member;
    Ok(Some(DataRepair {
        member_dir,
        replace,
    }))
}

impl Plan for DataRepair {
    fn list<'a>(&'a self, _: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let (member_dir, replace) = (&self.member_dir, self.replace);
        steps.await_turn();
        steps.stop_member();
        steps.then(prepare_start(steps.host));
        let step = if replace {
            "have the next start set the data aside, and rejoin under a new ID"
        } else {
            "have the next start set the database aside, and rebuild it"
        };
        let request = async move {
            // The member may have begun a replacement since the diagnosis, and that request must
            // not be overwritten.
            if !matches!(
                RepairRequest::load(&RealDisk, member_dir),
                Ok(Some(RepairRequest::Replacement(_)))
            ) {
                create_dir_all(&RealDisk, member_dir)?;
                RepairRequest::Manual { replace }.save(&RealDisk, member_dir)?;
            }
            Ok(())
        };
        steps.change(step, request);
        steps.start_member();
        steps.wait_for(MEMBER);
        steps.confirm("The member is repaired.");
        if replace {
            steps.note("a voter rejoins as a learner, and is promoted when it has caught up");
        }
        steps.note("check the disk, then remove the files named *.damaged-*");
        Ok(())
    }
}

/// Fails unless a member that serves clients gains from being stopped.
async fn require_repair_benefit(host: &Host, config: &Config, is_log_corrupt: bool) -> Outcome {
    if is_log_corrupt {
        let text = "a running member repairs its WAL without a restart, unless ETCD_AUTO_REPAIR is off: run etcdctl scrub, or pass --replace";
        return Err(text.into());
    }
    let metadata = wal::metadata(&RealDisk, &config.member.wal_dir())?;
    // With a corrupt log, the members are unknown. The replacement makes its own checks.
    let Ok(Some(stored)) = data::stored(config) else {
        return Ok(());
    };
    let problem = match others_can_repair(PeerPorts::new(host, config)?.http, &stored, metadata)
        .await
    {
        (true, true) => return Ok(()),
        (false, true) => {
            "the other members have no quorum without this one. To repair it anyway, run systemctl stop etcd.socket etcd first"
        }
        (_, false) => {
            "no other member can help. If only values are damaged, write or delete their keys and compact; otherwise see \"When no member can help\" in /usr/share/doc/etcd-server/disks.md"
        }
    };
    Err(format!("the member keeps running, because {problem}").into())
}
