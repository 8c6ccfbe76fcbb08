//! Reads and writes extended attributes, which include ACLs and capabilities, as the records of a pax header.

use std::{fs::File, path::Path};

use anyhow::{Context as _, Result};
use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD as BASE64};
use rustix::{
    buffer::spare_capacity,
    fs::{
        XattrFlags, fgetxattr, flistxattr, flistxattr_query, lgetxattr, llistxattr, llistxattr_query,
        lremovexattr, lsetxattr,
    },
    io::Errno,
};

/// The prefix of GNU tar, whose records have the plain name and value.
const PLAIN: &str = "SCHILY.xattr.";
/// The prefix of bsdtar, whose records are encoded. The `tar` crate cannot read a plain one with a line
/// break.
const ENCODED: &str = "LIBARCHIVE.xattr.";
/// This label depends on the host's policy, and Docker sets it when it starts a container.
const SELINUX: &[u8] = b"security.selinux";
/// The kernel's limit for a value, and for the list of names.
const MAX_BYTES: usize = 64 << 10;

pub(super) type Records = Vec<(String, Vec<u8>)>;

/// A file whose attributes are read.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Open(&'a File),
    /// A symbolic link at the end of the path is not followed.
    Path(&'a Path),
}

fn names(source: Source<'_>) -> Result<Vec<Vec<u8>>> {
    // Few files have attributes, and the kernel allocates as much memory as the buffer has.
    let size = match source {
        Source::Open(file) => flistxattr_query(file),
        Source::Path(path) => llistxattr_query(path),
    };
    if matches!(size, Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Vec::new());
    }

    let mut list = Vec::with_capacity(MAX_BYTES);
    match source {
        Source::Open(file) => flistxattr(file, spare_capacity(&mut list))?,
        Source::Path(path) => llistxattr(path, spare_capacity(&mut list))?,
    };

    let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != SELINUX);
    Ok(names.map(<[u8]>::to_vec).collect())
}

pub(super) fn clear(path: &Path) -> Result<()> {
    for name in names(Source::Path(path))? {
        lremovexattr(path, &name[..])?;
    }
    Ok(())
}

pub(super) fn read(source: Source<'_>) -> Result<Records> {
    let mut records = Records::new();
    for name in names(source)?.iter().map(Vec::as_slice) {
        let mut value = Vec::with_capacity(MAX_BYTES);
        match source {
            Source::Open(file) => fgetxattr(file, name, spare_capacity(&mut value))?,
            Source::Path(path) => lgetxattr(path, name, spare_capacity(&mut value))?,
        };

        let escaped = form_urlencoded::byte_serialize(name).collect::<String>().replace('+', "%20");
        if escaped.as_bytes() == name && !value.contains(&b'\n') {
            records.push((format!("{PLAIN}{escaped}"), value));
        } else {
            records.push((format!("{ENCODED}{escaped}"), BASE64.encode(value).into_bytes()));
        }
    }
    Ok(records)
}

pub(super) fn write(path: &Path, records: &Records) -> Result<()> {
    for (key, value) in records {
        let (name, value) = match (key.strip_prefix(PLAIN), key.strip_prefix(ENCODED)) {
            (Some(name), _) => (name.into(), value.clone()),
            (_, Some(escaped)) => (
                form_urlencoded::parse(escaped.as_bytes()).next().unwrap_or_default().0,
                BASE64.decode(value)?,
            ),
            (None, None) => continue,
        };
        lsetxattr(path, &*name, &value, XattrFlags::empty())
            .with_context(|| format!("cannot set the attribute {name}"))?;
    }
    Ok(())
}
