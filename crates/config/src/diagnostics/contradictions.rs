//! Detects settings that contradict the member's data.
//!
//! Bootstrap options only apply at a member's first start, which can surprise an operator who
//! changes them later. For example, a member that was started on package installation does not join
//! the members listed afterwards, but remains a single-member cluster.
//!
//! An outdated `--initial-cluster` is not a contradiction, however much the membership has changed.
//! It is only reported if it can never have described this cluster.

use std::net::IpAddr;

use crate::advice::member_command;
use crate::initial_cluster::InitialCluster;
use crate::model::Config;
use crate::settings::Settings;
use etcd_base::settings::Identity;
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Membership, cluster_id, member_id};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};
use etcd_platform::net::{Url, url};

/// The token of clusters that were given none.
const DEFAULT_TOKEN: &str = "etcd-cluster";

/// What the settings say about the members.
#[derive(Debug)]
pub struct Expected {
    name: String,
    /// URLs given for this member.
    peer_urls: Option<Vec<String>>,
    /// The initial cluster, if it is given.
    listed: Option<InitialCluster>,
    /// The option for discovery, if the member was to find others through it.
    discovery: Option<&'static str>,
    join_existing: bool,
    token: String,
    force_new_cluster: bool,
    /// The version that the member reports, with which the cluster's does not rise further.
    reported_version: &'static str,
    /// Where the data is, for advice.
    member_dir: String,
    /// See [`Config::own_endpoint`].
    endpoint: String,
    settings: Settings,
    is_enrolled: bool,
    /// The advice to listen at the listed peer URLs, if the member only listens on loopback.
    listen_fix: Option<Fix>,
}

impl Expected {
    pub fn of(config: &Config) -> Self {
        let cluster = &config.cluster;
        let is_set = |option| config.settings.is_set(option);
        let service = &cluster.discovery_service;
        let uses_service = !service.endpoints.is_empty();
        let discovery = match (uses_service, cluster.discovery_domain.as_str()) {
            (true, _) => Some("discovery-token"),
            (false, "") => cluster.discovery_url.as_ref().map(|_| "discovery"),
            (false, _) => Some("discovery-srv"),
        };
        let listed = InitialCluster::parse(&cluster.initial_cluster).ok();
        let listening = &config.listen.peer_urls;
        let own_urls = listed
            .as_ref()
            .and_then(|it| it.urls_of(&config.member.name).ok());
        let unserved = own_urls.filter(|urls| {
            listening.iter().all(Url::is_loopback) && !urls.iter().any(Url::is_loopback)
        });
        let listen_fix = unserved.map(|urls| {
            // A member cannot listen on a name.
            let bound = urls.iter().map(|url| match url.host_port() {
                Some((host, port)) if host.parse::<IpAddr>().is_err() => {
                    url.with_host("0.0.0.0", port)
                }
                _ => url.clone(),
            });
            let bound = url::join(&Vec::from_iter(bound));
            config.settings.assign("listen-peer-urls", &bound)
        });
        Self {
            listen_fix,
            name: config.member.name.clone(),
            peer_urls: is_set("initial-advertise-peer-urls").then(|| {
                let urls = cluster.advertise_peer_urls.iter();
                urls.map(ToString::to_string).collect()
            }),
            listed: listed.filter(|_| is_set("initial-cluster") && discovery.is_none()),
            discovery,
            join_existing: cluster.join_existing,
            token: cluster.id_token().to_owned(),
            force_new_cluster: cluster.force_new,
            reported_version: cluster.reported_version,
            member_dir: config.member.member_dir().display().to_string(),
            endpoint: config.own_endpoint(),
            settings: config.settings.clone(),
            is_enrolled: config.is_enrolled(),
        }
    }

