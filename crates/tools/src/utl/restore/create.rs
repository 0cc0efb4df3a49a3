//! Writes the data directory.
//!
//! The order is: check the directory and the source, mark the directory, stage the database, write
//! the log, and give the database its name. Only that last step makes it a member. Files are
//! deleted only while the mark is locked, and a directory is marked only if it has no files, or
//! those of an unfinished restore.

use std::fs::File as OsFile;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::thread;

use bytes::Bytes;

use crate::progress::{self, Shown};
use crate::scratch::private_scratch;
use etcd_archive::{Replay, Target, last_revision};
use etcd_base::disk::{Access, Disk, RealDisk, create_dir_all};
use etcd_base::go::{path_error, quote};
use etcd_base::types::{BoxError, Origin, RestoreId, Revision};
use etcd_cli::exit::Failure;
use etcd_datadir::migration::snap_file;
use etcd_platform::logging::{Line, log};
use etcd_storage::bbolt::{
    BboltError, File, RowSource, SHA256_BYTES, has_sha256, verify_sha256, write_beside,
};
use etcd_storage::store::{
    self, Bucket, BucketRow, BucketWrite, Change, Checkpoint, Edit, Frozen, Importer, Mark,
    PAGE_CACHE_BYTES, RevisionRow, Store, Unfinished,
};

use super::options::{DataFormat, RestoreOptions, RestorePoint, RestoreResult};
use super::source::RestoreSource;
use super::version::check_version;
use crate::utl::bootstrap::{self, NewCluster, TERM};
use crate::utl::bump::{Bump, BumpedRevision};
use crate::utl::member::compacted_until;
use crate::utl::stopped_member;
use crate::utl::{diagnosis, restore_id, upstream_member};

