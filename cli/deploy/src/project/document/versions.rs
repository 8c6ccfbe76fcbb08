//! Rewrites the settings that one version of Compose prints, and that it or another version would reject or
//! misread. This module performs no I/O.
//!
//! A revision is the hash of what Compose has printed, so the portable forms are only used for writing.

use cli_protocol::projects::MIRROR;
use serde_json::{Map, Value};

/// Compose 2 omits this option of a bind mount if it is false, and Compose 5 if it is true. In memory, an
/// omitted `false` is null.
const CREATE: &str = "create_host_path";

fn services(document: &mut Value) -> impl Iterator<Item = &mut Value> {
    document.get_mut("services").and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut)
}

fn list<'a>(service: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    service.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

fn bind_options(document: &mut Value) -> impl Iterator<Item = &mut Map<String, Value>> {
    let mounts = services(document).flat_map(|service| list(service, "/volumes"));
    mounts.filter_map(|mount| mount.get_mut("bind")?.as_object_mut())
}

/// Marks the options that Compose 2 has omitted.
pub(super) fn mark_omitted(document: &mut Value) {
    for options in bind_options(document) {
        options.entry(CREATE).or_insert(Value::Null);
    }
}

/// Removes the marks of omitted options, which are no part of a revision.
pub(crate) fn remove_marks(document: &mut Value) {
    for options in bind_options(document) {
        options.retain(|key, value| key != CREATE || !value.is_null());
    }
}

/// Writes out the options that Compose has omitted.
pub(super) fn restore_omitted(document: &mut Value) {
    for options in bind_options(document) {
        let creates = options.get(CREATE).is_none_or(|value| *value == true);
        options.insert(CREATE.to_owned(), creates.into());
    }
}

/// Repairs the settings that Compose prints, but cannot read again.
pub(super) fn repair(document: &mut Value) {
    for service in services(document) {
        for key in list(service, "/build/ssh") {
            if let Some((id, path)) = key.as_str().and_then(|text| text.split_once(": ")) {
                *key = format!("{id}={path}").into();
            }
        }

        // The service has the labels of these files already, and the mirror is gone.
        let is_mirrored = service["label_file"].to_string().contains(MIRROR);
        if is_mirrored && let Some(settings) = service.as_object_mut() {
            settings.remove("label_file");
        }
    }
}

/// Replaces the newer spellings of settings that all supported versions have.
pub(super) fn use_oldest_syntax(document: &mut Value) {
    for service in services(document) {
        for device in list(service, "/devices") {
            if let Some(short) = short_device(device) {
                *device = short.into();
            }
        }

        for pointer in ["/secrets", "/configs", "/build/secrets"] {
            for mode in list(service, pointer).filter_map(|file| file.get_mut("mode")) {
                if let Some(number) = mode.as_str().and_then(|octal| u32::from_str_radix(octal, 8).ok()) {
                    *mode = number.into();
                }
            }
        }

        // Only the host that has resolved the project needs to have these files.
        if let Some(settings) = service.as_object_mut() {
            settings.remove("label_file");
        }
    }
}

fn short_device(device: &Value) -> Option<String> {
    let part = |key: &str| device[key].as_str().filter(|text| !text.contains(':'));
    let (source, target, permissions) = (part("source")?, part("target")?, part("permissions")?);

    // The name of a CDI device must stand alone.
    if source == target && permissions == "rwm" {
        return Some(source.to_owned());
    }
    Some(format!("{source}:{target}:{permissions}"))
}
