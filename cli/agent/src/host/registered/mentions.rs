//! Finds the paths of certificates and keys in command lines and settings, and tells from the option before a
//! path whether the file belongs to a client of the store. This module performs no I/O.

/// The parts of options that name a file for something else, in lowercase and without punctuation.
const OTHER_PURPOSES: [&str; 12] = [
    "clientca",
    "trusted",
    "peer",
    "serving",
    "signing",
    "serviceaccount",
    "rootca",
    "kubelet",
    "tlscert",
    "tlsprivate",
    "proxyclient",
    "certificateauthority",
];
/// The options of etcdctl and curl.
const CLIENT_OPTIONS: [&str; 6] = ["cacert", "cert", "key", "cafile", "certfile", "keyfile"];

/// What a program does with a file, as far as the name of its option shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    StoreClient,
    Other,
    Unknown,
}

/// A word that may be a path, with the word before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mention<'a> {
    pub(super) option: &'a str,
    pub(super) path: &'a str,
}

impl Mention<'_> {
    pub(super) fn purpose(&self) -> Purpose {
        let letters = self.option.chars().filter(char::is_ascii_alphanumeric);
        let option = letters.collect::<String>().to_ascii_lowercase();

        // `--client-cacert` has "clientca" only by chance.
        let without_cacert = option.replace("cacert", "");
        if OTHER_PURPOSES.iter().any(|part| without_cacert.contains(part)) {
            Purpose::Other
        } else if option.contains("etcd") || option.starts_with("weft") || CLIENT_OPTIONS.contains(&&*option)
        {
            Purpose::StoreClient
        } else {
            Purpose::Unknown
        }
    }
}

/// Returns the words of `text` that have a slash or a dot, except in comments. A path may have a variable in
/// it, and is then not recognized.
pub(super) fn find(text: &str) -> Vec<Mention<'_>> {
    let lines = text.lines().filter(|line| !is_comment(line));
    let is_separator = |c: char| c.is_whitespace() || "\0=:,;\"'\\".contains(c);
    let words: Vec<&str> =
        lines.flat_map(|line| line.split(is_separator)).filter(|word| !word.is_empty()).collect();

    let pairs = words.iter().zip(words.iter().skip(1));
    pairs
        .filter(|(_, path)| path.contains(['/', '.']))
        .map(|(option, path)| Mention { option, path })
        .collect()
}

pub(super) fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with(['#', ';'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purpose_of_a_file_follows_from_its_option() {
        for (text, expected) in [
            ("kube-apiserver\0--etcd-cafile=/ca.pem\0", Purpose::StoreClient),
            ("etcdctl --cacert '/ca.pem' get", Purpose::StoreClient),
            ("\"etcd_ca_cert_file\": \"/ca.pem\",", Purpose::StoreClient),
            ("OPTS=\"--v=4 \\\n--client-ca-file=/ca.pem \\", Purpose::Other),
            ("ETCD_TRUSTED_CA_FILE=/ca.pem", Purpose::Other),
            ("  x509:\n    clientCAFile: /ca.pem", Purpose::Other),
            ("--tls-cert-file /ca.pem", Purpose::Other),
            ("ssl_certificate /ca.pem;", Purpose::Unknown),
        ] {
            let found = find(text).into_iter().find(|mention| mention.path == "/ca.pem");
            assert_eq!(found.map(|mention| mention.purpose()), Some(expected), "{text}");
        }
        assert_eq!(find("# --client-ca-file=/ca.pem"), []);
    }
}
