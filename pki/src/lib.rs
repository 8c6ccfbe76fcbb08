//! A certificate authority that reads cfssl's files and writes cfssl's JSON.
//!
//! | step | module |
//! |---|---|
//! | read the request (CSR JSON) | [`request`], with [`host`] for its names |
//! | read the CA's configuration (`ca-config.json`) | [`profile`], with [`duration`] and [`usage`] |
//! | generate or read a private key | [`key`] |
//! | issue the certificate | [`issue`], with a [`serial`] number |
//! | write it | [`api`] as cfssl's JSON, [`disk`] as PEM files |
//!
//! The other modules are:
//!
//! - [`cluster`] and [`kubernetes`] run these steps for every certificate of a Weft cluster and of a
//!   Kubernetes cluster.
//! - [`revoke`] creates certificate revocation lists (CRLs).
//! - [`signing_request`] parses PEM-encoded certificate signing requests (CSRs).
//! - [`renew`] renews a CA certificate.
//! - [`inspect`] describes existing PEM files, and [`certinfo`] describes a certificate in cfssl's format.
//! - [`identity`] determines which host a certificate belongs to.
//!
//! Only [`disk`] accesses files, and nothing reads the clock: the caller passes the contents of a file, its
//! name for error messages, and the time. [`key::PrivateKey::generate`], [`serial::Serial::random`] and
//! [`identity::HostId::random`] take random numbers from the operating system.

#![warn(missing_docs)]

pub mod api;
pub mod certinfo;
pub mod cluster;
mod der;
pub mod disk;
pub mod host;
pub mod identity;
mod input;
pub mod inspect;
pub mod issue;
pub mod key;
pub mod kubernetes;
mod name;
pub mod profile;
pub mod renew;
pub mod request;
mod request_like;
pub mod revoke;
pub mod serial;
pub mod signing_request;
pub mod usage;
mod x509;

pub use input::{InputError, Problem};
pub use weft_common::duration;
