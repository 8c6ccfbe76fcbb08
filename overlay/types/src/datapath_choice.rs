//! The operator's choice of a data path.

use std::fmt;
use std::str::FromStr;

use crate::error::TypeError;

/// The value of `-datapath`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DatapathChoice {
    Kernel,
    /// The eBPF fast path on the kernel's device, or else the user-space data path (a TAP device and UDP
    /// sockets).
    Rust,
    /// The kernel's device if the kernel supports VXLAN, or else the user-space data path. It adds the eBPF
    /// fast path where that is safe.
    #[default]
    Auto,
}

impl FromStr for DatapathChoice {
    type Err = TypeError;

    fn from_str(text: &str) -> Result<Self, TypeError> {
        match text {
            "kernel" => Ok(Self::Kernel),
            "rust" => Ok(Self::Rust),
            "auto" => Ok(Self::Auto),
            other => Err(TypeError::Datapath(other.to_owned())),
        }
    }
}

impl fmt::Display for DatapathChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kernel => "kernel",
            Self::Rust => "rust",
            Self::Auto => "auto",
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn datapath_choice_round_trips_and_is_case_sensitive() {
        for choice in [DatapathChoice::Kernel, DatapathChoice::Rust, DatapathChoice::Auto] {
            assert_eq!(choice.to_string().parse(), Ok(choice));
        }
        let error = "Kernel".parse::<DatapathChoice>().unwrap_err().to_string();
        assert_eq!(error, r#"unknown data path "Kernel": must be kernel, rust or auto"#);
    }
}
