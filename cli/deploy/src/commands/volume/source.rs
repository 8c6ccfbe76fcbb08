//! The backup that a restore reads: an archive, the snapshots that the hosts have made, or the old copies
//! of the last restore.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufReader, Read},
    os::fd::AsFd as _,
    path::Path,
    sync::Arc,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_protocol::projects::{
    Parcel,
    backups::{Repository, Snapshot},
    requests, section,
    stream::Chunks,
};
use cli_ssh::screen::Screen;
use flate2::bufread::MultiGzDecoder;
use overlay_api::{backups::format_age, containers::Name};
use tokio::sync::Mutex;

use super::{
    BUFFER_BYTES, FORMAT_WITH_FILES, Manifest, format_time,
    repository::{Reader, require_restic},
};
use crate::{
    apply::transfer::{Meter, Sender},
    cluster::Host,
    planning::{
        World,
        item::Item,
        restored,
        snapshots::{self, Wanted},
        trials::Trial,
        undo, volumes,
    },
    session::Session,
};

/// The largest window that `zstd --long` uses, as a power of two.
const MAX_ZSTD_WINDOW_LOG: u32 = 31;

type Input = Box<dyn Read + Send>;

pub(super) struct Source {
    /// For snapshots, this describes the parts as if they were one archive.
    pub(super) manifest: Manifest,
    pub(super) notes: Vec<String>,
    /// The notes about data that the backup should have, but lacks.
    pub(super) gaps: Vec<String>,
    contents: Contents,
}

enum Contents {
    /// The rest of an archive, after its manifest.
    Archive(Arc<Mutex<Input>>),
    Snapshots(Repository, Vec<Part>),
    /// The old copies that the restore of this time has kept.
    Replaced(i64),
}

struct Part {
    snapshot: Snapshot,
    manifest: Manifest,
    /// Those of its items that belong to the backup. Another part may have a newer copy of the others.
    taken: Vec<Item>,
}

/// The items to restore: each as it was saved, and with its new host and name.
pub(super) type Placed<'a> = [(&'a Item, &'a Item)];

fn place_of<'a>(original: &Item, placed: &Placed<'a>) -> Option<&'a Item> {
    let found = placed.iter().find(|(saved, _)| saved.host == original.host && saved.name == original.name);
    found.map(|(_, place)| *place)
}

/// Undoes the compression of gzip or zstd, which the first bytes show.
fn decompressed(mut file: impl Read + Send + 'static) -> Result<Input> {
    let mut magic = Vec::new();
    (&mut file).take(4).read_to_end(&mut magic)?;

    let input = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(magic.clone()).chain(file));
    let plain: Input = match magic[..] {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(input)),
        // pzstd begins with a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50, 0x2a, 0x4d, 0x18] => {
            let mut decoder = zstd::Decoder::with_buffer(input)?;
            decoder.window_log_max(MAX_ZSTD_WINDOW_LOG)?;
            Box::new(decoder)
        }
        _ => return Ok(Box::new(input)),
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, plain)))
}

impl Source {
    pub(super) fn from_archive(path: &Path, project: &Name) -> Result<Self> {
        let file = if path == Path::new("-") {
            io::stdin().as_fd().try_clone_to_owned()?.into()
        } else {
            File::open(path)?
        };

        let mut input = decompressed(file)?;
        let manifest = Manifest::parse(&section::read_manifest(&mut input)?, project)?;
        let contents = Contents::Archive(Arc::new(Mutex::new(input)));
        Ok(Self { manifest, notes: Vec::new(), gaps: Vec::new(), contents })
    }

    /// Treats the data from before the last restore as a backup.
    pub(super) fn from_last_restore(session: &Session<'_>, world: &World) -> Result<Self> {
        let project = &session.project;
        let last = session.history.last_restore.as_ref().filter(|last| !last.replaced.is_empty());
        let last = last.with_context(|| {
            format!(
                "no restore of {project} can be undone. `cli volume list` shows the old copies of its data"
            )
        })?;

        let manifest = Manifest {
            time: format_time(last.time_s),
            items: undo::items(last, world)?,
            release: last.release.clone(),
            ..Manifest::empty(project, world)
        };
        Ok(Self { manifest, notes: Vec::new(), gaps: Vec::new(), contents: Contents::Replaced(last.time_s) })
    }