    /// Compares the settings with the members as they are now.
    pub fn diagnose(&self, identity: &Identity, members: &Membership) -> Vec<Diagnostic> {
        let Some(own) = members.member(identity.member_id) else {
            return Vec::new();
        };
        let found = [
            self.force_new_cluster(),
            self.cluster(identity, members, own),
            self.token(identity, members, own),
            self.advertised_urls(own),
            self.name(members, own),
            self.cluster_version(members),
        ];
        found.into_iter().flatten().collect()
    }

    /// Whether the settings list other members, or would discover some.
    pub fn may_name_others(&self) -> bool {
        let lists_several = self
            .listed
            .as_ref()
            .is_some_and(|it| it.members().len() > 1);
        !self.force_new_cluster && (lists_several || self.discovery.is_some())
    }

    /// The error of a member that has always been alone although the settings name others. It only
    /// applies to one that has never had a key, and its fix keeps the data.
    pub fn alone_by_mistake(&self, id: MemberId, members: &Membership) -> Option<Diagnostic> {
        let own = members.member(id)?;
        if !self.may_name_others() || !has_always_been_alone(members) {
            return None;
        }
        let (option, text, fix) = match self.discovery {
            Some(_) if self.bootstrapped(own) => return None,
            Some(option) => {
                let remove = format!("remove {}", self.settings.spelling(option));
                (option, format!("--{option} is set"), Fix::from(remove))
            }
            None => {
                let urls = self.peer_urls.as_ref().unwrap_or(&own.peer_urls);
                let entries = Vec::from_iter(urls.iter().map(|url| format!("{}={url}", self.name)));
                let fix = self.settings.assign("initial-cluster", &entries.join(","));
                (
                    "initial-cluster",
                    "--initial-cluster lists other members".to_owned(),
                    fix,
                )
            }
        };
        let (add, join) = if self.is_enrolled {
            (
                "etcd cluster invite".to_owned(),
                "run etcd cluster leave --force".to_owned(),
            )
        } else {
            (
                "etcdctl member add".to_owned(),
                format!("move {} away", self.member_dir),
            )
        };
        let fix = fix
            .only("to keep this member's data")
            .remarking(format!("then start it, and add the others with {add}"))
            .remarking(format!(
                "to begin again with the other hosts instead, {join}"
            ));
        let text = format!("{text}, but this member is a single-member cluster");
        Some(
            self.contradiction(option, Code::WrongCluster, text, fix)
                .critical_if(true),
        )
    }

    fn contradiction(
        &self,
        option: &'static str,
        code: Code,
        text: String,
        fix: impl Into<Fix>,
    ) -> Diagnostic {
        Diagnostic::warning(code, text)
            .with_fix(fix)
            .about(self.settings.subject(&[option]))
    }

    fn force_new_cluster(&self) -> Option<Diagnostic> {
        self.force_new_cluster.then(|| {
            self.contradiction(
                "force-new-cluster",
                Code::ForceNewCluster,
                "--force-new-cluster is set, which is meant for one start".to_owned(),
                format!(
                    "remove {} once the member has started; to make it act again, delete {}/forced",
                    self.settings.spelling("force-new-cluster"),
                    self.member_dir
                ),
            )
        })
    }

    /// Detects configured members that have never been in the cluster.
    fn cluster(
        &self,
        identity: &Identity,
        members: &Membership,
        own: &Member,
    ) -> Option<Diagnostic> {
        let foreign_members = self.foreign_members(identity, members);
        let has_always_been_alone = has_always_been_alone(members);
        let (option, problem) = if !foreign_members.is_empty() {
            let names = foreign_members.join(", ");
            let problem = if has_always_been_alone {
                format!(
                    "--initial-cluster lists {names}, but this member is a single-member cluster"
                )
            } else {
                format!("--initial-cluster lists {names}: not members of this cluster")
            };
            ("initial-cluster", problem)
        } else {
            let has_others = !has_always_been_alone || self.bootstrapped(own);
            let option = self.discovery.filter(|_| !has_others)?;
            let problem = format!("--{option} is set, but this member is a single-member cluster");
            (option, problem)
        };
        Some(self.contradiction(
            option,
            Code::WrongCluster,
            problem,
            if self.is_enrolled {
                "add members with etcd cluster invite and etcd cluster join; if the membership is as intended, correct the setting".into()
            } else if let Some(step) = self.next_addition(&foreign_members, members, own) {
                step.explained("the setting applies only at the first start;")
                    .remarking("if the membership is as intended, correct the setting")
            } else {
                format!(
                    "to bootstrap with the other members, stop etcd, move {} away and start it; to keep the data and add \
                     members, use etcdctl member add; if the membership is as intended, correct the setting",
                    self.member_dir
                ).into()
            },
        ))
    }

