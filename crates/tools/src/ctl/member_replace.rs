//! `member replace`: replaces a member in the order that preserves quorum.
//!
//! A member that is down is removed first, because the new member would raise the quorum while the
//! old one still counts. A running member is removed last, once the new one has the data and a
//! vote.

use std::time::Duration;

use super::doctor::collect::collect;
use super::member_address::{self, AddressState};
use super::member_change::{check_urls, once_settled, peer_urls, print_start_variables};
use super::member_v2_keys;
use crate::global::GlobalFlags;
use crate::global::Spec;
use crate::print::{Display, Format, MemberChange, eprint, say};
use crate::progress;
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Client, text};

/// Timeout for checking whether a member is up.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between attempts to promote the new member.
const PROMOTE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) static COMMAND: Command = Command {
    name: "replace",
    usage: "<memberID|memberName> <newMemberName> [options]",
    short: "Replaces a member with a new one",
    long: "Replaces a member with a new one without interrupting the cluster.

If the old member is down, it is removed and the new one is added.
If the old member is running, the new one is added as a learner. Once you have started it and it has
caught up, it is promoted, and the old member is removed. If this is interrupted, repeat the command.",
    flags: &[
        Flag::text(
            "peer-urls",
            "peer URLs of the new member, separated by commas",
        ),
        Flag::bool("force", "skip the check of the new peer URLs"),
        Flag::bool("drop-v2-keys", "proceed although the cluster has keys of the v2 API, which a member of this server discards"),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let needed = "member replace needs the old member's ID or name, and the new member's name";
    invocation.takes(2..=2, needed)?;
    let (old, name) = (invocation.text(0), invocation.text(1));
    let given = invocation.flags.text("peer-urls");
    let urls = peer_urls(&given)?;
    check_urls(&urls)?;
    let (spec, display) = invocation.spec().await?;
    // Attempts that come too early are no errors.
    let client = spec.clone().quiet().connect().await?;
    let request = pb::MemberListRequest { linearizable: true };
    let listed = client.member_list(request, invocation.deadline()).await?;
    let members = listed.members;
    let old = find(&members, &old, &name)?;
    let added = added_before(&members, &name, &urls);
    let has_name = |member: &&pb::Member| member.id != old.id && member.name == name;
    if added.is_none()
        && let Some(other) = members.iter().find(has_name)
    {
        return Err(Failure::args(format!(
            "member {:x} is already named {name}; if it has replaced the old one: etcdctl member remove {:x}",
            other.id, old.id
        )));
    }
    if !invocation.flags.bool("drop-v2-keys") {
        member_v2_keys::require_none(&spec, &members).await?;
    }
    let replacement = Replacement {
        client: &client,
        display: &display,
        invocation: &invocation,
        old: old.id,
        name: &name,
        given: &given,
    };
    if let Some(added) = added {
        if added.name.is_empty() {
            let response = pb::MemberAddResponse {
                member: Some(added.clone()),
                members: members.clone(),
                ..pb::MemberAddResponse::default()
            };
            replacement.print_variables(&response)?;
            say_when_to_start(added.id);
        }
        return replacement.by_learner(added.id).await;
    }
    // The old member may still use URLs that the new one reuses.
    let mut new_urls = urls.clone();
    new_urls.retain(|url| !old.peer_ur_ls.contains(url));
    let mut problems = member_address::problems(&new_urls).await;
    for problem in problems.extract_if(.., |it| it.state == AddressState::Unidentified) {
        eprint(format_args!("Warning: {}", problem.text));
    }
    if !problems.is_empty() && !invocation.flags.bool("force") {
        let problems: Vec<_> = problems.into_iter().map(|it| it.text).collect();
        let problems = problems.join("\n");
        let message = format!(
            "{problems}\ncorrect --peer-urls; if they are correct, skip this check with --force"
        );
        return Err(Failure::error(message));
    }
    let is_up = is_responding(&spec, old).await;
    let is_pair = members.iter().filter(|it| !it.is_learner).count() == 2;
    let has_witness = is_pair && collect(&spec, RESPONSE_TIMEOUT).await?.has_witness();
    if is_up && !old.is_learner && has_witness {
        return Err(Failure::error(format!(
            "member {:x} is running, and a cluster with a witness has no room for a third voter: stop it first",
            old.id
        )));
    }
    // By default a cluster has at most one learner.
    if is_up && !old.is_learner && new_urls.len() == urls.len() {
        return replacement.of_running(urls).await;
    }
    if is_up && !old.is_learner && !invocation.flags.bool("force") {
        return Err(Failure::error(format!(
            "member {:x} is running and uses the new member's peer URLs: stop it first",
            old.id
        )));
    }
    let others = members
        .iter()
        .filter(|member| member.id != old.id && !member.is_learner);
    let responding = others.map(|member| is_responding(&spec, member));
    let responding = futures_util::future::join_all(responding).await;
    let up = responding.iter().filter(|is_up| **is_up).count();
    // Including the new member, which has not started yet.
    let needed = responding.len().div_ceil(2) + 1;
    if !old.is_learner && up + usize::from(has_witness) < needed {
        return Err(Failure::error(format!(
            "only {up} of the other {} voting members respond, and {needed} are needed: start them first",
            responding.len()
        )));
    }
    replacement.of_stopped(urls, old.is_learner).await
}

/// Finds the old member by name or ID. It may be gone if the command is repeated.
fn find<'a>(members: &'a [pb::Member], wanted: &str, new: &str) -> Result<&'a pb::Member, Failure> {
    let is_wanted =
        |member: &&pb::Member| member.name == wanted || format!("{:x}", member.id) == wanted;
    let mut found = members.iter().filter(is_wanted);
    match (found.next(), found.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => {
            let known = members.iter();
            let known = known.map(|member| format!("{:x} {}", member.id, member.name));
            let known = known.collect::<Vec<_>>().join(", ");
            let next = if members.iter().any(|member| member.name == new) {
                format!("If {new} is its replacement, nothing is left to do")
            } else {
                "If it has been removed already, use etcdctl member add".to_owned()
            };
            Err(Failure::args(format!(
                "there is no member {wanted}; the members are {known}. {next}"
            )))
        }
        (Some(_), Some(_)) => Err(Failure::args(format!(
            "several members are named {wanted}: specify an ID"
        ))),
    }
}

