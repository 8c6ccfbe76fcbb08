//! The process that serves one WireGuard device. overlayd starts it by running its own binary under the name
//! [`NAME`]. It exits when its device or its socket is deleted, or when a successor takes the device over.
//!
//! A worker thread moves the packets, the main thread runs the timers, and each connection to the control
//! socket has a thread. Besides UAPI's `get` and `set`, the socket has two operations that **later releases
//! rely on**:
//!
//! | request | response |
//! |---|---|
//! | `weft_build=1` | `build=` and the process's [`build_id`] |
//! | `weft_handover=1` | one byte with the TUN device's descriptor; the process then frees its port and exits |

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clocks for the protocol's timers")]

use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, thread};

use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{MsgFlags, getsockopt, recv, sockopt};
use nix::sys::stat::{Mode, umask};
use nix::unistd::Pid;
use overlay_datapath::engine::Engine;
use overlay_datapath::engine::ip_tunnel::Codec;
use overlay_datapath::kernel::socket::open_duplex;
use overlay_datapath::kernel::tun::Tun;
use overlay_datapath::kernel::wait::readable;
use overlay_datapath::packet::datagrams::{Datagrams, Endpoint};
use overlay_datapath::packet::ip::IpPacket;
use parking_lot::Mutex;

use crate::device::Device;
use crate::peer::Now;
use crate::uapi::Change;

/// The name of the process.
pub const NAME: &str = "weft-wireguard";

/// `wg` and wireguard-go use this directory. In a container, /var/run may differ from /run.
const SOCKET_DIR: &str = "/var/run/wireguard";
/// This link works even after an upgrade has replaced the binary.
const OWN_BINARY: &str = "/proc/self/exe";
const TICK: Duration = Duration::from_millis(250);
/// The read and write timeout of the control socket.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The limit of all requests on one connection, which is enough for 100,000 peers.
const MAX_REQUEST_BYTES: u64 = 64 << 20;

/// Returns the path of the control socket of a user-space WireGuard device.
pub fn socket_path(device: &str) -> PathBuf {
    Path::new(SOCKET_DIR).join(format!("{device}.sock"))
}

/// Returns the command that starts the process. It creates the device, or takes it over from its predecessor,
/// and prints one line when it can be configured. The environment is cleared because it may hold passwords.
pub fn command(device: &str, mtu: u16) -> Command {
    let mut command = Command::new(OWN_BINARY);
    command.arg0(NAME).arg(device).arg(mtu.to_string()).env_clear().current_dir("/");
    command
}

/// Identifies the binary and the settings of the process that [`command`] would start.
///
/// # Errors
/// Fails if /proc is not mounted.
pub fn build_id(mtu: u16) -> io::Result<String> {
    let binary = fs::metadata(OWN_BINARY)?;
    Ok(format!("{}-{}-{}-{mtu}", binary.ino(), binary.size(), binary.mtime()))
}

/// Returns the [`build_id`] of the process that serves the device, or `None` if it is another implementation.
///
/// # Errors
/// Fails if no process listens on the device's socket, or it does not respond.
pub fn running_build_id(device: &str) -> io::Result<Option<String>> {
    let stream = request(device, "weft_build")?;
    let response =
        read_message(&mut BufReader::new(&stream)).map_err(|error| handle_timeout(&stream, error))?;
    Ok(response.and_then(|text| Some(text.lines().next()?.strip_prefix("build=")?.to_owned())))
}

/// Handles an error on a control socket. After a timeout, kills a built-in process that hangs, so that
/// overlayd starts a new one. A busy process is left alone, because it may still carry traffic.
pub fn handle_timeout(stream: &UnixStream, error: io::Error) -> io::Error {
    // The ID is 0 for a process in another PID namespace.
    let Ok(pid @ 1..) = getsockopt(stream, sockopt::PeerCredentials).map(|peer| peer.pid()) else {
        return error;
    };
    if error.kind() != ErrorKind::WouldBlock {
        return error;
    }

    let pid = Pid::from_raw(pid);
    let text = if is_hung(pid, stream) && kill(pid, Signal::SIGKILL).is_ok() {
        "its process did not respond, and has been killed".to_owned()
    } else {
        format!(
            "its process does not respond: if that lasts, run `kill -9 {pid}`, and overlayd starts a new one"
        )
    };
    io::Error::new(ErrorKind::TimedOut, text)
}

