//! The commands of cfssl that `cli pki` does not have, and what to use instead.

use std::ffi::OsString;

const NO_SERVER: &str =
    "cli does not sign over the network: run `cli pki gencert` on the machine that has the CA's key";
const NO_REVOCATION: &str =
    "use `cli pki revoke CERTIFICATE`, which writes a list of revoked certificates into a file";

const REFUSED: [(&str, &str); 9] = [
    (
        "bundle",
        "put the certificate and those of its CAs into one file instead (`cat server.pem ca.pem > bundle.pem`), and check it \
         with `cli pki inspect bundle.pem`",
    ),
    ("crl", NO_REVOCATION),
    ("info", "it asks a server of cfssl about its CA: use `cli pki inspect ca.pem` instead"),
    ("ocspdump", NO_REVOCATION),
    ("ocsprefresh", NO_REVOCATION),
    ("ocspserve", NO_REVOCATION),
    ("ocspsign", NO_REVOCATION),
    ("scan", "use `openssl s_client -connect HOST:443` instead"),
    ("serve", NO_SERVER),
];

/// What to use instead, for a command line that asks for one of them.
pub(crate) fn instead(words: &[OsString]) -> Option<String> {
    let [_, pki, command, ..] = words else { return None };
    let (name, instead) = REFUSED.iter().find(|(name, _)| pki == "pki" && command == name)?;
    Some(format!("{name} is not supported: {instead}"))
}
