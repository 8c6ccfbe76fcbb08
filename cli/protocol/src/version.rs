//! The releases of Weft that this one works with. This module performs no I/O.

pub use semver::Version;

/// The oldest release that may run on a host or on the operator's machine.
pub const OLDEST_SUPPORTED: Version = Version::new(0, 7, 0);
/// The release that has added `x-backup`, the verification of snapshots, and merges that spare a database
/// with a journal. Its overlayd also resets the proxy's connections to lost replicas.
pub const V0_8_0: Version = Version::new(0, 8, 0);

/// Returns the version of this program.
#[expect(clippy::missing_panics_doc, reason = "Cargo has parsed the version with the same library")]
pub fn own() -> Version {
    env!("CARGO_PKG_VERSION").parse().expect("the version of a package is valid")
}

/// Returns the reason why a host below [`OLDEST_SUPPORTED`] is refused, with its fix.
pub fn unsupported_host() -> String {
    format!(
        "its release of Weft is older than {OLDEST_SUPPORTED}: run `cli cluster upgrade` with the `cli` of \
         {OLDEST_SUPPORTED} first, and then with this one"
    )
}
