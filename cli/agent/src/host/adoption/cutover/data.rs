//! Converts a member's data with `store cutover`.
//!
//! All temporary files are in one directory inside the new member's data directory. That disk must have room
//! for the data anyway, and the result can then be renamed into place.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::{
        DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown,
    },
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::{backup::backup_file, hosts::client_url, replace::create_private, run::stdout};
use cli_protocol::cluster::{
    adoption::{
        cutover::{CHUNK_BYTES, Engine, Excerpt, LogPosition, Plan, Source},
        flags::minor_version,
    },
    files,
    wire::{BACKUP_TIMEOUT, STEP_TIMEOUT},
};
use serde::de::DeserializeOwned;
use time::OffsetDateTime;
use weft_common::cutover::Converted;

use crate::host::{
    adoption::undo,
    aside::{self, Mounts},
    prefix, store,
};

/// The size of etcd's database above which it refuses writes, unless `--quota-backend-bytes` says otherwise.
const ETCD_QUOTA_BYTES: u64 = 2 << 30;

pub(super) struct Data<'a> {
    pub(super) plan: &'a Plan,
    /// The timeout of each step.
    pub(super) timeout: Duration,
}

fn remove_dir(dir: &str) -> Result<()> {
    if Path::new(dir).exists() {
        fs::remove_dir_all(dir).with_context(|| dir.to_owned())?;
    }
    Ok(())
}

fn create_private_dir(dir: &str) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(|| dir.to_owned())
}

