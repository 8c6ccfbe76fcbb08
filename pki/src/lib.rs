//! A certificate authority that reads cfssl's files and writes cfssl's JSON.
//!
//! | step | module |
//! |---|---|
//! | read the request (CSR JSON) | [`request`], with [`host`] for its names |
//! | read the CA's configuration (`ca-config.json`) | [`profile`], with [`duration`] and [`usage`] |
//! | make or read a private key | [`key`] |
//! | make the certificate | [`issue`], with a [`serial`] number |
//! | write it | [`api`] as cfssl's JSON, [`disk`] as PEM files |
//!
//! [`revoke`] lists certificates that are not to be accepted any more. [`cluster`] does all of this for every certificate of a cluster, and [`kubernetes`] for one of Kubernetes. [`signing_request`] reads requests that come as PEM,
//! and [`renew`] makes a new certificate for a CA. [`inspect`] shows what is in existing files, [`certinfo`] as cfssl does.
//! [`identity`] says which host a certificate belongs to.
//!
//! Only [`disk`] accesses files, and nothing reads the clock: the caller passes the contents of a file, its
//! name for error texts, and the time. [`key::PrivateKey::generate`], [`serial::Serial::random`] and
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