/// The learner that this command added before it was interrupted.
fn added_before<'a>(
    members: &'a [pb::Member],
    name: &str,
    urls: &[String],
) -> Option<&'a pb::Member> {
    let has_urls = |member: &pb::Member| {
        let known = &member.peer_ur_ls;
        known.len() == urls.len() && urls.iter().all(|url| known.contains(url))
    };
    members.iter().find(|member| {
        let can_be_named = member.name.is_empty() || member.name == name;
        member.is_learner && can_be_named && has_urls(member)
    })
}

/// Whether a member responds to clients.
async fn is_responding(spec: &Spec, member: &pb::Member) -> bool {
    for url in &member.client_ur_ls {
        let Ok(mut config) = spec.at(url).quiet().config() else {
            continue;
        };
        config.dial_timeout = RESPONSE_TIMEOUT;
        let asked = async {
            let client = Client::connect(config).await.ok()?;
            client.status(pb::StatusRequest {}, None).await.ok()
        };
        if let Ok(Some(_)) = tokio::time::timeout(RESPONSE_TIMEOUT, asked).await {
            return true;
        }
    }
    false
}

fn say_when_to_start(id: u64) {
    eprint(format_args!(
        "\nStart the new member now; if it does not catch up, its log says why. To cancel before it has caught up: etcdctl member remove {id:x}"
    ));
}

struct Replacement<'a> {
    client: &'a Client,
    display: &'a Display,
    invocation: &'a Invocation,
    old: u64,
    name: &'a str,
    given: &'a str,
}

