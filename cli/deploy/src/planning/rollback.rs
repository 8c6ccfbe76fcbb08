//! Names the release to which a rollback returns, and what it does not undo.

use std::fmt::Write as _;

use cli_common::section::english_list;
use cli_protocol::projects::{
    image::is_pinned_tag,
    release::{PinnedImage, Release, Service},
};
use time::{OffsetDateTime, macros::format_description};

/// Returns the first lines of a rollback's plan: the time of the release, and the image of each service.
pub(crate) fn describe_target(project: &str, target: &Release, current: Option<&Release>) -> String {
    let mut text = match deployed_at(target) {
        Some(time) => format!("  return to the release of {time}\n"),
        None => "  return to the previous release, whose time is not recorded\n".to_owned(),
    };
    for name in target.services.keys() {
        let _ = writeln!(text, "    {}", describe_image(project, name, target, current));
    }
    text
}

/// Names a release by its time, and by those of its images that the `current` one does not have.
pub(crate) fn summary(project: &str, release: &Release, current: Option<&Release>) -> String {
    let differs = |name: &&String| {
        let Some(current) = current else { return true };
        current.services.get(*name).is_none_or(|later| later.image.tag != release.services[*name].image.tag)
    };
    let names = release.services.keys().filter(differs);
    let images: Vec<String> = names.map(|name| describe_image(project, name, release, current)).collect();

    let name = deployed_at(release).map_or("a release".to_owned(), |time| format!("the release of {time}"));
    if images.is_empty() { name } else { format!("{name}, in which {}", images.join(", and ")) }
}

/// Names the jobs that the `later` release has run, and that the `earlier` one does not have in that form.
pub(crate) fn job_note(project: &str, earlier: &Release, later: &Release) -> Option<String> {
    let is_new = |(name, job): &(&String, &Service)| {
        job.is_job && earlier.services.get(*name).is_none_or(|old| old.revision != job.revision)
    };
    let jobs = english_list(later.services.iter().filter(is_new).map(|(name, _)| name));
    if jobs.is_empty() {
        return None;
    }

    Some(format!(
        "a rollback does not undo what {jobs} has done, so the earlier release may fail on the present \
         data. To return to the earlier data too, restore a backup from before that job, as with `cli volume \
         restore {project} --snapshot ID`"
    ))
}

/// Says what a `failed` release may have done to the data. If the command `has_backup`, it names the restore
/// when it has uploaded that.
pub(crate) fn restore_advice(
    project: &str,
    earlier: &Release,
    failed: &Release,
    has_backup: bool,
) -> Option<String> {
    let may_migrate = |(name, new): &(&String, &Service)| {
        let Some(old) = earlier.services.get(*name) else { return true };
        old.image.tag != new.image.tag || new.is_job && old.revision != new.revision
    };
    let services = english_list(failed.services.iter().filter(may_migrate).map(|(name, _)| name));
    if services.is_empty() {
        return None;
    }

    let risk =
        format!("{services} may have changed the data, as a migration does, and no rollback undoes that");
    if has_backup {
        return Some(format!("{risk}."));
    }

    // The newest backup, which is the default, may already have the damage.
    Some(format!(
        "{risk}. To return to earlier data and its release, choose a backup from before that change, and run \
         `cli volume restore {project}` with its file or its --snapshot."
    ))
}

fn deployed_at(release: &Release) -> Option<String> {
    let format = format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");
    OffsetDateTime::from_unix_timestamp(release.deployed_at?).ok()?.format(format).ok()
}

fn describe_image(project: &str, name: &str, release: &Release, current: Option<&Release>) -> String {
    let image = &release.services[name].image;
    let text = format!("{name} has the image {}", shown(project, image));

    let later = current.and_then(|current| current.services.get(name)).map(|later| &later.image);
    match later.filter(|later| later.tag != image.tag) {
        Some(later) => format!("{text} instead of {}", shown(project, later)),
        None => text,
    }
}

/// Returns an image's name with the hash from its pinned tag, because a name such as `latest` changes its
/// meaning. `docker ps` shows the same hash.
fn shown(project: &str, image: &PinnedImage) -> String {
    let (repository, tag) = image.tag.rsplit_once(':').unwrap_or_default();
    let hash = tag.rsplit('.').next().unwrap_or_default();

    // The images of builds and of adopted containers have no name of their own.
    if image.name.is_empty() || is_pinned_tag(project, &image.name) {
        return format!("{} ({hash})", repository.rsplit('/').next().unwrap_or_default());
    }
    format!("{} ({hash})", image.name)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn release(hash: &str) -> Release {
        let built = json!({
            "name": "weft.invalid/shop-web:shop.inputs",
            "tag": format!("weft.invalid/shop-web:shop.{hash}"),
        });
        let pulled = json!({"name": "postgres:16", "tag": "weft.invalid/postgres:shop.0a0a"});
        from_value(json!({"services": {"web": {"image": built}, "db": {"image": pulled}}})).unwrap()
    }

    #[test]
    fn target_is_named_by_its_time_and_its_images() {
        let target = Release { deployed_at: Some(1_799_086_831), ..release("1111") };
        assert_eq!(
            describe_target("shop", &target, Some(&release("2222"))),
            "  return to the release of 2027-01-04 18:20:31 UTC\n    \
             db has the image postgres:16 (0a0a)\n    \
             web has the image shop-web (1111) instead of shop-web (2222)\n"
        );
    }

    #[test]
    fn only_a_changed_job_is_named_with_the_restore() {
        let with_job = |job: &str, web: &str| -> Release {
            let services = json!({"migrate": {"revision": job, "is_job": true}, "web": {"revision": web}});
            from_value(json!({"services": services})).unwrap()
        };
        assert_eq!(job_note("shop", &with_job("1", "1"), &with_job("1", "2")), None);

        let note = job_note("shop", &with_job("1", "1"), &with_job("2", "2")).unwrap();
        assert!(note.starts_with("a rollback does not undo what migrate has done"), "{note}");
        assert!(note.contains("`cli volume restore shop"), "{note}");
    }

    #[test]
    fn restore_is_advised_after_a_new_image_but_not_after_a_new_setting() {
        let (earlier, mut changed) = (release("1111"), release("1111"));
        changed.services.values_mut().for_each(|service| service.revision = "other".to_owned().into());
        assert_eq!(restore_advice("shop", &earlier, &changed, true), None);

        let advice = restore_advice("shop", &earlier, &release("2222"), true).unwrap();
        assert!(advice.starts_with("web may have changed the data"), "{advice}");

        changed.services.get_mut("db").unwrap().is_job = true;
        let advice = restore_advice("shop", &earlier, &changed, false).unwrap();
        assert!(advice.contains("`cli volume restore shop`"), "{advice}");
        assert!(advice.starts_with("db may have changed the data"), "{advice}");
    }

    #[test]
    fn release_of_0_6_0_has_no_time() {
        assert!(describe_target("shop", &release("1111"), None).contains("whose time is not recorded"));
    }
}