/// Creates the data directory of a member. It blocks, except while it waits for an archive.
pub async fn restore(options: RestoreOptions) -> Result<RestoreResult, Failure> {
    let bump = options.bump;
    let mut is_upstream = options.format == Some(DataFormat::Upstream);
    let new_cluster = bootstrap::new_cluster(
        &options.name,
        &options.initial_cluster,
        &options.initial_cluster_token,
        &options.peer_urls,
    )
    .map_err(Failure::error)?;
    let directories = Directories::choose(
        options.data_dir.clone(),
        options.wal_dir.clone(),
        &options.name,
    )
    .map_err(Failure::error)?;
    let (point, variables) = (options.point.clone(), &options.variables);
    let source = RestoreSource::open(point, variables, &options.keys, &options.members).await?;
    let (snapshot, is_archived) = (source.text(), options.point.is_archive());
    let say = |message: &'static str| {
        log(Line::info(message)
            .with("path", snapshot.as_str())
            .display("wal-dir", directories.wal.display())
            .with("data-dir", directories.data_text.as_str())
            .display("snap-dir", directories.snap.display())
            .with("initial-memory-map-size", options.initial_memory_map_size));
    };
    say("restoring snapshot");
    let mut path = PathBuf::from(&snapshot);
    let (mut copy, mut _decoded) = (None, None);
    if !is_archived {
        // With a wrong file name, no restore is attempted.
        OsFile::open(&path).map_err(|error| Failure::error(path_error("open", &path, &error)))?;
        // The data directory is not created before the source is known to be usable.
        let scratch = std::path::absolute(&directories.data)?;
        let scratch = scratch
            .ancestors()
            .find(|it| it.is_dir())
            .unwrap_or(&scratch);
        if options.keys.needs_decoding(&path).map_err(Failure::error)? {
            let directory = private_scratch(scratch)?;
            path = options
                .keys
                .plaintext(&path, directory.path())
                .map_err(Failure::error)?;
            _decoded = Some(directory);
        }
        if options.skip_hash_check && store::is_native(&RealDisk, &path) {
            let files = stopped_member::Files::beside(&path, options.omit_damaged);
            copy = Some(
                files
                    .and_then(|it| it.read(scratch))
                    .map_err(Failure::error)?,
            );
        } else {
            diagnosis::check(&path, !options.skip_hash_check).map_err(Failure::error)?;
            if !is_upstream {
                check_version(&path).map_err(Failure::error)?;
            }
        }
    }
    if options.omit_damaged && copy.is_none() {
        return Err(Failure::args(
            "--omit-damaged requires a member's database, and --skip-hash-check",
        ));
    }
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let member_dir = directories.member_dir().map_err(Failure::error)?;
    // Reading the source may have taken minutes, in which another restore or a server may have
    // created a member.
    if !is_unfinished(&member_dir) && holds_file(&member_dir, None) {
        return Err(Failure::error(not_empty(&directories.data_text)));
    }
    let _mark = Unfinished::mark(disk.clone(), &member_dir).map_err(Failure::error)?;
    let restored: Result<_, BoxError> = async {
        remove_remains(&*disk, &member_dir)?;
        let scratch = member_dir.join("archived");
        let verify = |shown: &Shown| check_sha256(&path, options.skip_hash_check, shown);
        // Here, so that it and the database in it belong to the owner of the data directory.
        create_dir_all(&*disk, &scratch).map_err(|error| path_error("mkdir", &scratch, &error))?;
        let located = source.locate(&scratch).await;
        let located = located.map_err(|failure| failure.message.unwrap_or_default())?;
        if options.format.is_none() {
            is_upstream = source.is_upstream(located.origin).await?;
        }
        // The archive then has higher revisions than it had for the other members.
        let has_run = located.restored_as.contains(&new_cluster.cluster_id);
        if bump == Bump::Default && has_run && new_cluster.members.len() > 1 {
            return Err("a cluster with these members and this token was already restored from this point. For a further \
                 member of it, run the command that the first restore has printed. To replace it, add --bump-revision=auto"
                .into());
        }
        let content = match (located.replay, copy) {
            (Some(replay), _) => Content::Archive(Box::new(replay)),
            (None, Some(copy)) => Content::Snapshot(as_snapshot(&copy.frozen, &scratch)?),
            (None, None) => {
                if is_upstream {
                    verify(&progress::bytes(path.metadata()?.len()))?;
                }
                Content::Snapshot(File::open(&RealDisk, &path)?)
            }
        };
        log(Line::info(
            "Trimming membership information from the backend...",
        ));
        let latest = match &content {
            Content::Snapshot(file) => last_revision(file),
            Content::Archive(replay) => Ok(Some(replay.revision())),
        };
        let bumped = match latest {
            // Its checksum or its import says what is wrong with it.
            Err(_) if matches!(bump, Bump::None | Bump::NoneIfLatest) => BumpedRevision::default(),
            latest => bump.raise(latest?.unwrap_or(0), located.known)?,
        };
        // The manual restores to a directory inside the data directory that is to be replaced.
        if matches!(bump, Bump::Auto | Bump::Default)
            && let Some(enclosing) = member_dir.ancestors().nth(2)
        {
            bumped.require_above(&enclosing.join("member"))?;
        }
        log_members(&new_cluster);
        let _shown = progress::spinner(format!("restoring to {}", directories.data_text));
        let wal_dir = std::path::absolute(&directories.wal)?;
        let member = NewMember {
            new_cluster: &new_cluster,
            bumped: &bumped,
            origin: located.origin,
            member_dir: &member_dir,
            wal_dir: &wal_dir,
            wal_options: Default::default(),
            disable_auth: options.disable_auth,
        };
        // What is open stays until it has been read.
        let remove_scratch = || {
            if scratch.exists() {
                disk.remove_dir_all(&scratch)
            } else {
                Ok(())
            }
        };
        let written = match content {
            Content::Snapshot(file) => {
                remove_scratch()?;
                if is_upstream {
                    let restore_id = restore_id::of(&file, bumped.revision, options.disable_auth)?;
                    member.write_for_upstream(&file, restore_id, &disk)
                } else {
                    member.write(&file, || verify(&Shown::nothing()), &disk)
                }
            }
            Content::Archive(replay) if is_upstream => {
                let (restore_id, file) = member.snapshot_of(*replay, &scratch)?;
                remove_scratch()?;
                member.write_for_upstream(&file, restore_id, &disk)
            }
            Content::Archive(replay) => {
                member.adopt(*replay, &disk)?;
                Ok(remove_scratch()?)
            }
        };
        let mut point = located.point;
        // Archivers date upstream's entries separately, so a time can select other entries on the
        // next host. Upstream etcd would not notice that its members differ.
        if let (RestorePoint::Archive { wanted, .. }, Some(origin)) = (&mut point, located.origin)
            && is_upstream
        {
            wanted.target = Target::Index(origin.index);
        }
        written.map(|()| (point, bumped.amount, located.recovered, located.shortfall))
    }
    .await;
    let (point, revision_bump, recovered, shortfall) = restored.map_err(|reason| {
        // Frees the disk space. The mark remains.
        let _ = remove_remains(&*disk, &member_dir);
        log(
            Line::warn("etcd will not start from this directory until a restore succeeds or the directory is removed")
                .with("data-dir", directories.data_text.as_str()),
        );
        Failure::error(reason)
    })?;
    // The member is complete: next to its database, the mark is ignored, and the server would
    // replace it as well.
    let moved = || {
        store::rename_into_place(&*disk, &member_dir)
            .and_then(|_| store::create_link(&*disk, &member_dir))
    };
    if !is_upstream && let Err(error) = moved() {
        let place = store::database_path(&member_dir);
        log(
            Line::warn("the database is moved into place when etcd starts")
                .with("error", path_error("rename", &place, &error)),
        );
    }
    say("restored snapshot");
    let mut others = new_cluster.members;
    others.retain(|member| member.id != new_cluster.own.0);
    Ok(RestoreResult {
        point,
        revision_bump,
        format: if is_upstream {
            DataFormat::Upstream
        } else {
            DataFormat::Native
        },
        wal_dir: std::path::absolute(&directories.wal)?,
        member_dir,
        others,
        recovered,
        shortfall,
    })
}

