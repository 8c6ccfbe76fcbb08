//! The version of etcd that a member reports to its clients, and the body of `/version`.

use std::fmt;

/// A version of etcd 3. Clients parse it to decide which calls they may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EtcdVersion {
    minor: u16,
    patch: u16,
}

impl EtcdVersion {
    /// The newest release of etcd whose behaviour this store matches.
    ///
    /// kubeadm refuses an external etcd before 3.5.24. From 3.5.13 on, Kubernetes relies on the answers to
    /// progress requests of watches. Below 3.6.11, kubespray fails or stops all members to migrate them.
    pub const DEFAULT: EtcdVersion = EtcdVersion { minor: 7, patch: 5 };

    /// Parses a version such as `3.6.5`.
    pub fn parse(text: &str) -> Option<EtcdVersion> {
        let (minor, patch) = text.strip_prefix("3.")?.split_once('.')?;
        Some(EtcdVersion { minor: minor.parse().ok()?, patch: patch.parse().ok()? })
    }

    /// Returns the version without its patch level, as etcd reports that of its cluster and of its storage.
    pub fn series(self) -> String {
        format!("3.{}.0", self.minor)
    }

    /// Returns the cluster version to report, given the one that the members have agreed on. An earlier or an
    /// empty one shows that the v3 API is not available yet, so it is not replaced.
    pub fn cluster_version(self, agreed: &str) -> String {
        if agreed == CLUSTER_VERSION { self.series() } else { agreed.to_owned() }
    }

    /// Returns the body of `/version`. `agreed` is as for [`EtcdVersion::cluster_version`].
    pub fn body(self, agreed: &str) -> String {
        let cluster = if agreed.is_empty() { "not_decided".to_owned() } else { self.cluster_version(agreed) };
        let storage =
            if self.minor >= 6 { format!(r#","storage":"{}""#, self.series()) } else { String::new() };
        format!(r#"{{"etcdserver":"{self}","etcdcluster":"{cluster}"{storage}}}"#)
    }
}

/// The cluster version in the replicated state. It does not depend on the version that a member reports.
pub const CLUSTER_VERSION: &str = "3.5.0";

impl fmt::Display for EtcdVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "3.{}.{}", self.minor, self.patch)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_version_of_etcd_3_is_valid() {
        assert_eq!(EtcdVersion::parse("3.7.5"), Some(EtcdVersion::DEFAULT));
        for invalid in ["", "3.6", "v3.6.5", "2.3.8", "3.6.5-rc.1", "3.6.5.1"] {
            assert_eq!(EtcdVersion::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn the_body_has_the_fields_of_its_version() {
        let older = EtcdVersion::parse("3.5.30").unwrap();
        assert_eq!(older.body(""), r#"{"etcdserver":"3.5.30","etcdcluster":"not_decided"}"#);
        let newer = EtcdVersion::parse("3.6.5").unwrap();
        assert_eq!(
            newer.body(CLUSTER_VERSION),
            r#"{"etcdserver":"3.6.5","etcdcluster":"3.6.0","storage":"3.6.0"}"#
        );
        assert_eq!(newer.cluster_version("3.2.0"), "3.2.0");
    }
}
