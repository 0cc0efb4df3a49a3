//! The operations that write. Each returns whether it has succeeded, and fails if data is lost.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use etcd_base::disk::RealDisk;
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::free_port;
use etcd_pki::{Authority, HostDetails, PkiStore, names};

use crate::injector::Fault;
use crate::program::{ETCD, ETCDCTL, ETCDUTL, Run};
use crate::server::{Acknowledged, Client, Server, url};

type Step<T> = fn(&Run, &mut Acknowledged) -> Result<T>;

pub(crate) struct Operation {
    pub name: &'static str,
    /// Creates the files from which each run starts.
    pub prepare: Step<()>,
    pub run: Step<bool>,
}

const fn operation(name: &'static str, prepare: Step<()>, run: Step<bool>) -> Operation {
    Operation { name, prepare, run }
}

pub(crate) const ALL: &[Operation] = &[
    operation("first_start", |_, _| Ok(()), start),
    operation("restart", crashed_member, start),
    operation("restart_of_first_layout", staged_member, start),
    operation("puts", member, puts),
    operation("wal_rotation", full_segment, wal_rotation),
    operation("compaction", member, compaction),
    operation("defragmentation", member, defragmentation),
    operation("shrink", large_history, shrink),
    operation("snapshot_from_leader", |_, _| Ok(()), snapshot_from_leader),
    operation("save", backup, save),
    operation("restore", backup, restore),
    operation("migration", upstream_member, start),
    operation(
        "offline_defragmentation",
        upstream_member,
        offline_defragmentation,
    ),
    operation("rollback", member, rollback),
    operation("downgrade", downgrading_member, downgrade),
    operation("archive", archived_member, archive),
    operation("certificate_renewal", old_certificates, certificate_renewal),
];

const MEGABYTE: usize = 1_000_000;

