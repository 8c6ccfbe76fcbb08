//! The package managers that hosts may have, and the commands that install software with them. This module
//! performs no I/O.

use serde::{Deserialize, Serialize};

/// Installs the Compose release that the tests use. Docker prefers this directory to those of packages.
const DOWNLOAD_COMPOSE: &str = "curl -fL --create-dirs -o /usr/local/lib/docker/cli-plugins/docker-compose \
    https://github.com/docker/compose/releases/download/v5.5.1/docker-compose-linux-$(uname -m) \
    && chmod +x /usr/local/lib/docker/cli-plugins/docker-compose";

/// The program that installs packages on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PackageManager {
    RpmOstree,
    TransactionalUpdate,
    Apt,
    Dnf,
    Yum,
    Zypper,
    Pacman,
}

/// Software that a host may lack.
#[derive(Debug, Clone, Copy)]
pub enum Software {
    FirewallTool,
    Docker,
    CniPlugins,
    Restic,
}

impl PackageManager {
    /// Finds a host's package manager. Immutable systems come first, because they may also have `dnf` or
    /// `zypper`, which cannot install anything there.
    pub fn detect(exists: impl Fn(&str) -> bool) -> Option<Self> {
        let evidence = [
            ("/run/ostree-booted", Self::RpmOstree),
            ("/usr/sbin/transactional-update", Self::TransactionalUpdate),
            ("/etc/debian_version", Self::Apt),
            ("/usr/bin/zypper", Self::Zypper),
            ("/usr/bin/dnf", Self::Dnf),
            ("/usr/bin/yum", Self::Yum),
            ("/usr/bin/pacman", Self::Pacman),
        ];
        evidence.into_iter().find_map(|(path, manager)| exists(path).then_some(manager))
    }
}

impl Software {
    /// Returns the command that installs this software, or an instruction if the package manager is unknown.
    pub fn install_advice(self, manager: Option<PackageManager>) -> String {
        use PackageManager::{Apt, Dnf, Pacman, RpmOstree, TransactionalUpdate, Yum, Zypper};
        let package = match (self, manager) {
            (Self::FirewallTool, Some(Apt | Yum)) => "iptables",
            (Self::FirewallTool, _) => "nftables",
            (Self::Docker, Some(Apt)) => "docker.io",
            (Self::Docker, Some(RpmOstree)) => "moby-engine",
            (Self::Docker, Some(_)) => "docker",
            (Self::Docker, None) => "Docker",
            (Self::CniPlugins, Some(Apt | Dnf | Yum | RpmOstree)) => "containernetworking-plugins",
            (Self::CniPlugins, Some(_)) => "cni-plugins",
            (Self::CniPlugins, None) => "the standard CNI plugins in /opt/cni/bin",
            (Self::Restic, _) => "restic",
        };
        match manager {
            Some(RpmOstree) => format!("rpm-ostree install {package} && reboot"),
            Some(TransactionalUpdate) => format!("transactional-update pkg install {package} && reboot"),
            Some(Apt) => format!("apt-get install {package}"),
            Some(Dnf) => format!("dnf install {package}"),
            Some(Yum) => format!("yum install {package}"),
            Some(Zypper) => format!("zypper install {package}"),
            Some(Pacman) => format!("pacman -S {package}"),
            None => format!("install {package}"),
        }
    }
}

/// The source of a host's Docker and Compose packages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DockerSource {
    /// Docker's own APT repository, whose packages conflict with those of the distribution.
    DockerApt,
    /// Debian 13 or later. Earlier releases have only Compose 1.
    Debian,
    Ubuntu,
    Fedora,
    /// RHEL and its rebuilds, which have not included Docker since release 8.
    EnterpriseLinux,
    /// A distribution that is not known to have a recent Compose.
    #[default]
    #[serde(other)]
    Other,
}

impl DockerSource {
    /// Recognizes the source from the text of /etc/os-release, and from the host's files.
    pub fn detect(os_release: &str, exists: impl Fn(&str) -> bool) -> Self {
        if exists("/var/lib/dpkg/info/docker-ce.list") {
            return Self::DockerApt;
        }

        let field = |prefix: &str| {
            let value = os_release.lines().find_map(|line| line.strip_prefix(prefix));
            value.unwrap_or_default().trim_matches(['"', '\''])
        };
        // Debian testing has no version.
        let major = field("VERSION_ID=").split('.').next().and_then(|major| major.parse().ok());
        match (field("ID="), major.unwrap_or(u32::MAX)) {
            ("debian" | "raspbian", 13..) => Self::Debian,
            ("ubuntu", 22..) => Self::Ubuntu,
            ("fedora", 41..) => Self::Fedora,
            ("rhel" | "centos" | "rocky" | "almalinux" | "ol", _) => Self::EnterpriseLinux,
            _ => Self::Other,
        }
    }