    /// The next step in adding the listed members, one at a time.
    fn next_addition(&self, names: &[&str], members: &Membership, own: &Member) -> Option<Fix> {
        let name = names.first()?;
        if let Some(added) = members
            .members()
            .find(|member| member.name.is_empty() || member.awaits_promotion)
        {
            let urls = added.peer_urls.join(",");
            let start = format!(
                "first the member that was added at {urls} has to join: start it, and follow its status"
            );
            return Some(Fix::from(start).remarking(format!(
                "if that URL is wrong, correct it with etcdctl member update {:x} --peer-urls=URL",
                added.id
            )));
        }
        let purpose = format!("to keep this member's keys and add {name}");
        if let Some(listen) = self.listen_fix.clone() {
            let next = format!("then {name} can reach it, and its status shows the next step");
            return Some(
                listen
                    .then(self.settings.restart())
                    .only(purpose)
                    .remarking(next),
            );
        }
        let urls_of = |name| self.listed.as_ref()?.urls_of(name).ok().map(url::join);
        let own_urls = urls_of(&self.name)?;
        let condition = match members.members().count() {
            1 => "on one host only and once it runs with these settings",
            // Until then, etcd rejects the addition.
            _ => "once all members have been connected for five seconds",
        };
        // A member that was started with the defaults is registered at localhost.
        let mut fix = Fix::default();
        if members.members().count() == 1 && own.peer_urls.join(",") != own_urls {
            fix = self.update(own, &own_urls);
        }
        let add = member_command(&self.endpoint, &["add", name, "--promote"], &urls_of(name)?);
        Some(
            fix.then(add)
                .only(format!("{purpose}, {condition}"))
                .remarking(format!("then start etcd on {name}, and follow its status")),
        )
    }

    fn update(&self, own: &Member, urls: &str) -> Fix {
        member_command(&self.endpoint, &["update", &format!("{:x}", own.id)], urls)
    }

    /// The names in the initial cluster of which some cannot ever have been members.
    fn foreign_members(&self, identity: &Identity, members: &Membership) -> Vec<&str> {
        let Some(listed) = &self.listed else {
            return Vec::new();
        };
        if !self.join_existing
            && let Ok(initial_members) = listed.with_ids(&self.token)
            && cluster_id(initial_members.iter().map(|member| MemberId(member.id)))
                == identity.cluster_id
        {
            return Vec::new();
        }
        let is_member = |(name, urls): &&(String, Vec<_>)| {
            let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
            let mut members = members.members();
            members.any(|member| {
                member.name == *name || member.peer_urls.iter().any(|url| urls.contains(url))
            })
        };
        let others = listed
            .members()
            .iter()
            .filter(|(name, _)| *name != self.name);
        let missing: Vec<_> = others.filter(|listed| !is_member(listed)).collect();
        // Each of them may be one that was removed.
        if missing.len() > members.removed_count() {
            missing.into_iter().map(|(name, _)| name.as_str()).collect()
        } else {
            Vec::new()
        }
    }

    /// Whether this member has bootstrapped its cluster with the settings that it has now.
    fn bootstrapped(&self, own: &Member) -> bool {
        let urls = self.peer_urls.as_ref().unwrap_or(&own.peer_urls);
        member_id(urls, &self.token).0 == own.id
    }