impl Replacement<'_> {
    async fn of_stopped(&self, urls: Vec<String>, is_learner: bool) -> Result<(), Failure> {
        self.remove().await?;
        self.add(urls, is_learner).await.map(drop)
    }

    async fn of_running(&self, urls: Vec<String>) -> Result<(), Failure> {
        let id = self.add(urls, true).await?;
        say_when_to_start(id);
        self.by_learner(id).await
    }

    /// Replaces the old member once the learner has the data.
    async fn by_learner(&self, id: u64) -> Result<(), Failure> {
        let spinner = progress::spinner(format!("waiting for {} to catch up", self.name));
        while self.is_unstarted(id).await? {
            tokio::time::sleep(PROMOTE_INTERVAL).await;
        }
        let response = loop {
            let request = pb::MemberPromoteRequest { id };
            let deadline = self.invocation.deadline();
            match self.client.member_promote(request, deadline).await {
                Err(error) if error.is(text::LEARNER_NOT_READY) => {
                    tokio::time::sleep(PROMOTE_INTERVAL).await;
                }
                promoted => break promoted?,
            }
        };
        drop(spinner);
        self.display
            .show(&MemberChange(id, "promoted in", response))?;
        self.remove().await
    }

    /// The leader would also promote a learner that has the log, but refuses to serve.
    async fn is_unstarted(&self, id: u64) -> Result<bool, Failure> {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = self.client.member_list(request, self.invocation.deadline());
        let mut members = listed.await?.members.into_iter();
        Ok(members.any(|member| member.id == id && member.name.is_empty()))
    }

    fn print_variables(&self, response: &pb::MemberAddResponse) -> Result<(), Failure> {
        print_start_variables(self.display, self.name, self.given, response)?;
        if self.display.format == Format::Simple && self.invocation.flags.bool("drop-v2-keys") {
            say("ETCD_DROP_V2_KEYS=\"true\"")?;
        }
        Ok(())
    }

    async fn remove(&self) -> Result<(), Failure> {
        let remove = async || {
            let request = pb::MemberRemoveRequest { id: self.old };
            let deadline = self.invocation.deadline();
            self.client.member_remove(request, deadline).await
        };
        let response = once_settled(self.invocation.duration("command-timeout"), remove).await?;
        self.display
            .show(&MemberChange(self.old, "removed from", response))
    }

    async fn add(&self, peer_ur_ls: Vec<String>, is_learner: bool) -> Result<u64, Failure> {
        let request = pb::MemberAddRequest {
            peer_ur_ls,
            is_learner,
            ..pb::MemberAddRequest::default()
        };
        let add = async || {
            let deadline = self.invocation.deadline();
            self.client.member_add(request.clone(), deadline).await
        };
        let response = once_settled(self.invocation.duration("command-timeout"), add).await?;
        self.display.show(&response)?;
        self.print_variables(&response)?;
        Ok(response.member.unwrap_or_default().id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_member_is_found_by_id_or_name() {
        let member = |id, name: &str| pb::Member {
            id,
            name: name.to_owned(),
            ..pb::Member::default()
        };
        let members = [
            member(0xa1, "one"),
            member(0xb2, "two"),
            member(0xc3, "two"),
        ];
        assert_eq!(
            find(&members, "one", "new").map(|member| member.id),
            Ok(0xa1)
        );
        assert_eq!(
            find(&members, "b2", "new").map(|member| member.id),
            Ok(0xb2)
        );
        let message = |wanted| find(&members, wanted, "one").unwrap_err().message.unwrap();
        assert!(message("two").contains("specify an ID"));
        assert!(message("three").contains("a1 one, b2 two, c3 two"));
        assert!(message("three").contains("nothing is left to do"));
    }

    #[test]
    fn an_interrupted_replacement_resumes_with_its_learner() {
        let member = |id, name: &str, url: &str, is_learner| pb::Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![url.to_owned()],
            is_learner,
            ..pb::Member::default()
        };
        for (name, url, is_learner, is_found) in [
            ("", "http://new:1", true, true),
            ("new", "http://new:1", true, true),
            ("new", "http://new:1", false, false),
            ("other", "http://new:1", true, false),
            ("new", "http://other:1", true, false),
        ] {
            let members = [
                member(1, "old", "http://old:1", false),
                member(2, name, url, is_learner),
            ];
            let found = added_before(&members, "new", &["http://new:1".to_owned()]);
            assert_eq!(found.map(|member| member.id), is_found.then_some(2));
        }
    }
}
