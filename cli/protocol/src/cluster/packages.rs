//! The package managers that hosts may have, and the commands that install software with them. This module
//! performs no I/O.

use serde::{Deserialize, Serialize};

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
    ContainerRuntime,
    CniPlugins,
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
            (Self::ContainerRuntime, Some(Apt)) => "docker.io",
            // Red Hat's distributions have not included Docker since release 8.
            (Self::ContainerRuntime, Some(Dnf | RpmOstree)) => "podman",
            (Self::ContainerRuntime, Some(_)) => "docker",
            (Self::ContainerRuntime, None) => "Docker, podman or containerd",
            (Self::CniPlugins, Some(Apt | Dnf | Yum | RpmOstree)) => "containernetworking-plugins",
            (Self::CniPlugins, Some(_)) => "cni-plugins",
            (Self::CniPlugins, None) => "the standard CNI plugins in /opt/cni/bin",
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_the_package_manager_of_the_host() {
        for (paths, advice) in [
            (&["/etc/debian_version", "/usr/bin/dnf"][..], "apt-get install docker.io"),
            (&["/usr/bin/yum", "/usr/bin/dnf"], "dnf install podman"),
            (&["/usr/bin/dnf", "/run/ostree-booted"], "rpm-ostree install podman && reboot"),
            (&["/usr/bin/zypper"], "zypper install docker"),
            (&[], "install Docker, podman or containerd"),
        ] {
            let manager = PackageManager::detect(|path| paths.contains(&path));
            assert_eq!(Software::ContainerRuntime.install_advice(manager), advice);
        }
    }
}