impl Data<'_> {
    fn dir(&self, engine: Engine) -> &str {
        match engine {
            Engine::Etcd => self.plan.etcd.state_dir.as_deref().unwrap_or_default(),
            Engine::Store => files::DATA,
        }
    }

    fn old_dir(&self) -> &str {
        self.dir(self.plan.to.other())
    }

    fn new_dir(&self) -> &str {
        self.dir(self.plan.to)
    }

    fn scratch(&self, name: &str) -> String {
        format!("{}/weft-cutover/{name}", self.new_dir())
    }

    async fn run<T: DeserializeOwned>(&self, step: &[&str]) -> Result<T> {
        let [store, ..] = prefix::binaries();
        let temporary = format!("TMPDIR={}", self.scratch(""));
        let start = ["/usr/bin/env", temporary.as_str(), store.as_str(), "cutover"];
        Ok(serde_json::from_str(&stdout(&[&start[..], step].concat(), self.timeout).await?)?)
    }

    /// Creates the new member in a staging directory, which belongs to the member's user.
    async fn stage(&self, step: &[&str]) -> Result<Converted> {
        let staged = self.scratch("staged");
        remove_dir(&staged)?;
        create_private_dir(&staged)?;
        let owner = fs::metadata(self.new_dir())?;
        chown(&staged, Some(owner.uid()), Some(owner.gid()))?;

        let Plan { id, address, members, .. } = self.plan;
        let (name, _) = members.iter().find(|(_, other)| other == address).context("it has no member")?;
        let all = members.iter().map(|(name, address)| format!("{name}={}", files::peer_url(*address)));
        let flags = [
            format!("--data-dir={staged}"),
            format!("--name={name}"),
            format!("--initial-advertise-peer-urls={}", files::peer_url(*address)),
            format!("--initial-cluster={}", all.collect::<Vec<_>>().join(",")),
            format!("--initial-cluster-token={id}"),
        ];
        let converted = self.run(&[step, &flags.each_ref().map(String::as_str)[..]].concat()).await?;

        // A power loss must not separate the data from the progress that refers to it.
        for dir in [self.scratch(""), self.new_dir().to_owned()] {
            File::open(dir)?.sync_all()?;
        }
        Ok(converted)
    }

    /// Converts a copy of the running member's data, and deletes the result.
    pub(super) async fn rehearse(plan: &Plan) -> Result<()> {
        let data = Data { plan, timeout: BACKUP_TIMEOUT };
        match plan.to {
            Engine::Etcd => undo::recreate_data_dir().await?,
            Engine::Store => {
                stdout(&["install", "-d", "-m", "0755", "/var/lib/weft"], STEP_TIMEOUT).await?;
                create_private_dir(files::DATA)?;
                stdout(&["chown", "weft-store:", files::DATA], STEP_TIMEOUT).await?;
            }
        }

        data.empty_scratch()?;
        match plan.to {
            Engine::Etcd => data.rehearse_return().await?,
            Engine::Store => data.rehearse_adoption().await?,
        }
        data.empty_scratch()
    }

    fn empty_scratch(&self) -> Result<()> {
        let dir = self.scratch("");
        remove_dir(&dir)?;
        create_private_dir(&dir)?;
        // The member's user must reach the staging directory.
        fs::set_permissions(&dir, Permissions::from_mode(0o711)).context(dir)
    }

    async fn rehearse_adoption(&self) -> Result<()> {
        let [copy, snap, wal, tail] =
            ["copy", "copy/snap", "copy/wal", "tail"].map(|name| self.scratch(name));
        create_private_dir(&snap)?;
        create_private_dir(&wal)?;
        fs::write(&tail, "")?;

        // Only etcd itself can make a consistent copy of its database.
        let etcd = store::client_as("admin", vec![client_url(self.plan.address)])?;
        backup_file::save(&Path::new(&snap).join("db"), &etcd, etcd.v2()).await?;

        // etcd may write or delete a file while it is copied.
        let mut attempts = 3;
        loop {
            attempts -= 1;
            let copied = self.copy_files("snap", &snap).and_then(|()| self.copy_files("wal", &wal));
            let result = match copied {
                Ok(()) => self.stage(&["to-store", &copy, &tail]).await.map(drop),
                Err(error) => Err(error),
            };
            if result.is_ok() || attempts == 0 {
                return result;
            }
            remove_dir(&wal)?;
            create_private_dir(&wal)?;
        }
    }

    /// Copies the files `member/KIND/*.KIND` of etcd.
    fn copy_files(&self, kind: &str, to: &str) -> Result<()> {
        let from = Path::new(self.old_dir()).join("member").join(kind);
        for entry in fs::read_dir(&from).with_context(|| from.display().to_string())? {
            let entry = entry?;
            if entry.path().extension().is_some_and(|extension| extension == kind) {
                fs::copy(entry.path(), Path::new(to).join(entry.file_name()))
                    .with_context(|| to.to_owned())?;
            }
        }
        Ok(())
    }

    async fn rehearse_return(&self) -> Result<()> {
        let backup = self.scratch("backup");
        self.run::<()>(&["export", self.old_dir(), &backup]).await?;
        let Converted { bytes, has_v2, .. } = self.stage(&["to-etcd", &backup]).await?;

        let etcd = &self.plan.etcd;
        let quota = etcd.flag("quota-backend-bytes").and_then(|text| text.parse::<u64>().ok());
        let quota = quota.filter(|quota| *quota > 0).unwrap_or(ETCD_QUOTA_BYTES);
        ensure!(
            bytes < quota,
            "the data has {bytes} bytes, and etcd refuses writes above {quota}: compact the history, or \
             delete keys"
        );
        if has_v2 && minor_version(&etcd.version) >= Some((3, 6)) {
            bail!(
                "the store has v2 keys or users, with which etcd {} does not start: delete them",
                etcd.version
            );
        }
        Ok(())
    }

    pub(super) async fn position(&self) -> Result<LogPosition> {
        self.run(&["position", self.old_dir()]).await
    }

    /// Returns an excerpt of the old member's data in base64, or `None` if it does not have that.
    pub(super) async fn read(&self, excerpt: Excerpt) -> Result<Option<String>> {
        let mut bytes = Vec::new();
        match excerpt {
            Excerpt::Tail { after } => {
                let tail = self.scratch("tail");
                let has_tail = self.plan.to == Engine::Store
                    && self.run::<bool>(&["tail", self.old_dir(), &after.to_string(), &tail]).await?;
                if !has_tail || fs::metadata(&tail)?.len() > 4 * CHUNK_BYTES {
                    return Ok(None);
                }
                bytes = fs::read(&tail)?;
            }
            Excerpt::Backup { offset } => {
                let backup = self.scratch("backup");
                if offset == 0 {
                    self.run::<()>(&["export", self.old_dir(), &backup]).await?;
                }
                let mut file = File::open(&backup).context(backup)?;
                file.seek(SeekFrom::Start(offset))?;
                if file.take(CHUNK_BYTES).read_to_end(&mut bytes)? == 0 {
                    return Ok(None);
                }
            }
        }
        Ok(Some(BASE64_STANDARD.encode(bytes)))
    }

    /// Stores a chunk of the newest member's backup.
    pub(super) fn receive(&self, offset: u64, chunk: &str) -> Result<()> {
        let backup = self.scratch("backup");
        let file = File::options().write(true).create(true).truncate(offset == 0).mode(0o600).open(&backup);
        let bytes = BASE64_STANDARD.decode(chunk)?;
        file.and_then(|file| file.write_all_at(&bytes, offset)).context(backup)
    }

    /// Stages the new member, and returns its cluster's ID.
    pub(super) async fn convert(&self, source: &Source) -> Result<u64> {
        let [backup, tail_file] = ["backup", "tail"].map(|name| self.scratch(name));
        let converted = match (source, self.plan.to) {
            (Source::Own { tail }, Engine::Store) => {
                create_private(Path::new(&tail_file))?.write_all(&BASE64_STANDARD.decode(tail)?)?;
                self.stage(&["to-store", self.old_dir(), &tail_file]).await?
            }
            (Source::Own { .. }, Engine::Etcd) => bail!("etcd's data can only be made from a backup"),
            (Source::Backup, Engine::Store) => self.stage(&["to-store", &backup]).await?,
            (Source::Backup, Engine::Etcd) => self.stage(&["to-etcd", &backup]).await?,
        };
        Ok(converted.cluster)
    }

    /// Moves the staged member into place, unless it is there already. etcd's earlier data is kept.
    pub(super) fn install(&self) -> Result<()> {
        let staged = self.scratch("staged/member");
        if !Path::new(&staged).exists() {
            return Ok(());
        }
        let member = Path::new(self.new_dir()).join("member");
        aside::put_aside(&member, &files::stamp(OffsetDateTime::now_utc()))?;
        aside::rename(Path::new(&staged), &member)?;
        Ok(File::open(self.new_dir())?.sync_all()?)
    }

    pub(super) async fn is_unused(&self) -> Result<bool> {
        if Path::new(&self.scratch("staged/member")).exists() {
            return Ok(true);
        }
        self.run(&["is-unused", self.new_dir()]).await
    }

    /// Deletes the temporary files. If etcd has won, the store's data is outdated, and must not start again.
    pub(super) fn clean_up(&self, winner: Engine) -> Result<()> {
        remove_dir(&self.scratch(""))?;
        match (winner, self.plan.to) {
            (Engine::Store, _) => Ok(()),
            // It is only a copy of etcd's data.
            (Engine::Etcd, Engine::Store) => remove_dir(&format!("{}/member", files::DATA)),
            (Engine::Etcd, Engine::Etcd) => {
                let stamp = files::stamp(OffsetDateTime::now_utc());
                Mounts::read()?.move_data_aside(Path::new(files::DATA), &stamp).map(drop)
            }
        }
    }
}