    /// Finds the snapshot `id` or the newest one, and the other hosts' parts of the same backup.
    pub(super) async fn from_snapshots(reader: &Reader<'_>, id: Option<&str>) -> Result<Self> {
        let (all, problem) = reader.list().await?;
        if let Some(problem) = &problem {
            if all.is_empty() {
                bail!("{problem}");
            }
            if id.is_none_or(|id| id == "latest") {
                bail!(
                    "{problem}, so the newest backup is unknown. `cli volume snapshots` lists the others, \
                     and --snapshot chooses one of them"
                );
            }
        }

        let selected = snapshots::select(&all, id).with_context(|| reader.repository.shown())?;
        let first = reader.manifest(selected).await?;

        let expected = volumes::items(&first.ledger).into_iter();
        let mut wanted = Wanted::new(expected.filter(|item| !first.left_out().contains(&first.shown(item))));
        let mut manifest = Manifest { items: Vec::new(), ..first.clone() };
        let mut parts = Vec::new();
        for snapshot in wanted.candidates(selected, &all) {
            if wanted.remaining().is_empty() {
                break;
            }

            let own = if snapshot == selected { first.clone() } else { reader.manifest(snapshot).await? };
            let taken = wanted.take(&own.items);
            if !taken.is_empty() {
                manifest.items.extend(taken.iter().cloned());
                parts.push(Part { snapshot: snapshot.clone(), manifest: own, taken });
            }
        }

        let is_same_release = |part: &Part| {
            let both = part.manifest.release.as_ref().zip(first.release.as_ref());
            both.is_some_and(|(own, first)| restored::has_same_images(own, first))
        };
        if !parts.iter().all(is_same_release) {
            manifest.release = None;
        }

        let mut notes = Vec::from_iter(spread_note(&parts));
        notes.extend(order_note(&parts));
        notes.extend(problem);
        let gap = |(host, key): &(String, _)| {
            format!("no snapshot has {}, which was on {host}", manifest.shown_key(key))
        };
        let gaps = wanted.remaining().iter().map(gap).collect();
        Ok(Self { manifest, notes, gaps, contents: Contents::Snapshots(reader.repository.clone(), parts) })
    }

    /// Reads the rest of the backup, and verifies its checksums. Snapshots need their `reader`. The hosts of
    /// the `trials` get their dumps.
    pub(super) async fn verify(
        &self,
        reader: Option<&Reader<'_>>,
        trials: &[(Trial, &Host)],
        screen: &Screen,
    ) -> Result<()> {
        let receiver =
            |item: &Item| trials.iter().find(|(trial, _)| trial.loads(item)).map(|(_, host)| *host);
        match &self.contents {
            Contents::Archive(input) => {
                for item in &self.manifest.items {
                    let Some(host) = receiver(item) else {
                        screen.progress("reading the archive");
                        section::skip(&mut *input.lock().await)?;
                        continue;
                    };
                    host.request(requests::ReceiveDump(item.parcel())).await?;
                    self.send_section(input, item, host, screen).await?;
                }
                section::read_end(&mut *input.lock().await)
            }
            Contents::Snapshots(repository, parts) => {
                let reader = reader.context("no host reads the repository")?;
                self.check_hosts([reader.host].into_iter())?;
                for Part { snapshot, manifest, taken } in parts {
                    let host = reader.host.name();
                    screen.progress(&format!("{host} is reading the snapshot {}", snapshot.short_id()));
                    reader.verify(snapshot, manifest.items.len()).await?;

                    for (position, item) in manifest.items.iter().enumerate() {
                        if let Some(host) = receiver(item)
                            && taken.iter().any(|taken| taken.name == item.name)
                        {
                            host.request(manifest.fetch_dump(position, repository, snapshot)).await?;
                        }
                    }
                }
                Ok(())
            }
            Contents::Replaced(_) => bail!("an old copy has no checksums"),
        }
    }