    /// Returns the commands that install Docker and Compose, and start Docker.
    pub fn docker_advice(self, manager: Option<PackageManager>) -> String {
        use PackageManager::{Apt, Dnf, RpmOstree, TransactionalUpdate, Yum};
        const START: &str = "systemctl enable --now docker";

        let docker = match (self, manager) {
            (Self::DockerApt, Some(Apt)) => "apt-get install docker-ce".to_owned(),
            (Self::Fedora, Some(Dnf)) => "dnf install moby-engine".to_owned(),
            (Self::EnterpriseLinux, Some(Dnf | Yum)) => {
                return format!(
                    "curl -fL -o /etc/yum.repos.d/docker-ce.repo \
                     https://download.docker.com/linux/centos/docker-ce.repo \
                     && yum install docker-ce docker-compose-plugin && {START}"
                );
            }
            _ => Software::Docker.install_advice(manager),
        };

        let compose = self.compose_advice(manager);
        match manager {
            Some(Apt) => format!("apt-get update && {docker} && {compose}"),
            // The first step is a reboot, or is not a command.
            Some(RpmOstree | TransactionalUpdate) | None => {
                format!("{docker}, and then {START} && {compose}")
            }
            Some(_) => format!("{docker} && {START} && {compose}"),
        }
    }

    /// Returns the commands that install a Compose that `cli deploy` can use. They keep the host's Docker.
    pub fn compose_advice(self, manager: Option<PackageManager>) -> String {
        use PackageManager::{Apt, Dnf, Pacman, Zypper};
        match (self, manager) {
            (Self::DockerApt, Some(Apt)) => "apt-get install docker-compose-plugin".to_owned(),
            // Debian's packages only recommend the client and buildx.
            (Self::Debian, Some(Apt)) => "apt-get install docker-compose docker-cli docker-buildx".to_owned(),
            (Self::Ubuntu, Some(Apt)) => "apt-get install docker-compose-v2".to_owned(),
            (Self::Fedora, Some(Dnf)) => "dnf install docker-compose".to_owned(),
            (_, Some(Zypper)) => "zypper install docker-compose".to_owned(),
            (_, Some(Pacman)) => "pacman -S docker-compose".to_owned(),
            (_, Some(Apt)) => format!("apt-get install ca-certificates curl && {DOWNLOAD_COMPOSE}"),
            _ => DOWNLOAD_COMPOSE.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEBIAN: &str = "/etc/debian_version";
    const DNF: &str = "/usr/bin/dnf";

    #[test]
    fn advice_fits_the_distribution_of_the_host() {
        for (id, version, paths, docker, compose) in [
            ("debian", "12", &[DEBIAN, DNF][..], "apt-get install docker.io", DOWNLOAD_COMPOSE),
            ("debian", "13", &[DEBIAN], "apt-get install docker.io", "install docker-compose docker-cli"),
            ("debian", "", &[DEBIAN], "apt-get install docker.io", "apt-get install docker-compose"),
            ("ubuntu", "24.04", &[DEBIAN], "apt-get install docker.io", "docker-compose-v2"),
            ("rocky", "9.4", &["/usr/bin/yum", DNF], "docker-ce.repo", "docker-compose-plugin"),
            ("fedora", "42", &[DNF], "dnf install moby-engine", "dnf install docker-compose"),
            ("fedora", "42", &[DNF, "/run/ostree-booted"], "moby-engine && reboot,", DOWNLOAD_COMPOSE),
            ("amzn", "2023", &[DNF], "dnf install docker && systemctl", DOWNLOAD_COMPOSE),
            ("sles", "15.6", &["/usr/bin/zypper"], "zypper install docker &&", "install docker-compose"),
            ("", "", &[], "install Docker,", DOWNLOAD_COMPOSE),
        ] {
            let exists = |path: &str| paths.contains(&path);
            let source = DockerSource::detect(&format!("VERSION_ID=\"{version}\"\nID={id}"), exists);
            let advice = source.docker_advice(PackageManager::detect(exists));
            assert!(advice.contains(docker), "{id} {version}: {advice}");
            assert!(advice.contains(compose), "{id} {version}: {advice}");
        }
    }

    #[test]
    fn compose_comes_from_the_same_repository_as_docker() {
        let source = DockerSource::detect("ID=ubuntu", |path| path.ends_with("docker-ce.list"));
        assert_eq!(source.compose_advice(Some(PackageManager::Apt)), "apt-get install docker-compose-plugin");
    }
}
