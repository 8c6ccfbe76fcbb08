//! Applies `--cert` and `--remove-cert` to the settings, and describes the result.

use std::{collections::BTreeSet, fmt::Write as _, fs, path::Path};

use anyhow::{Context as _, Result, ensure};
use cli_common::section::english_list;
use cli_protocol::projects::{Secret, ingress::Options, probes::Answer, requests};
use overlay_api::domains::{Domain, Location, domains_of};

use crate::{args::ingress::UpArgs, cluster::Host, session::Session};

/// Changes the certificates in `options`. The entry host checks a new one by its own clock.
pub(super) async fn change(options: &mut Options, args: &UpArgs, host: Option<&Host>) -> Result<()> {
    for name in &args.remove_cert {
        let name = name.to_ascii_lowercase();
        ensure!(
            options.certificates.iter().any(|certificate| certificate.names.contains(&name)),
            "no certificate of yours has the name {name}: the plan of `cli ingress up` lists them"
        );
        options.certificates.retain(|certificate| !certificate.names.contains(&name));
    }

    if let Some((chain, key)) = args.cert.as_ref().zip(args.key.as_ref()) {
        let call = requests::ReadCertificate { chain: read(chain)?, key: read(key)? };
        options.add_certificate(host.context("all entry hosts are skipped")?.request(call).await?);
    }
    Ok(())
}

/// Returns a domain for which a proxy refuses the handshake, although it has the operator's certificate. Go
/// rejects some certificates that other libraries accept, such as one with a negative serial number.
pub(super) async fn find_rejected(session: &Session<'_>, options: &Options, host: &Host) -> Option<Location> {
    let served = domains_of(&session.registry.routes());
    let newest = options.certificates.first()?;
    let domain = served.into_iter().find(|domain| newest.covers(domain.as_str()))?;

    let answers = host.request(requests::ProbeProxy { domains: vec![domain.into()] }).await.ok()?;
    let is_refusal =
        |answer: &Answer| matches!(answer, Answer::Unreachable(why) if why.contains("fatal alert"));
    answers.into_iter().find(|(_, answer)| is_refusal(answer)).map(|(location, _)| location)
}

fn read(path: &Path) -> Result<Secret> {
    let bytes = fs::read(path).with_context(|| path.display().to_string())?;
    let text = weft_common::text::decode(&bytes);
    text.map(Secret).with_context(|| format!("{} is not in PEM format", path.display()))
}

/// Returns the lines of the plan, and adds its notes.
pub(super) fn describe(
    before: &Options,
    after: &Options,
    domains: &BTreeSet<Domain>,
    notes: &mut Vec<String>,
) -> Result<String> {
    let mut text = String::new();
    for certificate in &after.certificates {
        let names = english_list(&certificate.names);
        let users: Vec<&Domain> =
            domains.iter().filter(|domain| after.certificate_for(domain) == Some(certificate)).collect();

        if before.certificates.contains(certificate) {
            writeln!(text, "  keep your certificate for {names}")?;
        } else if users.is_empty() {
            writeln!(text, "  add your certificate for {names}")?;
            notes.push(format!(
                "the certificate for {names} covers none of the domains that are deployed now"
            ));
        } else {
            writeln!(text, "  serve {} with your new certificate for {names}", english_list(users))?;
        }
    }

    let uncovered = &after.ordered(domains.clone()) - &before.ordered(domains.clone());
    if !uncovered.is_empty() {
        writeln!(text, "  order certificates for {} from the CA", english_list(uncovered))?;
        notes.push(
            "a domain that loses your certificate does not work until the CA has issued one".to_owned(),
        );
    }
    Ok(text)
}
