//! Decides whether `etcd cluster restore` replaces the member's data. A pure function of the facts;
//! ADR 51 has the rules.

use jiff::Timestamp;

use super::members::members_of;
use crate::arguments::Restore;
use crate::host::restore_journal::{Phase, Progress, RestoredState};

/// For this long after a restore, the same relative time is taken for a repetition of that command.
const RELATIVE_TIME_SECONDS: i64 = 3600;

/// The kind of restore target that the arguments name.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Wanted {
    Latest,
    Time(Timestamp),
    /// A file, a revision or an index.
    Fixed,
}

/// A restore in this host's journal.
#[derive(Clone)]
pub(crate) struct Earlier {
    pub(crate) progress: Progress,
    /// Whether the earlier restore had this command's source and target, as they were typed.
    pub(crate) has_same_arguments: bool,
    /// The time that this command's `--at`, which may be relative, meant during the earlier
    /// restore.
    pub(crate) named_time: Option<Timestamp>,
}

#[derive(Clone)]
pub(crate) struct Facts<'a> {
    pub(crate) options: &'a Restore,
    pub(crate) wanted: Wanted,
    pub(crate) now: i64,
    /// The restore that the member's data comes from.
    pub(crate) completed: Option<Earlier>,
    /// A restore that was interrupted or abandoned.
    pub(crate) unfinished: Option<Earlier>,
    /// Whether the data that the unfinished restore has created still exists and is current.
    pub(crate) is_resumable: bool,
    pub(crate) has_others: bool,
    pub(crate) are_others_stopped: bool,
    /// The state that the source has for the target, after [`RestoreVerdict::LookUp`].
    pub(crate) state: Option<RestoredState>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum RestoreVerdict {
    /// Continue with the data of the unfinished restore.
    Resume,
    /// The member runs on that state already: keep its data.
    Repeat,
    /// Find the state in the source, and decide again. A given time is the unfinished restore's
    /// target, and replaces this command's.
    LookUp(Option<Timestamp>),
    New,
    /// A repetition that would leave the other members stopped, because the completed restore
    /// printed no command for them.
    RejectStoppedOthers,
    /// The arguments repeat the completed restore, but `--at` now means another time. The value is
    /// the time that was restored.
    RejectMovedTime(Timestamp),
}

pub(crate) fn decide(facts: &Facts<'_>) -> RestoreVerdict {
    let options = facts.options;
    let is_recent = |earlier: &Earlier| facts.now - earlier.progress.time < RELATIVE_TIME_SECONDS;
    let mut wanted = facts.wanted;

    let is_same_command =
        |it: &&Earlier| it.has_same_arguments && has_options_of(options, &it.progress);
    if let Some(unfinished) = facts.unfinished.as_ref().filter(is_same_command) {
        let former = moved_from(unfinished, wanted);
        let has_target_moved =
            former.is_some() || wanted == Wanted::Latest && facts.completed.is_some();
        if !has_target_moved || is_recent(unfinished) {
            if facts.is_resumable && !needs_other_data(options, &unfinished.progress) {
                return RestoreVerdict::Resume;
            }
            wanted = former.map_or(wanted, Wanted::Time);
        }
    }

    let may_repeat = |it: &&Earlier| {
        let sheds_others = options.alone && !it.progress.alone && facts.has_others;
        !options.again && !sheds_others && has_options_of(options, &it.progress)
    };
    if let Some(completed) = facts.completed.as_ref().filter(may_repeat) {
        let (progress, has_token) = (&completed.progress, options.initial_cluster_token.is_some());
        let former = moved_from(completed, wanted);
        let is_own_printed_command = has_token && progress.is_first;
        // Comparing the arguments needs no archive, whose retention may have removed the target
        // since.
        let names_same_state =
            completed.has_same_arguments && former.is_none() && wanted != Wanted::Latest;
        let found_same_state = progress
            .details
            .as_ref()
            .is_some_and(|it| Some(&it.state) == facts.state.as_ref());
        if is_own_printed_command || names_same_state || found_same_state {
            let strands_others = !has_token
                && progress.command.is_none()
                && facts.has_others
                && facts.are_others_stopped;
            return if strands_others {
                RestoreVerdict::RejectStoppedOthers
            } else {
                RestoreVerdict::Repeat
            };
        }
        if let Some(former) =
            former.filter(|_| completed.has_same_arguments && is_recent(completed))
        {
            return RestoreVerdict::RejectMovedTime(former);
        }
    }

    match (&facts.state, wanted) {
        (Some(_), _) => RestoreVerdict::New,
        (None, Wanted::Time(time)) if wanted != facts.wanted => RestoreVerdict::LookUp(Some(time)),
        (None, _) => RestoreVerdict::LookUp(None),
    }
}

/// The time that `--at` named for an earlier restore, if it names another one now.
fn moved_from(earlier: &Earlier, wanted: Wanted) -> Option<Timestamp> {
    let Wanted::Time(time) = wanted else {
        return None;
    };
    earlier
        .named_time
        .filter(|it| it.as_millisecond() != time.as_millisecond())
}

/// Whether the options ask for other data than an unfinished restore has created. Except for
/// `--again`, changed options count only while the old data is in place.
fn needs_other_data(options: &Restore, earlier: &Progress) -> bool {
    let details = earlier.details.as_ref();
    let differs = earlier.alone != options.alone
        || earlier.is_first == options.initial_cluster_token.is_some()
        || details.is_some_and(|details| details.bump_revision != options.bump_revision);
    options.again && details.is_none_or(|details| !details.again)
        || earlier.phase == Phase::Staged && differs
}