pub(crate) fn as_snapshot(state: &Frozen, scratch: &Path) -> Result<File, BoxError> {
    let path = scratch.join("snapshot.db");
    write_beside(state, &path)?.install()?;
    Ok(File::open(&RealDisk, &path)?)
}

/// What a state is restored from.
enum Content {
    Snapshot(File),
    /// A recovery point in an archive.
    Archive(Box<Replay>),
}

fn log_members(new_cluster: &NewCluster) {
    for member in &new_cluster.members {
        log(Line::info("added member")
            .display("cluster-id", new_cluster.cluster_id)
            .with("local-member-id", "0")
            .with("added-peer-id", format!("{:x}", member.id))
            .list("added-peer-peer-urls", &member.peer_urls)
            .with("added-peer-is-learner", member.is_learner));
    }
}

/// Rejects a snapshot whose checksum does not match. `shown` counts the bytes.
pub(crate) fn check_sha256(path: &Path, skip: bool, shown: &Shown) -> Result<(), BoxError> {
    let file = OsFile::open(path).map_err(|error| path_error("open", path, &error))?;
    let error_text = |error: io::Error| path_error("read", path, &error);
    let bytes = file.metadata().map_err(error_text)?.len();
    if bytes < SHA256_BYTES as u64 {
        return Err(format!("seek {}: invalid argument", path.display()).into());
    }
    if skip {
        return Ok(());
    }
    if !has_sha256(bytes) {
        return Err("snapshot missing hash but --skip-hash-check=false".into());
    }
    verify_sha256(bytes, |buffer, offset| {
        shown.add(buffer.len() as u64);
        Ok(file.read_at(buffer, offset).map_err(error_text)?)
    })
}