/// Returns whether a built-in process does nothing, although a request waits on `stream`.
fn is_hung(pid: Pid, stream: &UnixStream) -> bool {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    if name.trim_end() != NAME || weft_common::watchdog::is_busy(pid) {
        return false;
    }

    // The process may have become idle because it has just responded.
    recv(stream.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT) == Err(Errno::EAGAIN)
}

fn request(device: &str, operation: &str) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket_path(device))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("{operation}=1\n\n").as_bytes())?;
    Ok(stream)
}

/// Reads the lines up to the next empty one. Returns `None` if the connection ends before that.
fn read_message(from: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut text = String::new();
    while !text.ends_with("\n\n") {
        if from.read_line(&mut text)? == 0 {
            return Ok(None);
        }
    }
    text.pop();
    Ok(Some(text))
}

/// Serves a device if [`command`] has started this process. Otherwise returns `None` immediately.
pub fn run_if_requested() -> Option<ExitCode> {
    let mut args = env::args_os().map_while(|arg| arg.into_string().ok());
    args.next().filter(|name| name == NAME)?;
    let Err(error) = run(&args.next()?, args.next()?.parse().ok()?) else { return Some(ExitCode::SUCCESS) };
    // The overlayd that reads this may have exited.
    let _ = writeln!(io::stderr(), "{error}");
    Some(ExitCode::FAILURE)
}

fn run(device: &str, mtu: u16) -> io::Result<()> {
    // Signals from overlayd's terminal must not reach this process.
    nix::unistd::setsid()?;
    nix::sys::prctl::set_name(&std::ffi::CString::new(NAME)?)?;
    let build_id = build_id(mtu)?;
    let failed = |what: String| move |error| io::Error::other(format!("cannot {what}: {error}"));
    let tun = if if_nametoindex(device).is_ok() { take_over(device) } else { Tun::create(device) };
    let tun = tun.map_err(failed(format!("open the TUN device {device}")))?;
    let listener =
        listen(device).map_err(failed(format!("create a socket in {SOCKET_DIR}, which must be writable")))?;
    let state =
        Arc::new(Mutex::new(State { device: Device::new(mtu, now()), pending: Datagrams::default() }));
    let server = Arc::new(Server { tun, build_id, state, worker: Mutex::new(None) });
    let _ = writeln!(io::stdout(), "ready");
    let mut next_tick = Instant::now();
    loop {
        readable(&[listener.as_fd()], next_tick.saturating_duration_since(Instant::now()))?;
        let has_stopped = server.worker.lock().as_ref().is_some_and(|worker| !worker.engine.is_running());
        if server.tun.name().is_err() {
            // The socket file stays, because it may already belong to a successor.
            return Ok(());
        }
        if socket_path(device).try_exists().is_ok_and(|exists| !exists) {
            // Without the socket, nothing could remove a peer or change a key.
            return Err(io::Error::other("its control socket was deleted"));
        }
        if has_stopped {
            return Err(io::Error::other("the worker thread has stopped"));
        }
        if let Ok((stream, _)) = listener.accept() {
            let server = Arc::clone(&server);
            // After any failure, the client sees that its connection is closed.
            let _ = thread::Builder::new().spawn(move || server.serve(&stream));
        }
        if Instant::now() >= next_tick {
            server.tick();
            next_tick = Instant::now() + TICK;
        }
    }
}

fn take_over(device: &str) -> io::Result<Tun> {
    let mut stream = request(device, "weft_handover")?;
    let tun = Tun::receive(&stream)?;
    // The connection ends when the predecessor has exited.
    stream.read_to_end(&mut Vec::new())?;
    Ok(tun)
}