fn with_member(
    run: &Run,
    keys: &mut Acknowledged,
    work: impl FnOnce(&mut Server<'_>, &mut Acknowledged) -> Result<bool>,
) -> Result<()> {
    let mut server = Server::sound(run, "")?;
    ensure!(server.program.until_logged("updated storage version")?);
    ensure!(server.client.add(keys, 20, 2_000) && server.client.add_garbage(10, 5_000));
    ensure!(work(&mut server, keys)?);
    server.program.stop().map(drop)
}

fn member(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    with_member(run, keys, |_, _| Ok(true))
}

fn crashed_member(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    with_member(run, keys, |server, keys| {
        ensure!(server.client.checkpoint() && server.client.add(keys, 5, 100));
        server.program.crash().map(|()| true)
    })
}

/// A member in the layout of release 0.1.0. Its log no longer has all entries.
fn staged_member(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    backup(run, keys)?;
    fs::remove_dir_all(run.path("m"))?;
    run.sound(ETCDUTL, &restore_command("backup.db"))
        .succeed()?;
    Ok(etcd_storage::store::move_out_of_place(
        &RealDisk,
        &run.path("m/member"),
    )?)
}

fn full_segment(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    with_member(run, keys, |Server { client, .. }, _| {
        Ok(client.add_garbage(63, MEGABYTE) && client.compact(true) && client.defragment())
    })
}

fn large_history(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    with_member(run, keys, |server, _| {
        Ok(server.client.add_garbage(70, MEGABYTE))
    })
}

fn backup(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    with_member(run, keys, |server, _| {
        let save = format!("--endpoints={} snapshot save backup.db", server.client.url);
        run.sound(ETCDCTL, &save).wait()
    })
}

fn upstream_member(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    member(run, keys)?;
    run.sound(ETCDUTL, "migrate --data-dir=m --to=3.7")
        .succeed()?;
    Ok(fs::remove_file(
        run.path("m/member/state.redb.before-migrate"),
    )?)
}

pub(crate) fn downgrading_member(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    with_member(run, keys, |server, _| {
        let enable = format!("--endpoints={} downgrade enable 3.6", server.client.url);
        run.sound(ETCDCTL, &enable).succeed()?;
        ensure!(
            server
                .program
                .until_logged("The server is ready to downgrade")?
        );
        server.program.crash().map(|()| true)
    })
}

fn archived_member(run: &Run, keys: &mut Acknowledged) -> Result<()> {
    with_member(run, keys, |server, _| {
        let archive = format!(
            "--endpoints={} snapshot archive --once archive",
            server.client.url
        );
        run.sound(ETCDCTL, &archive).wait()
    })
}

fn require_after_restart(run: &Run, keys: &Acknowledged) -> Result<()> {
    let server = Server::sound(run, "")?;
    server.client.require(keys)?;
    ensure!(server.client.add_garbage(1, 1), "a later put fails");
    Ok(())
}

pub(crate) fn is_converted(run: &Run) -> bool {
    let database = run.path("m/member/snap/db");
    database.exists()
        && !etcd_storage::store::is_native(&RealDisk, &database)
        && run.path("m/member/state.redb").symlink_metadata().is_err()
}

fn start(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    run.arm();
    let mut server = Server::faulty(run, "");
    let is_ready = server.is_ready()?;
    let missing = is_ready
        .then(|| server.client.missing(keys, false).ok())
        .flatten();
    ensure!(
        missing.unwrap_or(0) == 0,
        "it serves without {missing:?} acknowledged keys"
    );
    let has_served = missing.is_some() && server.client.add(keys, 2, 100);
    let has_stopped = server.program.stop()?;
    require_after_restart(run, keys)?;
    Ok(has_served && has_stopped)
}

/// Fails the calls of a member that serves, and then crashes it.
fn while_serving(
    run: &Run,
    keys: &mut Acknowledged,
    flags: &str,
    work: impl FnOnce(&mut Server<'_>, &mut Acknowledged) -> Result<bool>,
) -> Result<bool> {
    let mut server = Server::faulty(run, flags);
    ensure!(server.is_ready()? && server.client.checkpoint());
    run.arm();
    let has_succeeded = work(&mut server, keys)?;
    let goes_on = server.client.add(keys, 2, 100) && server.client.checkpoint();
    if let Some(Fault::Error {
        site,
        persists: false,
        ..
    }) = &run.fault
    {
        let is_optional = site.file.ends_with("db.new") || site.file.ends_with("reserve.tmp");
        ensure!(
            goes_on || !is_optional,
            "optional work ends the member: {}",
            server.program.last_words()
        );
    }
    server.program.crash()?;
    require_after_restart(run, keys)?;
    Ok(has_succeeded && goes_on)
}

fn puts(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    while_serving(
        run,
        keys,
        "--snapshot-count=3",
        |Server { client, .. }, keys| Ok(client.add(keys, 5, 5_000) && client.checkpoint()),
    )
}

fn wal_rotation(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    while_serving(run, keys, "", |server, keys| {
        let has_rotated = server.client.add(keys, 2, MEGABYTE);
        Ok(has_rotated && server.program.until_logged("created a new WAL segment")?)
    })
}

fn compaction(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    while_serving(run, keys, "", |server, _| Ok(server.client.compact(true)))
}

fn defragmentation(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    while_serving(run, keys, "", |server, _| Ok(server.client.defragment()))
}

fn shrink(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    while_serving(run, keys, "", |server, _| {
        // The operation above covers the compaction.
        run.injector.lock().armed_by = Some("db.new");
        let is_over =
            |log: String| log.contains("finished defragmenting") || log.contains("\"error\"");
        Ok(server.client.compact(true)
            && server
                .program
                .until("a shrink", |it| is_over(it.output()))?)
    })
}

fn snapshot_from_leader(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    let mut leader = Server::sound(run, "--snapshot-count=5 --snapshot-catchup-entries=1")?;
    ensure!(leader.client.add(keys, 12, 2_000) && leader.client.checkpoint());
    ensure!(leader.program.until_logged("saved snapshot to disk")?);
    let port = free_port();
    let add = pb::MemberAddRequest {
        peer_ur_ls: vec![url(port)],
        is_learner: true,
        ..Default::default()
    };
    let add = async |channel| {
        pb::cluster_client::ClusterClient::new(channel)
            .member_add(add)
            .await
    };
    ensure!(leader.client.call(add).is_some());
    let cluster = format!(
        "--initial-cluster-state=existing --initial-cluster=m={},learner={}",
        url(run.peer_port),
        url(port)
    );
    let catches_up = |learner: &mut Server<'_>| -> Result<bool> {
        let is_ready = learner.is_ready()?;
        let missing = is_ready
            .then(|| learner.client.missing(keys, true).ok())
            .flatten();
        ensure!(
            missing.unwrap_or(0) == 0,
            "the learner serves without {missing:?} keys"
        );
        Ok(missing.is_some())
    };
    run.injector.lock().armed_by = Some("received");
    let mut learner = Server::spawn(run, "learner", port, |own| {
        run.faulty(ETCD, &format!("{own} {cluster}"))
    });
    let has_succeeded = catches_up(&mut learner)?;
    learner.program.crash()?;
    let mut learner = Server::spawn(run, "learner", port, |own| {
        run.sound(ETCD, &format!("{own} {cluster}"))
    });
    ensure!(
        catches_up(&mut learner)?,
        "a later start fails: {}",
        learner.program.last_words()
    );
    Ok(has_succeeded)
}

/// Replaces the member by a restore.
fn require_in_backup(run: &Run, source: &str, keys: &Acknowledged) -> Result<()> {
    fs::remove_dir_all(run.path("m"))?;
    run.sound(ETCDUTL, &restore_command(source)).succeed()?;
    require_after_restart(run, keys)
}

fn restore_command(source: &str) -> String {
    format!(
        "snapshot restore {source} --name=m --data-dir=m --initial-cluster=m=http://localhost:2380"
    )
}

fn save(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    let (server, mut newer) = (Server::sound(run, "")?, keys.clone());
    ensure!(server.client.add(&mut newer, 2, 100));
    run.arm();
    let save = format!("--endpoints={} snapshot save backup.db", server.client.url);
    let has_succeeded = run.faulty(ETCDCTL, &save).wait()?;
    drop(server);
    require_in_backup(run, "backup.db", if has_succeeded { &newer } else { keys })?;
    Ok(has_succeeded)
}

fn restore(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    fs::remove_dir_all(run.path("m"))?;
    run.arm();
    let command = restore_command("backup.db");
    let has_succeeded = run.faulty(ETCDUTL, &command).wait()?;
    if !has_succeeded {
        // It refuses if the data is complete after all.
        run.sound(ETCDUTL, &command).wait()?;
    }
    require_after_restart(run, keys)?;
    Ok(has_succeeded)
}

fn offline_defragmentation(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    run.arm();
    let has_succeeded = run.faulty(ETCDUTL, "defrag --data-dir=m").wait()?;
    require_after_restart(run, keys)?;
    Ok(has_succeeded)
}

fn rollback(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    run.arm();
    let has_succeeded = run
        .faulty(ETCDUTL, "migrate --data-dir=m --to=3.6")
        .wait()?;
    ensure!(
        is_converted(run) || !has_succeeded,
        "it succeeds without converting the data"
    );
    require_after_restart(run, keys)?;
    Ok(has_succeeded)
}

fn downgrade(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    let mut server = Server::faulty(run, "");
    ensure!(server.is_ready()? && server.client.add(keys, 2, 100));
    run.arm();
    let has_succeeded = server.program.stop()?;
    ensure!(
        is_converted(run) || !has_succeeded,
        "it exits with 0 without converting the data"
    );
    require_after_restart(run, keys)?;
    Ok(has_succeeded)
}

fn count_files(directory: &Path, extension: &str) -> usize {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let count = |path: &Path| {
        count_files(path, extension)
            + usize::from(path.extension().is_some_and(|it| it == extension))
    };
    entries.map(|entry| count(&entry.path())).sum()
}

fn archive(run: &Run, keys: &mut Acknowledged) -> Result<bool> {
    let (server, mut newer) = (Server::sound(run, "")?, keys.clone());
    let Client { url, .. } = &server.client;
    let command = format!("--endpoints={url} snapshot archive archive");
    ensure!(server.client.add(&mut newer, 2, 100));
    let log_files = || count_files(&run.path("archive"), "gz");
    let before = log_files();
    run.arm();
    let mut archiver = run.faulty(ETCDCTL, &command);
    let has_log = archiver.until("a log file", |_| log_files() > before)?;
    archiver.stop()?;
    drop(server);
    require_in_backup(run, "--from=archive", if has_log { &newer } else { keys })?;
    Ok(has_log)
}

fn old_certificates(run: &Run, _: &mut Acknowledged) -> Result<()> {
    for directory in ["etc/etcd/pki", "etc/etcd/config", "run/etcd-pki"] {
        fs::create_dir_all(run.path(directory))?;
    }
    let issued_at = etcd_pki::now() - 300 * 86_400;
    let details = HostDetails {
        name: "m".to_owned(),
        peer_address: format!("127.0.0.1:{}", free_port()),
        client_url: format!("https://127.0.0.1:{}", free_port()),
        names: ["127.0.0.1".to_owned()].into(),
        prepared: true,
    };
    let authority = |purpose| Authority::generate(purpose, issued_at);
    let authorities = (authority("peer")?, authority("client")?);
    Ok(PkiStore::below(&run.path("")).create(details, &authorities, issued_at)?)
}

fn certificate_renewal(run: &Run, _: &mut Acknowledged) -> Result<bool> {
    let store = PkiStore::below(&run.path(""));
    let read = |name| fs::read(store.path(name));
    let (authority, old) = (read(names::CLIENT_CA)?, read(names::ADMIN_CERT)?);
    run.arm();
    let mut agent = run.faulty(ETCD, "cert agent");
    let is_listening = agent.until("the socket", |_| run.path(etcd_pki::AGENT_SOCKET).exists())?;
    agent.crash()?;
    let has_succeeded = is_listening && read(names::ADMIN_CERT)? != old;
    for name in [
        names::SERVER_CERT,
        names::SERVER_KEY,
        names::PEER_CERT,
        names::PEER_KEY,
    ] {
        ensure!(read(name)?.starts_with(b"-----BEGIN"), "{name} is lost");
    }
    store.refresh(etcd_pki::now())?;
    ensure!(read(names::CLIENT_CA)? == authority && read(names::ADMIN_CERT)? != old);
    Ok(has_succeeded)
}
