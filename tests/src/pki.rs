//! `cli pki` as a user runs it.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::command;
use crate::programs;

/// `cli pki init ARGS` in a directory.
///
/// # Errors
/// When it fails.
pub fn init(dir: &Path, args: &str) -> Result<()> {
    let mut cli = Command::new(programs::ours("cli")?);
    command::run(cli.args(["pki", "init"]).args(args.split_ascii_whitespace()).current_dir(dir))?.ok()?;
    Ok(())
}

/// Makes `NAME.pem` and `NAME-key.pem` for clients and servers with these alternative names, by the CA in a directory. openssl makes
/// them, so that our own library cannot make the same mistake on both sides.
///
/// # Errors
/// When it fails.
pub fn issue(dir: &Path, name: &str, names: &str) -> Result<()> {
    let args = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -CA ca.pem -CAkey ca-key.pem -keyout {name}-key.pem \
         -out {name}.pem -addext basicConstraints=critical,CA:FALSE -addext subjectAltName={names}"
    );
    let mut openssl = Command::new(programs::tool("openssl")?);
    command::run(openssl.args(args.split_ascii_whitespace()).current_dir(dir))?.ok()?;
    Ok(())
}

/// The id of the host with this number.
pub fn host_id(number: usize) -> String {
    format!("{number:08x}").replace('0', "a").repeat(4)
}
