//! The installation prefix of a host. Requests always name the paths of the Debian package, and the agent
//! translates them, so an installer from `cli cluster pack` works on any host. This module performs no I/O.

/// The beginnings of the packaged paths, each with its replacement for [`Prefix::Opt`].
const RELOCATIONS: [(&str, &str); 9] = [
    ("/usr/bin/store", "/opt/weft/bin/store"),
    ("/usr/bin/overlayd", "/opt/weft/bin/overlayd"),
    ("/usr/bin/weft", "/opt/weft/bin/weft"),
    ("/usr/bin/cli", "/opt/weft/bin/cli"),
    ("/usr/share/weft/", "/opt/weft/share/"),
    ("/usr/lib/systemd/system/", "/etc/systemd/system/"),
    ("/usr/lib/sysusers.d/", "/etc/sysusers.d/"),
    ("/usr/lib/tmpfiles.d/", "/etc/tmpfiles.d/"),
    ("/usr/lib/NetworkManager/conf.d/", "/etc/NetworkManager/conf.d/"),
];

/// The location of Weft's binaries and other packaged files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefix {
    Usr,
    /// `/opt/weft` and `/etc`, for a host whose `/usr` is read-only.
    Opt,
}

impl Prefix {
    /// Translates the packaged paths in `text`, which is a path or the contents of a packaged file.
    pub fn relocate(self, text: &str) -> String {
        match self {
            Self::Usr => text.to_owned(),
            Self::Opt => RELOCATIONS.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::files;

    #[test]
    fn relocated_installation_needs_none_of_its_files_in_usr() {
        let packaged = [0, u32::MAX].into_iter().flat_map(files::package_files);
        for text in packaged.flat_map(<[&str; 2]>::from).chain(files::BINARIES) {
            let relocated =
                Prefix::Opt.relocate(text).replace("/usr/bin/env", "").replace("/usr/bin/install", "");
            let mut lines = relocated
                .lines()
                .filter(|line| !line.starts_with('#') && !line.starts_with("Documentation="));
            assert_eq!(lines.find(|line| line.contains("/usr/")), None);
        }
    }
}