    /// Passes the archive's next section, which is that of `item`, to a host whose incoming stream has begun.
    async fn send_section(
        &self,
        input: &Arc<Mutex<Input>>,
        item: &Item,
        host: &Host,
        screen: &Screen,
    ) -> Result<()> {
        let mut input = Arc::clone(input).lock_owned().await;
        let chunks = Chunks::spawn(move |out| section::read(&mut *input, out, |_| Ok(())));

        let shown = self.manifest.shown(item);
        Sender::Local(chunks).send(&[host], Meter::new(screen, &shown, Some(item.measurement.bytes))).await?;
        host.request(requests::EndStream).await
    }

    pub(super) fn repository(&self) -> Option<&Repository> {
        if let Contents::Snapshots(repository, _) = &self.contents { Some(repository) } else { None }
    }

    /// Names the time at which an item was saved, and its snapshot.
    pub(super) fn origin(&self, saved: &Item) -> String {
        let Contents::Snapshots(_, parts) = &self.contents else { return self.manifest.time.clone() };
        let is_saved = |item: &Item| item.host == saved.host && item.name == saved.name;
        let part = parts.iter().find(|part| part.taken.iter().any(is_saved));
        part.map_or_default(|part| format!("{}, snapshot {}", part.manifest.time, part.snapshot.short_id()))
    }

    /// Fails if one of these hosts cannot read the backup.
    pub(super) fn check_hosts<'a>(&self, mut hosts: impl Iterator<Item = &'a Host>) -> Result<()> {
        match &self.contents {
            Contents::Archive(_) => Ok(()),
            Contents::Replaced(_) => hosts.try_for_each(Host::require_own_release),
            Contents::Snapshots(_, parts) => hosts.try_for_each(|host| {
                if parts.iter().any(|part| part.manifest.format == FORMAT_WITH_FILES) {
                    host.require_own_release()?;
                }
                require_restic(host)
            }),
        }
    }

    /// Lets the hosts unpack and verify the items beside their present data.
    pub(super) async fn stage(&self, session: &Session<'_>, placed: &Placed<'_>) -> Result<()> {
        match &self.contents {
            Contents::Archive(input) => self.stage_archive(session, input, placed).await,
            Contents::Snapshots(repository, parts) => {
                for part in parts {
                    stage_snapshot(session, repository, part, placed).await?;
                }
                Ok(())
            }
            Contents::Replaced(restore_s) => {
                for (_, item) in placed {
                    let request = requests::ImportReplaced { name: item.name.clone(), restore_s: *restore_s };
                    // After an interruption, a host may have the earlier data in its place.
                    ensure!(
                        session.cluster.host(&item.host)?.request(request).await?
                            || session.history.phase.is_restoring(),
                        "{} does not know the old copy of {}, or that data has moved since the restore",
                        item.host,
                        self.manifest.shown(item)
                    );
                }
                Ok(())
            }
        }
    }

    async fn stage_archive(
        &self,
        session: &Session<'_>,
        input: &Arc<Mutex<Input>>,
        placed: &Placed<'_>,
    ) -> Result<()> {
        for original in &self.manifest.items {
            let Some(item) = place_of(original, placed) else {
                let mut input = Arc::clone(input).lock_owned().await;
                // Hosts may be waiting for heartbeats meanwhile.
                tokio::task::spawn_blocking(move || section::skip(&mut *input)).await??;
                continue;
            };

            let (host, shown) = (session.cluster.host(&item.host)?, self.manifest.shown(item));
            host.request(requests::ImportData(original.parcel_as(&item.name))).await?;
            self.send_section(input, item, host, session.screen).await?;
            session.screen.step(&format!("{} has unpacked and verified {shown}", item.host));
        }
        section::read_end(&mut *input.lock().await)
    }
}

