//! This host's settings for the data path, which [`crate::config`] parses.

use std::time::Duration;

use crate::types::DatapathChoice;

/// What the command line says about how packets are carried. Everything but `choice` concerns the rust data path only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatapathOptions {
    /// `-datapath`; `None` leaves it to the network config.
    pub choice: Option<DatapathChoice>,
    /// `-datapath-spin-us`: the longest a thread stays awake for the next packet; zero is not at all.
    pub spin: Duration,
    /// `-datapath-queues`: queues of the device, each with a thread of its own; 1 to 16.
    pub queues: usize,
    /// `-datapath-cpus`: where each thread stays; empty, or as many as there are queues.
    pub cpus: Vec<usize>,
    /// `-datapath-source-check`: whether only known peers at their own underlay address are listened to.
    pub source_check: bool,
    /// `-datapath-shortcut`: whether packets of running flows may skip the host's bridge, packet filter and routing.
    pub shortcut: bool,
    /// Flags that were given and have no effect any more.
    pub without_effect: Vec<&'static str>,
}

impl Default for DatapathOptions {
    fn default() -> Self {
        Self {
            choice: None,
            spin: Duration::from_micros(50),
            queues: 1,
            cpus: Vec::new(),
            source_check: true,
            shortcut: true,
            without_effect: Vec::new(),
        }
    }
}
