//! Follows the packet captures of other programs, which must not miss the packets of the eBPF fast path.

use std::collections::BTreeMap;

use crate::host::kernel::captures::{self, CaptureSocket};

/// The open captures, each with its program. That is `None` for a capture of this process.
#[derive(Debug, Default)]
pub(super) struct Captures {
    known: BTreeMap<CaptureSocket, Option<String>>,
    /// Why the captures cannot be listed.
    pub(super) failure: Option<String>,
}

impl Captures {
    /// Lists the captures again. It may block, because it searches all processes for a new one's program.
    pub(super) fn refresh(&mut self) {
        match captures::list() {
            Ok(sockets) => {
                self.known.retain(|socket, _| sockets.contains(socket));
                for socket in sockets {
                    self.known.entry(socket).or_insert_with(|| socket.program());
                }
                self.failure = None;
            }
            Err(error) => {
                self.known.clear();
                self.failure = Some(format!(
                    "tcpdump may miss packets, because captures cannot be listed ({error}): run `modprobe \
                     af_packet_diag`"
                ));
            }
        }
    }

    /// Returns one capturing program for each device index.
    pub(super) fn by_device(&self) -> BTreeMap<u32, String> {
        self.known.iter().filter_map(|(socket, program)| Some((socket.device, program.clone()?))).collect()
    }
}