    /// A token can only be recognised in the IDs of initial members, together with their URLs.
    fn token(&self, identity: &Identity, members: &Membership, own: &Member) -> Option<Diagnostic> {
        let ids = members.members().map(|member| MemberId(member.id));
        let is_as_bootstrapped = cluster_id(ids) == identity.cluster_id;
        let has_default = member_id(&own.peer_urls, DEFAULT_TOKEN).0 == own.id;
        let is_initial_member = !self.join_existing && self.discovery.is_none();
        let differs = is_initial_member && self.token != DEFAULT_TOKEN;
        (differs && is_as_bootstrapped && has_default).then(|| self.contradiction("initial-cluster-token", Code::SettingsContradictData, format!(
                "this cluster was bootstrapped without a token, not with --initial-cluster-token={}",
                self.token
            ), format!(
                "remove the setting, which has no effect; only for a new cluster without the keys, stop etcd on all members, move {} away and start it",
                self.member_dir
            )))
    }

    pub(crate) fn advertised_urls(&self, own: &Member) -> Option<Diagnostic> {
        let sorted = |urls: &[String]| {
            let mut urls = urls.to_vec();
            urls.sort_unstable();
            urls
        };
        let given = self.peer_urls.as_ref()?;
        // The URLs may also be those of the first start, changed by `etcdctl member update` since.
        if sorted(given) == sorted(&own.peer_urls) || self.bootstrapped(own) {
            return None;
        }
        Some(self.contradiction(
            "initial-advertise-peer-urls",
            Code::SettingsContradictData,
            format!(
                "the other members use {} for this member, not --initial-advertise-peer-urls={}",
                own.peer_urls.join(","),
                given.join(",")
            ),
            if self.is_enrolled {
                Fix::run(&["etcd", "cluster", "repair"])
                    .remarking("if this host has moved, add --address")
            } else {
                self.update(own, &given.join(","))
                    .only("if the setting is right")
                    .remarking(format!(
                        "otherwise {}",
                        self.settings
                            .assign("initial-advertise-peer-urls", &own.peer_urls.join(","))
                    ))
            },
        ))
    }

    /// The cluster's version falls by itself only to that of this server.
    fn cluster_version(&self, members: &Membership) -> Option<Diagnostic> {
        let minor = |text: &str| text.split('.').nth(1)?.parse::<u64>().ok();
        let now = members.version()?;
        let (now_minor, limit) = (minor(now)?, minor(self.reported_version)?);
        if now_minor.min(minor(crate::COMPATIBLE_VERSION)?) <= limit {
            return None;
        }
        Some(self.contradiction(
            "cluster-version-max",
            Code::SettingsContradictData,
            format!(
                "the cluster already has version {}, above --cluster-version-max=3.{limit}",
                now.trim_end_matches(".0")
            ),
            format!(
                "set the option on all members, restart them, then: etcdctl downgrade enable 3.{}; or remove it",
                now_minor - 1
            ),
        ))
    }

    /// A copy of another member's settings.
    fn name(&self, members: &Membership, own: &Member) -> Option<Diagnostic> {
        let mut others = members.members().filter(|member| member.id != own.id);
        let other = others.find(|member| member.name == self.name)?;
        Some(self.contradiction(
            "name",
            Code::SettingsContradictData,
            format!("member {:x} is also named {}", other.id, self.name),
            format!(
                "give each member a unique {}",
                self.settings.spelling("name")
            ),
        ))
    }
}

