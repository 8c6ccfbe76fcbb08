//! Decides whether a build must run although the operator's files and its settings are unchanged.
//!
//! | The build | Its result |
//! |---|---|
//! | Has an input that only Docker sees, such as a URL | Is deployed if it differs |
//! | Has a base image that has changed on its host | Is deployed if it differs |

use std::collections::BTreeMap;

use cli_protocol::projects::image::Image;

use super::Candidates;

impl Candidates<'_> {
    pub(super) fn must_build_again(&self) -> bool {
        let Some(build) = &self.draft.build else { return false };
        // A plan without replicas has no steps, and so builds nothing.
        if self.draft.wishes.count == 0 {
            return false;
        }

        let recorded = self.deployed.and_then(|deployed| deployed.base_images.as_ref());
        let has_new_base = recorded.is_some_and(|recorded| {
            self.base_images().iter().any(|(name, identity)| recorded.get(name) != Some(identity))
        });
        build.has_unseen_inputs || has_new_base
    }

    pub(super) fn base_images_to_record(&self, chosen: Option<&Image>) -> Option<BTreeMap<String, String>> {
        if self.draft.build.is_none() || chosen.is_none() {
            return None;
        }
        if self.options.fetched.contains_key(&self.draft.image) {
            return Some(self.base_images());
        }

        // If a deployed build has no record of its base images, changes are noticed from now on.
        let recorded = self.deployed.and_then(|deployed| deployed.base_images.clone());
        Some(recorded.unwrap_or_else(|| self.base_images()))
    }

    /// Returns the identities of the base images that the building host has.
    fn base_images(&self) -> BTreeMap<String, String> {
        let names = self.draft.build.iter().flat_map(|build| &build.base_images);
        let images = names.filter_map(|name| Some((name, self.first.survey.images.get(name)?)));
        images.map(|(name, image)| (name.clone(), image.identity())).collect()
    }
}