/// The directories of the new member.
struct Directories {
    /// The data directory as given by the user, for messages.
    data_text: String,
    data: PathBuf,
    wal: PathBuf,
    snap: PathBuf,
}

impl Directories {
    /// Rejects directories that contain anything except the remains of an interrupted restore.
    fn choose(data_dir: String, wal_dir: String, name: &str) -> Result<Self, BoxError> {
        let data_text = if data_dir.is_empty() {
            format!("{name}.etcd")
        } else {
            data_dir
        };
        let data = clean(Path::new(&data_text));
        let member = data.join("member");
        let is_unfinished = is_unfinished(&member);
        // A data directory may hold directories, such as `lost+found`, or the remains of an
        // interrupted restore.
        if !is_unfinished && holds_file(&data, None) {
            return Err(not_empty(&data_text).into());
        }
        let wal = match wal_dir.is_empty() {
            true => member.join("wal"),
            false if holds_file(Path::new(&wal_dir), None) => {
                let wal = quote(wal_dir);
                let hint = if is_unfinished {
                    ": if it was created by an interrupted restore, remove it"
                } else {
                    ""
                };
                return Err(format!("wal-dir {wal} exists{hint}").into());
            }
            false => PathBuf::from(wal_dir),
        };
        Ok(Self {
            data_text,
            snap: member.join("snap"),
            data,
            wal,
        })
    }

    /// The path always has a named parent, which can be synced.
    fn member_dir(&self) -> io::Result<PathBuf> {
        Ok(std::path::absolute(&self.data)?.join("member"))
    }
}

fn not_empty(data_dir: &str) -> String {
    format!(
        "data-dir {} not empty or could not be read",
        quote(data_dir)
    )
}

/// Whether all that a member directory contains was written by a restore that has not finished.
fn is_unfinished(member_dir: &Path) -> bool {
    let mark = store::database_path(member_dir);
    // A mark is durable before anything else is written. An empty file beside others is a lost
    // database, whose log may be intact.
    let is_lost = mark.metadata().is_ok_and(|it| it.len() == 0)
        && holds_file(member_dir, Some(mark.as_path()));
    !is_lost
        && !Store::exists(&RealDisk, member_dir)
        && matches!(
            Unfinished::find(&RealDisk, member_dir),
            Ok(Mark::Interrupted | Mark::InProgress)
        )
}

/// Whether a path is or contains more than directories, such as a file system's `lost+found`. What
/// cannot be read counts.
fn holds_file(directory: &Path, except: Option<&Path>) -> bool {
    let is_empty = |entry: io::Result<std::fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            let path = entry.path();
            except == Some(path.as_path())
                || entry.file_type().is_ok_and(|kind| kind.is_dir()) && !holds_file(&path, except)
        })
    };
    directory.exists()
        && !directory
            .read_dir()
            .is_ok_and(|mut entries| entries.all(is_empty))
}

/// Removes what a failed attempt has created in a marked directory, except the mark.
pub(crate) fn remove_remains(disk: &dyn Disk, member_dir: &Path) -> Result<(), BoxError> {
    for (directory, kept) in [
        (member_dir.to_owned(), "snap"),
        (member_dir.join("snap"), "db"),
    ] {
        let names = disk.names(&directory);
        for name in names.map_err(|error| path_error("open", &directory, &error))? {
            let path = directory.join(&name);
            if name != kept && disk.remove_file(&path).is_err() {
                match disk.remove_dir_all(&path) {
                    // A mount point stays, but it is empty now.
                    Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
                    removed => removed.map_err(|error| path_error("remove", &path, &error))?,
                }
            }
        }
    }
    Ok(())
}

/// What the new cluster has of its own.
const MEMBERS: [Bucket; 2] = [Bucket::Members, Bucket::MembersRemoved];

