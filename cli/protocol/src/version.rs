//! The releases of Weft that this one works with. This module performs no I/O.

pub use semver::Version;

/// The oldest release that may run on a host or on the operator's machine.
pub const OLDEST_SUPPORTED: Version = Version::new(0, 8, 0);
/// The commit from which [`OLDEST_SUPPORTED`] is built.
const OLDEST_SUPPORTED_COMMIT: &str = "2fdbb71b";
/// How a host that has no package of Weft reaches [`OLDEST_SUPPORTED`].
pub const UPGRADE_WITH_CLI: &str =
    "run `cli cluster upgrade` and `cli cluster up` with the `cli` of that release";

/// Returns the version of this program.
#[expect(clippy::missing_panics_doc, reason = "Cargo has parsed the version with the same library")]
pub fn own() -> Version {
    env!("CARGO_PKG_VERSION").parse().expect("the version of a package is valid")
}

/// Returns the reason why a host below [`OLDEST_SUPPORTED`] is refused. `version` is the host's release, if
/// that is known, and `how` says how to upgrade the host.
pub fn unsupported_host(version: Option<&str>, how: &str) -> String {
    let release = version.map_or("an old release of Weft".to_owned(), |version| format!("Weft {version}"));
    format!(
        "it has {release}, and this `cli` needs {OLDEST_SUPPORTED} or later. First upgrade it to Weft \
         {OLDEST_SUPPORTED} (commit {OLDEST_SUPPORTED_COMMIT}): {how}"
    )
}
