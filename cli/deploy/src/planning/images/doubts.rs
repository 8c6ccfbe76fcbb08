//! Says why the chosen image may not be the one that the operator wants.

use cli_protocol::projects::image::Image;

use super::{Candidates, Choice};

const FIX: &str = "To deploy it, give it a new tag, and put that in the Compose file";

impl Candidates<'_> {
    pub(super) fn doubts(&self, choice: &Choice<'_>) -> Vec<String> {
        let mut notes = Vec::from_iter(self.unknown_origin(choice.image));

        let is_fetched = choice.fetch.is_some() || self.options.fetched.contains_key(&self.draft.image);
        if let Some(chosen) = choice.image
            && !is_fetched
            && !choice.was_copied
        {
            notes.extend(self.tie(chosen));
        }
        notes
    }

    /// Warns if another image might have been chosen, had its origin been known.
    fn unknown_origin(&self, chosen: Option<&Image>) -> Option<String> {
        let name = &self.draft.image;
        let own = self.world.own_images.get(name).map(|image| ("this machine", image));
        let newer_on_hosts = self
            .tagged()
            .map(|(host, image)| (host.as_str(), image))
            .filter(|(_, image)| chosen.is_some_and(|chosen| image.created > chosen.created));

        let (place, _) = own.into_iter().chain(newer_on_hosts).find(|(_, image)| {
            image.is_origin_unknown && chosen.is_none_or(|chosen| !chosen.is_same(image))
        })?;
        Some(format!(
            "the image {name} on {place} is not used, because Docker did not report whether it was built or \
             pulled. {FIX}"
        ))
    }

    fn tie(&self, chosen: &Image) -> Option<String> {
        let (host, _) = self.tagged().find(|(_, image)| {
            image.digests.is_empty() && image.created == chosen.created && !image.is_same(chosen)
        })?;
        Some(format!(
            "the image {} on {host} is not used, because another host has a different one with the same \
             date. {FIX}",
            self.draft.shown_image
        ))
    }
}