async fn stage_snapshot(
    session: &Session<'_>,
    repository: &Repository,
    part: &Part,
    placed: &Placed<'_>,
) -> Result<()> {
    let items = &part.manifest.items;
    let mut by_host: BTreeMap<&String, Vec<Option<Parcel>>> = BTreeMap::new();
    for (index, original) in items.iter().enumerate() {
        let is_taken = part.taken.iter().any(|taken| taken.name == original.name);
        let Some(item) = place_of(original, placed).filter(|_| is_taken) else { continue };
        let parcels = by_host.entry(&item.host).or_insert_with(|| vec![None; items.len()]);
        parcels[index] = Some(original.parcel_as(&item.name));
    }

    let id = part.snapshot.short_id();
    for (host, parcels) in by_host {
        session.screen.progress(&format!("{host} is reading the snapshot {id}"));
        let (repository, snapshot) = (repository.clone(), part.snapshot.id.clone());
        session
            .cluster
            .host(host)?
            .request(requests::ImportSnapshot { repository, snapshot, parcels })
            .await?;
        session.screen.step(&format!("{host} has unpacked and verified the snapshot {id}"));
    }
    Ok(())
}

/// Warns of live copies that precede a dump, because their host's backup has failed or is still running.
fn order_note(parts: &[Part]) -> Option<String> {
    let snapshots = || parts.iter().map(|part| &part.snapshot);
    let newest_s = snapshots::newest_leading_s(snapshots());
    let early =
        snapshots().find(|snapshot| snapshot.follows_s.is_some_and(|follows_s| follows_s < newest_s))?;
    Some(format!(
        "the live copies from {} are older than the other data, so its newest rows may lack their files. \
         With --snapshot {}, all data is from that earlier backup",
        early.host,
        early.short_id()
    ))
}

/// Says how close in time the parts are, if there are several.
fn spread_note(parts: &[Part]) -> Option<String> {
    let times: BTreeSet<i64> = parts.iter().filter_map(|part| part.manifest.time_s()).collect();
    let spread_s = times.last()? - times.first()?;
    let spread = if spread_s < 60 { format!("{spread_s} s") } else { format_age(spread_s) };
    (parts.len() > 1).then(|| format!("the backup is in several snapshots, and the parts are {spread} apart"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::Write as _;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn archive_of_release_0_6_0_is_read_whole() -> Result<()> {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/formats/0.6.0/volumes.tar.gz");
        let source = Source::from_archive(Path::new(path), &"files".parse()?)?;
        let Contents::Archive(input) = &source.contents else { panic!("it is no archive") };
        let input = &mut *input.blocking_lock();

        let mut contents = BTreeMap::new();
        for item in &source.manifest.items {
            let text: &mut String = contents.entry(source.manifest.shown(item)).or_default();
            section::read(input, &mut io::sink(), |mut entry| Ok(entry.read_to_string(text).map(drop)?))?;
        }
        section::read_end(input)?;

        assert_eq!(contents.len(), 5);
        assert!(contents.values().all(|text| text.contains("row\n")), "{contents:?}");
        assert_eq!(contents["./app.db"], "sample\nrow\n");
        Ok(())
    }

    #[test]
    fn compressed_archive_is_read_whole_or_refused() {
        let mut archive = Vec::new();
        section::write_file(&mut archive, section::MANIFEST, b"{}").unwrap();
        archive.extend(section::END);

        let read = |bytes: &[u8]| {
            let mut input = decompressed(io::Cursor::new(bytes.to_vec()))?;
            section::read_manifest(&mut input).and_then(|_| section::read_end(&mut input))
        };
        let zstd = |bytes: &[u8]| zstd::encode_all(bytes, 1).unwrap();
        for compress in [<[u8]>::to_vec as fn(&[u8]) -> Vec<u8>, gzip, zstd] {
            // Parallel compressors write several frames.
            let compressed = [compress(&archive[..700]), compress(&archive[700..])].concat();
            read(&compressed).unwrap();
            assert!(read(&compressed[..compressed.len() - 30]).is_err());
        }
    }
}
