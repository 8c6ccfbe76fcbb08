//! Asks Docker's containerd image store whether a registry has an image.
//!
//! That store reports a digest for every image, including a local build. It labels the images that were
//! pulled or pushed, but Docker 28 shows this label only in the index at the end of `docker save`.

use std::{
    io::{BufReader, Read},
    process::{Command, Stdio},
    time::Duration,
};

use cli_common::json::{fields, items};
use futures_util::future::join_all;
use serde_json::Value;
use tokio::{task::spawn_blocking, time::timeout};

use super::{Image, REGISTRY};

/// The prefix of the label. The registry's host name follows it.
const SOURCE_LABEL: &str = "containerd.io/distribution.source.";
/// How long a very large image may delay the plan. This must stay well below the timeout of a survey.
const TIMEOUT: Duration = Duration::from_secs(20);
const BUFFER_BYTES: usize = 64 << 10;

/// Determines the origins that `docker image inspect` has left unknown, for images by their names.
/// If Docker fails or is too slow, the origin stays unknown.
pub async fn find_origins<'a>(images: impl IntoIterator<Item = (&'a String, &'a mut Image)>) {
    let mut lookups = Vec::new();
    for (name, image) in images {
        // A pinned tag or a digest means the same image everywhere, so its origin decides nothing.
        if name.starts_with(REGISTRY) || name.contains('@') {
            image.is_origin_unknown = false;
        } else if image.is_origin_unknown {
            lookups.push(find_origin(image));
        }
    }
    join_all(lookups).await;
}

async fn find_origin(image: &mut Image) {
    let Some(index) = saved_index(&image.id).await else { return };
    let mut labels = items(&index["manifests"]).flat_map(|manifest| fields(&manifest["annotations"]));
    image.set_origin(labels.any(|(label, _)| label.starts_with(SOURCE_LABEL)));
}

/// Returns the OCI index that `docker save` writes for an image, and discards the layers.
async fn saved_index(id: &str) -> Option<Value> {
    let mut docker = Command::new("docker");
    docker.args(["save", "--", id]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut save = docker.spawn().ok()?;

    let archive = save.stdout.take();
    let index = timeout(TIMEOUT, spawn_blocking(|| read_index(archive?))).await;

    // After a timeout, this also ends the reading thread.
    let _ = save.kill();
    let _ = save.wait();
    index.ok()?.ok()?
}

fn read_index(archive: impl Read) -> Option<Value> {
    let mut archive = tar::Archive::new(BufReader::with_capacity(BUFFER_BYTES, archive));
    let mut entries = archive.entries().ok()?.map_while(Result::ok);
    let index = entries.find(|entry| *entry.path_bytes() == *b"index.json")?;
    serde_json::from_reader(index).ok()
}
