//! Copies what passes the overlay's device into a running capture, where the kernel carries the packets.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock to say when a packet passed")]

use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, MsgFlags, bind, recv, recvfrom};
use socket2::{Domain, Protocol, Socket, Type};

use crate::capture::{Capture, Direction};

/// `ETH_P_ALL`: every packet.
const ALL: u16 = 3;
/// `PACKET_OUTGOING`: a packet that this host sends.
const OUTGOING: u8 = 4;
/// How often it is seen that the capture is over.
const LOOK: Duration = Duration::from_millis(200);
/// Room for the longest super-frame.
const FRAME_BYTES: usize = 65_536 + 22;
/// More frames than a socket holds with the kernel's default buffer.
const EARLY_FRAMES: usize = 1024;

/// Gives `capture` copies of all frames at the device until it is over, on a thread of its own.
///
/// # Errors
/// The device is gone, or the kernel lets us have no socket or thread.
pub fn observe(device: &str, capture: Arc<Capture>) -> io::Result<()> {
    let mut links = getifaddrs()?
        .filter(|it| it.interface_name == device)
        .filter_map(|it| it.address?.as_link_addr().copied());
    let link = links.next().ok_or(Errno::ENODEV)?;
    let all = Protocol::from(i32::from(ALL.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW.cloexec(), Some(all))?;
    socket.set_read_timeout(Some(LOOK))?;
    bind(socket.as_raw_fd(), &link)?;
    // The socket receives nothing during `bind`, so a gap would follow the frames that it has from before.
    for _ in 0..EARLY_FRAMES {
        if recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_err() {
            break;
        }
    }
    let copy = move || {
        let mut frame = vec![0; FRAME_BYTES];
        while capture.is_on() {
            match recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) {
                // Some have come from other devices before the socket was bound to this one.
                Ok((length, Some(from))) if from.ifindex() == link.ifindex() => {
                    let is_outgoing = from.pkttype() == OUTGOING;
                    let direction = if is_outgoing { Direction::Outbound } else { Direction::Inbound };
                    capture.frame(direction, SystemTime::now, &[&frame[..length]]);
                }
                Ok(_) | Err(Errno::EAGAIN | Errno::EINTR) => {}
                Err(error) => return tracing::warn!("the capture has ended: {error}"),
            }
        }
    };
    std::thread::Builder::new().name("capture".to_owned()).spawn(copy).map(drop)
}