/// A member to be created in a marked directory.
pub(crate) struct NewMember<'a> {
    pub(crate) new_cluster: &'a NewCluster,
    pub(crate) bumped: &'a BumpedRevision,
    pub(crate) origin: Option<Origin>,
    pub(crate) member_dir: &'a Path,
    pub(crate) wal_dir: &'a Path,
    pub(crate) wal_options: etcd_storage::wal::Options,
    pub(crate) disable_auth: bool,
}

impl NewMember<'_> {
    /// Creates a member for this server, unless `verify` rejects the file meanwhile.
    pub(crate) fn write(
        &self,
        file: &File,
        verify: impl FnOnce() -> Result<(), BoxError> + Send,
        disk: &Arc<dyn Disk>,
    ) -> Result<(), BoxError> {
        let mut then = self.bootstrap()?;
        if self.disable_auth {
            then.buckets.extend(auth_disabled(file)?);
        }
        let edit = Edit {
            without: MEMBERS.to_vec(),
            then: Some(then),
        };
        let importer = Importer::vacant(disk.clone(), self.member_dir, PAGE_CACHE_BYTES)?;
        // All three read everything, and take seconds for each gigabyte.
        let (restore_id, imported) = thread::scope(|scope| {
            let verifying = thread::Builder::new()
                .spawn_scoped(scope, verify)
                .map_err(etcd_base::threads::cannot_start)?;
            let identity = || restore_id::of(file, self.bumped.revision, self.disable_auth);
            let identity = thread::Builder::new()
                .spawn_scoped(scope, identity)
                .map_err(etcd_base::threads::cannot_start)?;
            let imported = importer.import(file, &edit);
            // The others may fail because of what this one finds.
            (verifying.join()).map_err(|_| "the snapshot cannot be verified")??;
            let restore_id = identity.join().map_err(|_| "the data cannot be hashed")??;
            Ok::<_, BoxError>((restore_id, imported?))
        })?;
        imported.set_restore_id(restore_id)?;
        self.write_log(disk, restore_id)?;
        imported.install()?.close()?;
        Ok(())
    }

    /// Creates a member from a database that needs no import.
    fn adopt(&self, replay: Replay, disk: &Arc<dyn Disk>) -> Result<(), BoxError> {
        let mut database = replay.finish()?;
        let state = database.frozen()?;
        let restore_id = restore_id::of_state(&state, self.bumped.revision, self.disable_auth)?;
        let mut then = self.bootstrap()?;
        let mut old = Vec::new();
        for bucket in MEMBERS {
            state.rows(bucket.name(), &mut |key, _| {
                old.push(BucketWrite::delete(bucket, key.to_vec()));
                Ok(())
            })??;
        }
        if self.disable_auth {
            let bucket = Bucket::Auth;
            state.rows(bucket.name(), &mut |key, value| {
                then.buckets.extend(disabled(bucket, key, value));
                Ok(())
            })??;
        }
        drop(state);
        // A member may have the ID of an old one.
        old.append(&mut then.buckets);
        then.buckets = old;
        database.begin_log(&then, restore_id)?;
        self.write_log(disk, restore_id)?;
        let written = database.path();
        // Opened before the other one is closed: the kernel may forget a failed write of a file
        // that nobody has open.
        let file = disk.open(&written, Access::Write);
        let file = file.map_err(|error| path_error("open", &written, &error))?;
        database.close()?;
        let synced = file.sync_data();
        synced.map_err(|error| path_error("fsync", &written, &error))?;
        disk.rename(&written, &store::link_path(self.member_dir))?;
        disk.sync_dir(self.member_dir)?;
        Ok(())
    }

    /// Writes a recovery point in an archive as a snapshot, for an upstream member.
    fn snapshot_of(&self, replay: Replay, scratch: &Path) -> Result<(RestoreId, File), BoxError> {
        let database = replay.finish()?;
        let state = database.frozen()?;
        let restore_id = restore_id::of_state(&state, self.bumped.revision, self.disable_auth)?;
        Ok((restore_id, as_snapshot(&state, scratch)?))
    }

    /// Creates a member for upstream etcd. Its database replaces the mark.
    fn write_for_upstream(
        &self,
        file: &File,
        restore_id: RestoreId,
        disk: &Arc<dyn Disk>,
    ) -> Result<(), BoxError> {
        let snap_dir = self.member_dir.join("snap");
        let auth = if self.disable_auth {
            auth_disabled(file)?
        } else {
            None
        };
        let database = upstream_member::write(
            file,
            self.new_cluster,
            self.bumped.revision,
            auth,
            &snap_dir,
        )?;
        self.write_log(disk, restore_id)?;
        Ok(database.install()?)
    }

    /// What makes the database that of a new cluster, apart from the old members.
    fn bootstrap(&self) -> Result<Checkpoint, BoxError> {
        let (_, members) = self.new_cluster.membership()?;
        let mut then = Checkpoint {
            applied_index: self.new_cluster.index(),
            applied_term: TERM,
            conf_state: self.new_cluster.conf_state(),
            buckets: members,
            ..Checkpoint::default()
        };
        if let Some(revision) = self.bumped.revision {
            then.buckets.push(compacted_until(revision));
            then.changes.push(Arc::from([without_content(revision)]));
        }
        Ok(then)
    }

    fn write_log(&self, disk: &Arc<dyn Disk>, restore_id: RestoreId) -> Result<(), BoxError> {
        self.bumped.check(Some(restore_id))?;
        // etcd's raft starts from this file, and its tools read the log from there.
        let (new_cluster, snap_dir) = (self.new_cluster, self.member_dir.join("snap"));
        let (at, members) = (
            (new_cluster.index(), TERM),
            new_cluster.membership()?.0.to_tree(),
        );
        create_dir_all(&**disk, &snap_dir)
            .and_then(|()| {
                snap_file::write(&**disk, &snap_dir, at, new_cluster.conf_state(), members)
            })
            .map_err(|error| format!("write a .snap file in {}: {error}", snap_dir.display()))?;
        let parent = self.wal_dir.parent().unwrap_or(self.wal_dir);
        create_dir_all(&**disk, parent).map_err(|error| path_error("mkdir", parent, &error))?;
        Ok(self.new_cluster.write_log(
            disk,
            self.wal_dir,
            restore_id,
            self.origin,
            self.wal_options,
        )?)
    }
}

