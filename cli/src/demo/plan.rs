//! The settings and the file layout of one `cli demo` run. The supervisor process creates the plan, and
//! passes it in a file to the inner process, which builds the cluster.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::network::hosts::DemoHost;

/// Name of the plan's file inside the demo's directory.
pub(super) const PLAN_FILE: &str = "plan.json";

/// The settings with which the inner process builds the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub(super) struct DemoPlan {
    /// Directory for everything that the demo writes; the supervisor removes it.
    pub(super) work_dir: PathBuf,
    pub(super) store: PathBuf,
    pub(super) overlayd: PathBuf,
    /// The path of the running `cli` binary.
    pub(super) cli: PathBuf,
    /// The data path that overlayd uses.
    pub(super) datapath: Datapath,
    /// Whether the network uses the `wireguard` backend.
    pub(super) encrypt: bool,
    /// Whether the demo has real root privileges, as opposed to root in a user namespace.
    pub(super) is_root: bool,
    /// Leave the cluster up after the last step.
    pub(super) keep: bool,
    /// Print the command lines too.
    pub(super) verbose: bool,
}

/// The value of overlayd's `-datapath`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(super) enum Datapath {
    /// The kernel's VXLAN device where there is one, else overlayd's own data path
    Auto,
    /// The kernel's VXLAN device
    Kernel,
    /// overlayd's eBPF programs, including the fast path
    Rust,
}

impl Datapath {
    /// Returns the value to pass to `-datapath`.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Datapath::Auto => "auto",
            Datapath::Kernel => "kernel",
            Datapath::Rust => "rust",
        }
    }
}

/// The demo's files, all below one directory that is removed at the end.
#[derive(Debug, Clone)]
pub(super) struct Paths {
    root: PathBuf,
}

impl Paths {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    pub(super) fn certificates(&self) -> PathBuf {
        self.root.join("ssl")
    }

    pub(super) fn ca(&self) -> PathBuf {
        self.certificate("ca")
    }

    /// Returns the path of the certificate `name`: `server` for the stores, `overlay` for overlayd, or
    /// `admin` for the operator.
    pub(super) fn certificate(&self, name: &str) -> PathBuf {
        let [certificate, _] = pki::cluster::file_names(name);
        self.certificates().join(certificate)
    }

    /// Returns the path of the private key for [`Paths::certificate`].
    pub(super) fn key(&self, name: &str) -> PathBuf {
        let [_, key] = pki::cluster::file_names(name);
        self.certificates().join(key)
    }

    pub(super) fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// The log of the program called `name`.
    pub(super) fn log(&self, name: &str) -> PathBuf {
        self.logs().join(format!("{name}.log"))
    }

    /// The socket at which the program called `name` reports that it is ready.
    pub(super) fn notify_socket(&self, name: &str) -> PathBuf {
        self.root.join(format!("{name}.sock"))
    }

    /// The data directory of a host's store.
    pub(super) fn data(&self, host: &DemoHost) -> PathBuf {
        self.root.join(host.name).join("default.etcd")
    }

    /// The `subnet.env` that a host's overlayd writes for dockerd.
    pub(super) fn subnet_env(&self, host: &DemoHost) -> PathBuf {
        self.root.join(host.name).join("flannel").join("subnet.env")
    }

    /// The list of a host's containers.
    pub(super) fn containers(&self, host: &DemoHost) -> PathBuf {
        self.root.join(host.name).join("containers.json")
    }

    /// The socket on which a host's overlayd reports the status of its data path.
    pub(super) fn status_socket(&self, host: &DemoHost) -> PathBuf {
        self.subnet_env(host).with_file_name("overlayd.sock")
    }
}