fn listen(device: &str) -> io::Result<UnixListener> {
    fs::create_dir_all(SOCKET_DIR)?;
    let path = socket_path(device);
    weft_common::file::remove_if_exists(&path)?;
    // A client can read the private key, so only this user and root may connect.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn now() -> Now {
    Now { monotonic: Instant::now(), wall: SystemTime::now() }
}

struct State {
    device: Device,
    /// The datagrams that other threads have prepared for the worker to send.
    pending: Datagrams,
}

struct Worker {
    engine: Engine,
    port: u16,
}

/// The lock order is `worker`, then `state`.
struct Server {
    tun: Tun,
    build_id: String,
    state: Arc<Mutex<State>>,
    /// The worker starts when a port is set. Until then, packets wait in the TUN device.
    worker: Mutex<Option<Worker>>,
}

impl Server {
    fn tick(&self) {
        let worker = self.worker.lock();
        let State { device, pending } = &mut *self.state.lock();
        device.tick(now(), pending);
        match &*worker {
            Some(worker) if !pending.is_empty() => worker.engine.wake(),
            _ => pending.clear(),
        }
    }

    fn serve(&self, stream: &UnixStream) -> io::Result<()> {
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut requests = BufReader::new(stream.take(MAX_REQUEST_BYTES));
        let mut out = BufWriter::new(stream);
        while let Some(request) = read_message(&mut requests)? {
            let outcome = match request.split_once('\n') {
                Some(("get=1", "")) => {
                    let port = self.worker.lock().as_ref().map_or(0, |worker| worker.port);
                    let status = self.state.lock().device.status(port, now());
                    status.write(&mut out)
                }
                Some(("set=1", lines)) => self.set(lines),
                Some(("weft_build=1", "")) => writeln!(out, "build={}", self.build_id),
                Some(("weft_handover=1", "")) => {
                    self.tun.send(stream)?;
                    *self.worker.lock() = None;
                    std::process::exit(0)
                }
                _ => Err(Errno::EINVAL.into()),
            };
            let errno = outcome.err().map_or(0, |error| error.raw_os_error().unwrap_or(nix::libc::EIO));
            // `wg` expects a negative number.
            writeln!(out, "errno={}\n", -errno)?;
            out.flush()?;
        }
        Ok(())
    }

    /// Applies a `set` request. Nothing changes if it is invalid or its port is taken.
    fn set(&self, lines: &str) -> io::Result<()> {
        let change = Change::parse(lines).ok_or(Errno::EINVAL)?;
        let mut worker = self.worker.lock();
        let new_port = change.port.filter(|port| worker.as_ref().is_none_or(|worker| worker.port != *port));
        let sockets = new_port.map(|port| open_duplex(None, port)).transpose()?;
        if sockets.is_some() {
            *worker = None;
        }
        {
            let State { device, pending } = &mut *self.state.lock();
            device.configure(&change, pending);
        }
        if let Some(sockets) = sockets {
            let port = sockets.0.local_addr()?.port();
            let codec = Box::new(SharedDevice(Arc::clone(&self.state)));
            *worker =
                Some(Worker { engine: Engine::start_ip_tunnel(self.tun.queue()?, sockets, codec)?, port });
        }
        if let Some(worker) = &*worker {
            worker.engine.wake();
        }
        Ok(())
    }
}

/// The worker's access to the device.
struct SharedDevice(Arc<Mutex<State>>);

impl Codec for SharedDevice {
    fn encapsulate(&mut self, packet: IpPacket<'_>, out: &mut Datagrams) -> Option<Vec<u8>> {
        self.0.lock().device.encrypt(&packet, out)
    }

    fn decapsulate(&mut self, from: Endpoint, datagram: &mut [u8], out: &mut Datagrams) -> Option<usize> {
        let packet = self.0.lock().device.decrypt(from, datagram, out)?;
        datagram[..packet.len()].copy_from_slice(&packet);
        Some(packet.len())
    }

    fn flush(&mut self, out: &mut Datagrams) {
        let pending = &mut self.0.lock().pending;
        for (to, datagram) in pending.iter() {
            out.push(to, &[datagram]);
        }
        pending.clear();
    }
}