/// The row that disables authentication, if it is enabled.
fn auth_disabled(file: &File) -> Result<Option<BucketWrite>, BboltError> {
    let bucket = Bucket::Auth;
    let Some(found) = file.find_bucket(bucket.name())? else {
        return Ok(None);
    };
    let mut rows = file.rows(&found);
    while let Some((key, value)) = rows.next()? {
        let write = disabled(bucket, key, value);
        if write.is_some() {
            return Ok(write);
        }
    }
    Ok(None)
}

/// What takes the place of the row that enables authentication.
fn disabled(bucket: Bucket, key: &[u8], value: &[u8]) -> Option<BucketWrite> {
    let row = BucketRow {
        bucket,
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
    };
    row.is_auth_enabled()
        .then(|| BucketWrite::put(bucket, row.key, vec![0]))
}

/// Normalises a path like Go does.
fn clean(path: &Path) -> PathBuf {
    let cleaned: PathBuf = path
        .components()
        .filter(|part| *part != Component::CurDir)
        .collect();
    if cleaned.as_os_str().is_empty() {
        PathBuf::from(".")
    } else {
        cleaned
    }
}

fn without_content(revision: Revision) -> Change {
    Change {
        row: RevisionRow {
            revision,
            tombstone: false,
            key: Bytes::new(),
            create_revision: 0,
            version: 0,
            lease: 0,
            record_bytes: 0,
        },
        record: Bytes::new(),
        previous: None,
        previous_lease: 0,
    }
}