fn has_always_been_alone(members: &Membership) -> bool {
    members.members().count() == 1 && members.removed_count() == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config_of as config;
    use etcd_core::membership::ConfigurationChange;

    const LIST: &str = "--initial-cluster=a=http://a:1,b=http://b:1,c=http://c:1";
    const EXISTING: &str = "--initial-cluster-state=existing";
    const OWN_URL: &str = "--initial-advertise-peer-urls=http://a:1";

    /// A cluster bootstrapped by these members. The first one is asked.
    fn bootstrapped(initial_members: &str, token: &str) -> (Identity, Membership) {
        let members = InitialCluster::parse(initial_members).unwrap();
        let members = members.with_ids(token).unwrap();
        let own = members.iter().find(|member| member.name == "a").unwrap();
        let identity = Identity {
            member_id: MemberId(own.id),
            cluster_id: cluster_id(members.iter().map(|member| MemberId(member.id))),
            restore_id: None,
            origin: None,
            name: own.name.clone(),
            client_urls: Vec::new(),
        };
        (identity, members.into_iter().collect())
    }

    fn added(id: u64, name: &str) -> ConfigurationChange {
        ConfigurationChange::Add(Member {
            id,
            name: name.to_owned(),
            peer_urls: vec![format!("http://{name}:1")],
            ..Member::default()
        })
    }

    fn removed(members: &Membership, name: &str) -> ConfigurationChange {
        let member = members.members().find(|member| member.name == name);
        ConfigurationChange::Remove(MemberId(member.unwrap().id))
    }

    /// The options that contradict the data of member `a`.
    fn found((identity, members): &(Identity, Membership), flags: &[&str]) -> Vec<&'static str> {
        let flags: Vec<_> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let mut expected = Expected::of(&config(&flags));
        if !flags.iter().any(|flag| flag.starts_with("--name")) {
            expected.name = "a".to_owned();
        }
        let found = expected.diagnose(identity, members).into_iter();
        found
            .map(|contradiction| contradiction.subject.options()[0])
            .collect()
    }

    #[test]
    fn a_member_that_was_alone_is_not_in_the_cluster_its_settings_list() {
        let alone = bootstrapped("a=http://localhost:2380", DEFAULT_TOKEN);
        assert_eq!(found(&alone, &[]), [""; 0]);
        let urls = "initial-advertise-peer-urls";
        for settings in [&[LIST, OWN_URL][..], &[LIST, OWN_URL, EXISTING]] {
            assert_eq!(found(&alone, settings), ["initial-cluster", urls]);
        }
        // Tools set this once a cluster runs, whatever its size.
        assert_eq!(found(&alone, &[EXISTING]), [""; 0]);
        let discovery = ["--discovery-srv=example.org", OWN_URL];
        assert_eq!(found(&alone, &discovery), ["discovery-srv", urls]);
        let text = Expected::of(&config(&["--name=a", LIST, OWN_URL].map(str::to_owned)));
        let first = text.diagnose(&alone.0, &alone.1).remove(0);
        assert_eq!(
            first.text,
            "--initial-cluster lists b, c, but this member is a single-member cluster"
        );
    }

    #[test]
    fn only_a_member_that_was_always_alone_and_names_others_is_refused() {
        let (identity, mut members) = bootstrapped("a=http://localhost:2380", DEFAULT_TOKEN);
        let is_refused = |members: &Membership, flags: &[&str]| {
            let flags =
                Vec::from_iter(flags.iter().chain(&["--name=a"]).map(|it| (*it).to_owned()));
            Expected::of(&config(&flags))
                .alone_by_mistake(identity.member_id, members)
                .is_some()
        };
        for (flags, expected) in [
            (&[LIST, OWN_URL][..], true),
            (&[LIST, OWN_URL, EXISTING], true),
            (
                &["--initial-cluster=a=http://a:1,b=http://localhost:2380"],
                true,
            ),
            (&["--discovery-srv=example.org", OWN_URL], true),
            (&[LIST, "--force-new-cluster"], false),
            (
                &["--initial-cluster=renamed=http://a:1,renamed=http://a:2"],
                false,
            ),
            (&[EXISTING], false),
        ] {
            assert_eq!(is_refused(&members, flags), expected, "{flags:?}");
        }
        members.apply(&added(1, "b"), 1).unwrap();
        assert!(!is_refused(&members, &[LIST]));
        members.apply(&removed(&members, "b"), 1).unwrap();
        assert!(!is_refused(&members, &[LIST]));
    }

    #[test]
    fn an_old_list_is_no_contradiction() {
        let mut cluster = bootstrapped("a=http://a:1,b=http://b:1,c=http://c:1", "t");
        let token = "--initial-cluster-token=t";
        let new_cluster = [LIST, OWN_URL, token];
        assert_eq!(found(&cluster, &new_cluster), [""; 0]);
        // The member that replaced c has a list without a common token.
        for (gone, new) in [("c", "d"), ("b", "e")] {
            let change = removed(&cluster.1, gone);
            cluster.1.apply(&change, 1).unwrap();
            cluster
                .1
                .apply(&added(new.as_bytes()[0].into(), new), 1)
                .unwrap();
            assert_eq!(found(&cluster, &new_cluster), [""; 0]);
            assert_eq!(found(&cluster, &[LIST, OWN_URL, EXISTING]), [""; 0]);
        }
        let never = LIST.replace("c=http://c:1", "c=http://c:1,x=http://x:1");
        assert_eq!(
            found(&cluster, &[&never, OWN_URL, EXISTING]),
            ["initial-cluster"]
        );
    }

    #[test]
    fn a_cluster_that_grew_may_be_listed_in_full() {
        let mut cluster = bootstrapped("a=http://localhost:2380", DEFAULT_TOKEN);
        let mut own = cluster.1.member(cluster.0.member_id).unwrap().clone();
        own.peer_urls = vec!["http://a:1".to_owned()];
        cluster
            .1
            .apply(&ConfigurationChange::Update(own), 1)
            .unwrap();
        cluster.1.apply(&added(1, "b"), 1).unwrap();
        assert_eq!(found(&cluster, &[LIST, OWN_URL]), ["initial-cluster"]);
        cluster.1.apply(&added(2, "c"), 1).unwrap();
        assert_eq!(found(&cluster, &[LIST, OWN_URL]), [""; 0]);
        assert_eq!(
            found(&cluster, &[LIST, OWN_URL, "--initial-cluster-token=t"]),
            [""; 0]
        );
        // These are from before the address was changed.
        assert_eq!(
            found(
                &cluster,
                &["--initial-advertise-peer-urls=http://localhost:2380"]
            ),
            [""; 0]
        );
    }

    #[test]
    fn a_cluster_version_that_was_exceeded_earlier_is_reported() {
        let mut cluster = bootstrapped("a=http://a:1", DEFAULT_TOKEN);
        let limit = ["--cluster-version-max=3.6"];
        for (version, is_above) in [("3.0.0", false), ("3.6.0", false), ("3.7.0", true)] {
            cluster.1.set_version(version.to_owned());
            assert_eq!(found(&cluster, &limit).len(), usize::from(is_above));
            assert_eq!(found(&cluster, &[]), [""; 0]);
        }
    }

    #[test]
    fn token_name_and_urls_are_compared_where_that_is_possible() {
        let cluster = bootstrapped("a=http://a:1,b=http://b:1", DEFAULT_TOKEN);
        let list = "--initial-cluster=a=http://a:1,b=http://b:1";
        let token = "--initial-cluster-token=t";
        assert_eq!(
            found(&cluster, &[list, OWN_URL, token]),
            ["initial-cluster-token"]
        );
        assert_eq!(found(&cluster, &["--name=b"]), ["name"]);
        let elsewhere = "--initial-advertise-peer-urls=http://z:1";
        assert_eq!(
            found(&cluster, &[elsewhere]),
            ["initial-advertise-peer-urls"]
        );
        assert_eq!(
            found(&cluster, &["--force-new-cluster"]),
            ["force-new-cluster"]
        );
    }
}
