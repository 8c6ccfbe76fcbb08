//! Copies an image to several hosts at once, without the layers that they have.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use cli_protocol::projects::{
    format_size,
    image::{Image, export},
    requests,
    stream::Chunks,
};
use cli_ssh::screen::Screen;
use futures_util::future::join_all;

use super::transfer::{Meter, Sender};
use crate::cluster::{Host, all};

pub(super) struct ImageCopy<'a> {
    pub(super) screen: &'a Screen,
    /// The host that has the image, or `None` for this machine.
    pub(super) source: Option<&'a Host>,
    pub(super) image: &'a Image,
    /// The one name that travels with the image.
    pub(super) name: &'a str,
    pub(super) shown: &'a str,
}

impl ImageCopy<'_> {
    pub(super) async fn to(&self, hosts: &[&Host]) -> Result<()> {
        let ask = async |host: &&Host| {
            host.request(requests::SharedLayers { layers: self.image.layers.clone() }).await
        };
        let mut groups: BTreeMap<usize, Vec<&Host>> = BTreeMap::new();
        for (host, shared) in hosts.iter().zip(all(hosts.iter().map(ask)).await?) {
            groups.entry(shared).or_default().push(host);
        }

        while let Some((skipped, group)) = groups.pop_last() {
            all(group.iter().map(|host| host.request(requests::ImportImage { image: self.name.to_owned() })))
                .await?;
            let sent =
                self.export(skipped).await?.send(&group, Meter::new(self.screen, self.shown, None)).await?;

            for (host, loaded) in
                group.iter().zip(join_all(group.iter().map(|host| self.load(host, sent))).await)
            {
                match loaded {
                    // The containerd store cannot reuse a layer that it has in another compression.
                    Err(_) if skipped > 0 => groups.entry(0).or_default().push(host),
                    loaded => loaded?,
                }
            }
        }
        Ok(())
    }

    async fn export(&self, skipped: usize) -> Result<Sender<'_>> {
        let image = self.name.to_owned();
        let Some(source) = self.source else {
            return Ok(Sender::Local(Chunks::spawn(move |out| export(&image, skipped, out))));
        };
        source.request(requests::ExportImage { image, skipped }).await?;
        Ok(Sender::Host(source))
    }

    async fn load(&self, host: &Host, sent: u64) -> Result<()> {
        host.request(requests::EndStream).await?;
        let loaded = host.request(requests::FindImage { image: self.name.to_owned() }).await?;
        let is_complete = loaded.is_some_and(|loaded| loaded.layers == self.image.layers);
        ensure!(is_complete, "{} still lacks {}", host.name(), self.shown);

        let source = self.source.map_or("this machine", Host::name);
        self.screen.step(&format!(
            "{} has {} from {source} ({} sent)",
            host.name(),
            self.shown,
            format_size(sent)
        ));
        Ok(())
    }
}
