//! Creates certificates for tests, with `cli pki` or `openssl`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::command;
use crate::programs;

/// Runs `cli pki init ARGS` in a directory.
///
/// # Errors
/// Fails if it fails.
pub fn init(dir: &Path, args: &str) -> Result<()> {
    let mut cli = Command::new(programs::ours("cli")?);
    command::run(cli.args(["pki", "init"]).args(args.split_ascii_whitespace()).current_dir(dir))?.ok()?;
    Ok(())
}

/// Issues `NAME.pem` and `NAME-key.pem` from the CA in `dir`, for client and server use, with these subject
/// alternative names. It uses openssl, so that a bug in our own library cannot cancel out between issuing and
/// verifying.
///
/// # Errors
/// Fails if it fails.
pub fn issue(dir: &Path, name: &str, names: &str) -> Result<()> {
    let args = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -CA ca.pem -CAkey \
         ca-key.pem -keyout {name}-key.pem -out {name}.pem -addext basicConstraints=critical,CA:FALSE \
         -addext subjectAltName={names}"
    );
    let mut openssl = Command::new(programs::tool("openssl")?);
    command::run(openssl.args(args.split_ascii_whitespace()).current_dir(dir))?.ok()?;
    Ok(())
}

/// Returns a fixed host ID for the host with this number.
pub fn host_id(number: usize) -> String {
    format!("{number:08x}").replace('0', "a").repeat(4)
}
