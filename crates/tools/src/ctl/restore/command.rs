//! `restore`: its flags, and the plan that they ask for.

use super::options::{self, WriteOptions};
use super::plan::{RestorePlan, RestorePolicy};
use super::undelete::Deletion;
use super::{dialog, state, undelete, undo};
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY};
use crate::past::{
    self, Connected, Interruption, Location, PastSource, REGISTRY, Registry, SNAPSHOT, Selection,
    Selector, non_empty,
};
use crate::progress;
use crate::recovery_flags::{ACCEPT_EARLIER, AT, FROM, REVISION, TIMELINE};
use etcd_archive::{Period, Target};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Flags, Invocation};

const NAMESPACE: &str = "kubernetes-namespace";
const DELETE_NEWER: &str = "delete-newer";

pub(in crate::ctl) static COMMAND: Command = Command {
    name: "restore",
    usage: "(--undelete <key> | --prefix <prefix> (--undo <from>..<to> | --at <time> | --revision <revision>)) [options]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Restores keys of a running cluster to an earlier state",
    long: "Restores keys of a running cluster to an earlier state, taken from the cluster's own history, from
an archive (--from) or from a snapshot file. Shows the plan first and writes only when confirmed.
Keys that change in the meantime are reported, not overwritten. An interrupted restore can be run
again. `etcdctl history` lists the changes that can be undone.",
    examples: "  etcdctl restore --undelete /registry/namespaces/team3 --from s3://backups/etcd
  etcdctl restore --prefix /app/ --undo 4711..4720 --diff
  etcdctl restore --prefix /app/ --at \"2026-12-23 10:15:30\"
  etcdctl restore --kubernetes-namespace team3 --snapshot etcd.db",
    flags: &[
        Flag::text("prefix", "restore the keys with this prefix; may be repeated"),
        // `--key` is the global flag for the client certificate's key.
        Flag::text("exact-key", "restore this key only; may be repeated"),
        Flag::text(NAMESPACE, "restore this Kubernetes namespace with its objects, except events and leases"),
        Flag::text(
            "undelete",
            "restore this key, or this Kubernetes object with its dependents, as before its last deletion, or the last up to --revision",
        ),
        Flag::text(
            "undo",
            "revert the changes of the period FROM..TO, in times or revisions, with both ends included",
        ),
        AT,
        REVISION,
        FROM,
        TIMELINE,
        ACCEPT_EARLIER,
        IDENTITY,
        ALLOW_UNENCRYPTED,
        SNAPSHOT,
        Flag::bool(DELETE_NEWER, "delete keys that did not exist at the recovery target"),
        options::EXPIRED_LEASES,
        REGISTRY,
        options::CONTROLLERS_STOPPED,
        options::ALLOW_CLAIM,
        options::ALLOW_DUPLICATE,
        options::ALLOW_ENCRYPTION_KEY,
        options::DIFF,
        options::DRY_RUN,
        options::YES,
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

/// What to bring back.
enum Goal {
    State(Target, Chosen),
    Undo(Period, Chosen),
    Undelete(Deletion),
}

struct Chosen {
    selection: Selection,
    /// Narrows the selection, which is all of Kubernetes' prefix.
    namespace: Option<String>,
}

async fn run(invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(
        ..=0,
        "restore takes no arguments: select keys with --prefix or --exact-key",
    )?;
    let flags = &invocation.flags;
    let deletes_newer = flags.bool(DELETE_NEWER) || flags.is_given("undo");
    let options = WriteOptions::read(flags, deletes_newer)?;
    let location = Location::of(flags)?;
    let goal = goal(&invocation, &location, &options.policy.registry)?;
    dialog::run(invocation, &options, async |invocation, cluster| {
        let connect = async || Ok(cluster.clone());
        let source = PastSource::open(invocation, &location, Interruption::Handled, connect);
        plan(&source.await?, cluster, &goal, &options.policy).await
    })
    .await
}

async fn plan(
    source: &PastSource,
    cluster: &Connected,
    goal: &Goal,

    policy: &RestorePolicy,
) -> Result<RestorePlan, Failure> {
    let history = PastSource::Cluster(cluster.clone());
    let sources = (
        source,
        (!matches!(source, PastSource::Cluster(_))).then_some(&history),
    );
    match goal {
        Goal::State(
            target,
            Chosen {
                selection,
                namespace,
            },
        ) => {
            let ranges = Vec::from_iter(selection.selectors.iter().map(Selector::request));
            let past = source.state(*target, &ranges, REVISION.name).await?;
            let _shown = progress::spinner("comparing");
            match namespace {
                Some(name) => {
                    state::plan_namespace(&past, past.origin(), cluster, name, policy).await
                }
                None => state::plan(&past, past.origin(), cluster, selection, policy).await,
            }
        }
        Goal::Undo(
            period,
            Chosen {
                selection,
                namespace,
            },
        ) => {
            let _shown = progress::spinner("reading the changes");
            undo::plan(
                sources,
                cluster,
                (selection, namespace.as_deref()),
                *period,
                policy,
            )
            .await
        }
        Goal::Undelete(deletion) => {
            let _shown = progress::spinner("looking for the deletion");
            undelete::plan(sources, cluster, deletion, policy).await
        }
    }
}

fn goal(
    invocation: &Invocation,
    location: &Location,
    registry: &Registry,
) -> Result<Goal, Failure> {
    let flags = &invocation.flags;
    let revision = i64::try_from(flags.uint(REVISION.name)).unwrap_or(0);
    let target = past::point(flags, (REVISION.name, revision))?;
    if let Some(key) = non_empty(flags, "undelete")? {
        let others = [
            "prefix",
            "exact-key",
            NAMESPACE,
            "undo",
            AT.name,
            ACCEPT_EARLIER.name,
            DELETE_NEWER,
        ];
        exclude(flags, "undelete", &others)?;
        if occurrences(invocation)?
            .iter()
            .filter(|it| it.is_given("undelete"))
            .count()
            > 1
        {
            return Err(Failure::args("undelete one key at a time, or use --undo"));
        }
        let (key, by_revision) = (
            key.into(),
            flags.is_given(REVISION.name).then_some(revision),
        );
        return Ok(Goal::Undelete(Deletion { key, by_revision }));
    }
    let chosen = chosen(invocation, registry)?;
    if non_empty(flags, "undo")?.is_some() {
        exclude(
            flags,
            "undo",
            &[AT.name, REVISION.name, ACCEPT_EARLIER.name, DELETE_NEWER],
        )?;
        if occurrences(invocation)?
            .iter()
            .filter(|it| it.is_given("undo"))
            .count()
            > 1
        {
            return Err(Failure::args("undo one period at a time"));
        }
        return Ok(Goal::Undo(period(&flags.text("undo"))?, chosen));
    }

    match target {
        // The latest state is the one with the accident.
        Target::Latest if !matches!(location, Location::Snapshot(_)) => Err(Failure::args(
            "specify a recovery target with --at or --revision, or a period with --undo",
        )),
        target => Ok(Goal::State(target, chosen)),
    }
}

fn exclude(flags: &Flags, name: &str, others: &[&str]) -> Result<(), Failure> {
    match others.iter().find(|other| flags.is_given(other)) {
        Some(other) => Err(Failure::args(format!(
            "--{name} cannot be combined with --{other}"
        ))),
        None => Ok(()),
    }
}

fn period(text: &str) -> Result<Period, Failure> {
    let ends = text.split_once("..");
    let Some((from, to)) =
        ends.filter(|(from, to)| !from.trim().is_empty() && !to.trim().is_empty())
    else {
        return Err(Failure::args(
            "--undo needs both ends of a period, as in 4711..4711 or \"2026-12-23 10:15:30..now\"",
        ));
    };
    let (since, until) = (past::moment("undo", from)?, past::period_end("undo", to)?);
    past::period(Some(since), Some(until))
}

/// Parses the command line again, flag by flag: list flags would split keys at commas, and text
/// flags keep one value.
fn occurrences(invocation: &Invocation) -> Result<Vec<Flags>, Failure> {
    let (mut rest, mut found) = (invocation.argv.get(1..).unwrap_or_default(), Vec::new());
    while !rest.is_empty() {
        let mut flags = invocation.path.flags();
        // A flag that fails alone takes the next word as its value.
        let words = if flags.parse(&rest[..1]).is_ok() {
            1
        } else {
            2
        };
        let (flag, others) = rest.split_at(words.min(rest.len()));
        flags.parse(flag).map_err(Failure::args)?;
        found.push(flags);
        rest = others;
    }
    Ok(found)
}

fn chosen(invocation: &Invocation, registry: &Registry) -> Result<Chosen, Failure> {
    let (mut selectors, mut namespaces) = (Vec::new(), Vec::new());
    for flags in occurrences(invocation)? {
        selectors.extend(non_empty(&flags, "prefix")?.map(Selector::prefix));
        selectors.extend(non_empty(&flags, "exact-key")?.map(Selector::exact));
        namespaces.extend(non_empty(&flags, NAMESPACE)?.map(|_| flags.text(NAMESPACE)));
    }
    let rejected = |message: &str| Err(Failure::args(message));
    match (namespaces.len(), selectors.len()) {
        (0, 0) => return rejected("select the keys to restore with --prefix or --exact-key"),
        (0, _) => {}
        (1, 0) => selectors.push(Selector::prefix(registry.0.clone())),
        (1, _) => {
            return rejected(
                "--kubernetes-namespace cannot be combined with --prefix or --exact-key: restore the other keys with a second command",
            );
        }
        _ => return rejected("restore one Kubernetes namespace at a time"),
    }
    Ok(Chosen {
        selection: Selection::new(selectors, registry),
        namespace: namespaces.pop(),
    })
}
