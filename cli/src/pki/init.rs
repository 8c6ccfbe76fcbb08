//! `cli pki init`: creates a CA and all certificates that a Weft cluster needs, and writes them to a
//! directory. With `--kubernetes`, it delegates to the `kubernetes` module.

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use pki::cluster::{self, Identity, file_names};
use pki::disk::{self, DiskError, File};
use pki::issue::Warning;
use time::OffsetDateTime;

use super::init_options::InitOptions;
use super::kubernetes::{self, KubernetesArgs};
use super::print;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cli pki init --hosts 192.168.31.63,192.168.31.65,192.168.31.66 --out ssl
  cli pki init --out ssl --reuse-ca --force       reissue for the same hosts with the same CA

Writes these files, and a -key.pem for each:
  ca.pem          the CA certificate; no host in the cluster needs its key
  server.pem      server and client certificate for store members (plus localhost, 127.0.0.1, ::1)
  admin.pem       client certificate for the operator
  kube-proxy.pem  client certificate for kube-proxy
  overlay.pem     client certificate for overlayd

  cli pki init --kubernetes --hosts 192.168.31.63 --nodes 192.168.31.65,192.168.31.66 --out kubernetes
creates the certificates and kubeconfig files for a Kubernetes cluster instead.")]
pub(crate) struct InitArgs {
    #[command(flatten)]
    options: InitOptions,
    #[command(flatten)]
    kubernetes: KubernetesArgs,
}

pub(super) fn run(InitArgs { options: args, kubernetes }: &InitArgs) -> anyhow::Result<ExitCode> {
    let spec = args.spec(kubernetes.kubernetes)?;
    let now = OffsetDateTime::now_utc();
    if kubernetes.kubernetes {
        return kubernetes::run(args, kubernetes, spec, now);
    }
    args.check_no_file_exists()?;
    let mut identities = Vec::new();
    let authority = if args.reuse_ca {
        args.read_ca("ca", now)?
    } else {
        let (ca, authority) = cluster::make_ca(&spec, now)?;
        identities.push(ca);
        authority
    };
    identities.extend(cluster::make_leaves(&spec, &authority, now)?);

    disk::create_dir(&args.out)?;
    let files: Vec<File> = identities.iter().flat_map(|identity| identity.files(&args.out)).collect();
    match disk::write_all(&files, args.force) {
        Err(DiskError::Exists { paths }) => bail!(args.exists_error(&paths)),
        other => other?,
    }
    print(&report(&identities, &args.out)).context("standard output")?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the paths of the written files, one per line, and prints the warnings to stderr.
fn report(identities: &[Identity], dir: &Path) -> String {
    let mut text = String::new();
    for identity in identities {
        let [cert, key] = file_names(identity.name).map(|name| dir.join(name));
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{}\n{}", cert.display(), key.display());
    }
    for (names, warning) in warnings(identities) {
        super::print_stderr(format_args!("warning: {}: {warning}", names.join(", ")));
    }
    text
}

/// Returns each distinct warning with the names of the certificates that it applies to.
fn warnings(identities: &[Identity]) -> Vec<(Vec<&'static str>, &Warning)> {
    let mut groups: Vec<(Vec<&'static str>, &Warning)> = Vec::new();
    for identity in identities {
        for warning in &identity.warnings {
            match groups.iter_mut().find(|(_, other)| *other == warning) {
                Some((names, _)) => names.push(identity.name),
                None => groups.push((vec![identity.name], warning)),
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_about_several_certificates_is_given_once() {
        let identity =
            |name, warnings| Identity { name, cert_pem: String::new(), key_pem: String::new(), warnings };
        let identities = [
            identity("server", vec![Warning::CaHosts]),
            identity("admin", vec![Warning::NoHosts, Warning::CaHosts]),
            identity("overlay", vec![]),
        ];
        assert_eq!(
            warnings(&identities),
            [(vec!["server", "admin"], &Warning::CaHosts), (vec!["admin"], &Warning::NoHosts)]
        );
    }
}