/// Whether the options other than the source ask for nothing that an earlier restore has not done.
fn has_options_of(options: &Restore, earlier: &Progress) -> bool {
    let members = |cluster: &str| {
        let mut members = members_of(cluster).unwrap_or_default();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        members
    };
    let (token, restored) = (
        options.initial_cluster_token.as_ref(),
        members(&earlier.cluster),
    );
    let bump = earlier
        .details
        .as_ref()
        .and_then(|details| details.bump_revision);
    token.map_or(!earlier.is_short() || options.accept_earlier, |token| {
        *token == earlier.token
    }) && options
        .initial_cluster
        .as_ref()
        .is_none_or(|cluster| members(cluster) == restored)
        && (!options.alone || restored.len() == 1)
        && (token.is_none() || bump.is_none() || bump == options.bump_revision)
}

#[cfg(test)]
mod tests {
    use super::RestoreVerdict::{
        LookUp, New, RejectMovedTime, RejectStoppedOthers, Repeat, Resume,
    };
    use super::*;
    use crate::host::restore_journal::RestoredAccess;
    use crate::host::restore_journal::{Details, Point};

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn state(revision: i64) -> RestoredState {
        RestoredState::Archived {
            timeline: "a-0".to_owned(),
            point: Point::Revision(revision),
        }
    }

    fn earlier(phase: Phase) -> Earlier {
        let details = Details {
            access: RestoredAccess::default(),
            state: state(5),
            bump_revision: None,
            again: false,
            is_short: false,
            predecessors: Vec::new(),
            last_entry: None,
        };
        let progress = Progress {
            source: Vec::new(),
            sha256: None,
            alone: false,
            token: "t".to_owned(),
            is_first: true,
            cluster: "a=http://a:1,b=http://b:1".to_owned(),
            units: Vec::new(),
            phase,
            command: Some("printed".to_owned()),
            time: 0,
            details: Some(details),
            previous: None,
        };
        Earlier {
            progress,
            has_same_arguments: true,
            named_time: Some(at(1)),
        }
    }

    fn verdict(flags: &str, circumstances: &str) -> RestoreVerdict {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            options: Restore,
        }
        let words = ["restore", "--from=x"]
            .into_iter()
            .chain(flags.split_whitespace());
        let options = <Line as clap::Parser>::try_parse_from(words)
            .unwrap()
            .options;
        let mut facts = Facts {
            options: &options,
            wanted: Wanted::Fixed,
            now: 10,
            completed: None,
            unfinished: None,
            is_resumable: true,
            has_others: true,
            are_others_stopped: false,
            state: None,
        };
        for word in circumstances.split_whitespace() {
            let last = facts.unfinished.as_mut().or(facts.completed.as_mut());
            match word {
                "done" => facts.completed = Some(earlier(Phase::Done)),
                "staged" => facts.unfinished = Some(earlier(Phase::Staged)),
                "vacated" => facts.unfinished = Some(earlier(Phase::Vacated)),
                "respelled" => last.unwrap().has_same_arguments = false,
                "follower" => last.unwrap().progress.is_first = false,
                "unprinted" => last.unwrap().progress.command = None,
                "short" => last.unwrap().progress.details.as_mut().unwrap().is_short = true,
                "outdated" => facts.is_resumable = false,
                "stopped" => facts.are_others_stopped = true,
                "old" => facts.now = RELATIVE_TIME_SECONDS,
                "latest" => facts.wanted = Wanted::Latest,
                "same-time" => facts.wanted = Wanted::Time(at(1)),
                "moved-time" => facts.wanted = Wanted::Time(at(2)),
                "same-state" => facts.state = Some(state(5)),
                "other-state" => facts.state = Some(state(6)),
                _ => panic!("{word}"),
            }
        }
        decide(&facts)
    }

    #[test]
    fn each_situation_has_its_verdict() {
        let printed =
            "--initial-cluster=a=http://a:1,b=http://b:1 --bump-revision=7 --initial-cluster-token";
        let (own, other) = (&*format!("{printed}=t"), &*format!("{printed}=u"));
        for (flags, circumstances, expected) in [
            ("", "", LookUp(None)),
            ("", "other-state", New),
            ("", "done", Repeat),
            ("", "done same-time old", Repeat),
            ("", "done respelled", LookUp(None)),
            ("", "done respelled same-state", Repeat),
            ("", "done respelled other-state", New),
            ("", "done latest", LookUp(None)),
            ("", "done latest same-state", Repeat),
            ("", "done latest other-state", New),
            ("", "done moved-time", RejectMovedTime(at(1))),
            ("", "done moved-time old other-state", New),
            ("", "done stopped", Repeat),
            ("", "done unprinted", Repeat),
            ("", "done unprinted stopped", RejectStoppedOthers),
            ("", "done short same-state", New),
            ("--accept-earlier", "done short", Repeat),
            ("--again", "done same-state", New),
            ("--alone", "done same-state", New),
            (own, "done respelled", Repeat),
            (own, "done follower unprinted stopped", Repeat),
            (other, "done same-state", New),
            ("", "staged", Resume),
            ("", "staged old", Resume),
            ("", "staged outdated", LookUp(None)),
            ("", "staged respelled", LookUp(None)),
            ("", "staged moved-time", Resume),
            ("", "staged moved-time outdated", LookUp(Some(at(1)))),
            ("", "staged moved-time old", LookUp(None)),
            ("", "staged latest old", Resume),
            ("", "done staged latest old", LookUp(None)),
            ("--again", "staged", LookUp(None)),
            ("--bump-revision=9", "staged", LookUp(None)),
            ("--bump-revision=9", "vacated", Resume),
        ] {
            assert_eq!(
                verdict(flags, circumstances),
                expected,
                "{flags}: {circumstances}"
            );
        }
    }
}
