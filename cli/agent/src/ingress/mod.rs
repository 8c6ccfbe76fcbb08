//! An entry host's part of `cli ingress`. `docs/adr/0017-https-with-caddy.md` explains the design.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | `caddy` | Generates Caddy's configuration | Yes |
//! | `files` | Keeps that configuration and the routes on the disk | |
//! | `stored` | Checks that Caddy can load a domain's files | |
//! | `chain` | Reads the leaf of a certificate chain, and its validity period | Yes |
//! | [`own`] | Checks and judges the operator's certificates | Yes |
//! | `certificates` | Finds the certificates that are missing or overdue, and the reasons | |
//! | [`authority`] | Registers and deactivates the ACME account, or creates the internal CA | |
//! | [`https`] | Sends requests to the CA and to the proxy | |

pub(crate) mod authority;
mod caddy;
#[cfg(test)]
mod caddy_tests;
mod certificates;
mod chain;
mod files;
pub(crate) mod https;
pub(crate) mod own;
mod stored;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

pub(crate) use self::files::Files;
