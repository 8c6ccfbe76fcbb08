//! Helpers for the end-to-end tests of `cli`. They start a single-member etcd or `store`, run `cli` or
//! etcdctl against it, and normalize the output for comparison.

use std::{
    io::{BufRead as _, BufReader, Read, Write as _},
    net::TcpStream,
    os::unix::fs::symlink,
    path::Path,
    process::{Child, Command, Stdio},
    sync::{LazyLock, mpsc},
};

use weft_test_support::held_port::HeldPort;
use weft_test_support::wait::{TIMEOUT, etcdctl_timeouts, eventually};

/// Returns the path of the `cli` binary under test.
pub(crate) fn cli() -> String {
    weft_test_support::programs::ours("cli").unwrap().to_str().unwrap().to_owned()
}

/// The variable that names a newer etcdctl than Debian's, to run in its place for the v3 API.
const NEWER_ETCDCTL: &str = "WEFT_ETCDCTL";

/// Returns the minor version of the real etcdctl that runs v3 commands, such as 4 for 3.4.23.
pub(crate) fn etcdctl_release() -> u32 {
    static RELEASE: LazyLock<u32> = LazyLock::new(|| {
        let mut no_server = SingleEtcd::unreachable();
        no_server.api = "3";
        let printed = run("etcdctl", &no_server, &["version"]).stdout;
        printed.split('.').nth(1).unwrap().parse().unwrap()
    });
    *RELEASE
}

/// Returns the real program for snapshot files: the etcdutl beside a newer etcdctl, or Debian's etcdctl.
pub(crate) fn real_etcdutl() -> String {
    match std::env::var(NEWER_ETCDCTL) {
        Ok(etcdctl) => Path::new(&etcdctl).with_file_name("etcdutl").to_str().unwrap().to_owned(),
        Err(_) => "etcdctl".to_owned(),
    }
}

/// Temporary symlinks named `etcdctl` and `etcdutl` that point to `cli`.
pub(crate) struct EtcdctlSymlink(tempfile::TempDir);

impl EtcdctlSymlink {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["etcdctl", "etcdutl"] {
            symlink(cli(), dir.path().join(name)).unwrap();
        }
        Self(dir)
    }

    pub(crate) fn path(&self) -> String {
        self.0.path().join("etcdctl").to_str().unwrap().to_owned()
    }

    pub(crate) fn etcdutl(&self) -> String {
        self.0.path().join("etcdutl").to_str().unwrap().to_owned()
    }
}

/// A single-member etcd or `store` with the v2 API enabled and a temporary data directory. Dropping it kills
/// the process.
pub(crate) struct SingleEtcd {
    process: Option<Child>,
    pub(crate) url: String,
    /// The value of `ETCDCTL_API` for commands that run against this server.
    pub(crate) api: &'static str,
    dir: Option<tempfile::TempDir>,
}

impl SingleEtcd {
    /// Starts etcd on free ports and waits until it responds.
    pub(crate) fn start() -> Self {
        Self::start_program("etcd")
    }

    /// Starts Weft's `store` instead of etcd.
    pub(crate) fn start_store() -> Self {
        Self::start_program(weft_test_support::programs::ours("store").unwrap().to_str().unwrap())
    }

    fn start_program(program: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = [HeldPort::new().unwrap(), HeldPort::new().unwrap()];
        let [url, peer_url] = ports.each_ref().map(|port| format!("http://{}", port.address));
        let process = Command::new(program)
            .args(["--enable-v2=true", "--data-dir"])
            .arg(dir.path().join("data"))
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", &format!("default={peer_url}")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("etcd cannot be started: install Debian's package etcd-server");
        let mut etcd = Self { process: Some(process), url, api: "2", dir: Some(dir) };
        wait_for("etcd to answer", || {
            let exit_status = etcd.process.as_mut().unwrap().try_wait().unwrap();
            assert_eq!(exit_status, None, "{program} has exited");
            TcpStream::connect(ports[0].address).is_ok() && etcd.get("/health").contains("true")
        });
        // etcd sets the cluster version only after it has started serving, and that write consumes an index.
        wait_for("etcd to decide on the cluster's version", || {
            let version = etcd.get("/version");
            version.contains("etcdcluster") && !version.contains("not_decided")
        });
        etcd
    }

    /// Returns the path of the data directory.
    pub(crate) fn data_dir(&self) -> String {
        self.dir.as_ref().unwrap().path().join("data").to_str().unwrap().to_owned()
    }

    /// Sends an HTTP `GET` and returns the response, including its headers.
    fn get(&self, path: &str) -> String {
        self.exchange(&format!("GET {path} HTTP/1.0\r\n\r\n"))
    }

    /// Sends JSON in an HTTP `POST` and returns the response, including its headers.
    pub(crate) fn post(&self, path: &str, json: &str) -> String {
        self.exchange(&format!("POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{json}", json.len()))
    }

    fn exchange(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(self.url.trim_start_matches("http://")).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    /// Returns an endpoint on which nothing listens.
    pub(crate) fn unreachable() -> Self {
        Self { process: None, url: "http://127.0.0.1:1".to_owned(), api: "2", dir: None }
    }
}

impl Drop for SingleEtcd {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// The output and exit code of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommandResult {
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) code: i32,
}

impl CommandResult {
    /// Masks the values that differ between servers: ports, IDs and expiry times.
    pub(crate) fn normalize(&self, etcd: &SingleEtcd) -> Self {
        let clean = |text: &str| {
            let mut masked = text.replace(&etcd.url, "URL");
            for (begin, ends) in [("\"expiration\":\"", '"'), ("peerURLs=", ' '), ("member ", ' ')] {
                if let Some((before, rest)) = masked.clone().split_once(begin)
                    && let Some((_, after)) = rest.split_once(ends)
                {
                    masked = format!("{before}{begin}*{ends}{after}");
                }
            }
            for begin in ["\"ttl\":", "TTL: "] {
                masked = without_numbers_after(&masked, begin);
            }
            // Mask the ID at the start of a `member list` line.
            match masked.split_once(": name=") {
                Some((id, rest)) if id.bytes().all(|b| b.is_ascii_hexdigit()) => format!("*: name={rest}"),
                _ => masked,
            }
        };
        Self { stdout: clean(&self.stdout), stderr: clean(&self.stderr), code: self.code }
    }
}

/// Replaces each nonzero number that follows `label` with `*`.
fn without_numbers_after(text: &str, label: &str) -> String {
    let mut parts = text.split(label);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let number = &part[..part.len() - rest.len()];
        out.extend([label, if number.trim_matches('0').is_empty() { number } else { "*" }, rest]);
    }
    out
}

/// Runs a client program against `etcd`; `{}` in an argument stands for its URL.
pub(crate) fn run(program: &str, etcd: &SingleEtcd, args: &[&str]) -> CommandResult {
    run_with_stdin(program, etcd, args, "")
}

/// Runs a client program like [`run`], with `stdin` on its standard input.
pub(crate) fn run_with_stdin(program: &str, etcd: &SingleEtcd, args: &[&str], stdin: &str) -> CommandResult {
    finish(command(program, etcd, args), stdin)
}

/// Runs any program.
pub(crate) fn run_program(program: &str, args: &[&str], stdin: &str) -> CommandResult {
    let mut command = Command::new(program);
    command.args(args);
    finish(command, stdin)
}

fn command(program: &str, etcd: &SingleEtcd, args: &[&str]) -> Command {
    let newer =
        if program == "etcdctl" && etcd.api == "3" { std::env::var(NEWER_ETCDCTL).ok() } else { None };
    let mut command = Command::new(newer.as_deref().unwrap_or(program));
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    // etcdctl 3.6 and later warn of this variable.
    if newer.is_none() {
        command.env("ETCDCTL_API", etcd.api);
    }
    // A running server may stall for longer than the real etcdctl's default timeouts.
    if program == "etcdctl" && etcd.process.is_some() {
        command.args(etcdctl_timeouts(etcd.api));
    }
    command.args(args.iter().map(|arg| arg.replace("{}", &etcd.url)));
    if !args.contains(&"--endpoints") {
        command.env("ETCDCTL_ENDPOINTS", &etcd.url);
    }
    command
}

fn finish(mut command: Command, stdin: &str) -> CommandResult {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap_or_else(
            |e| panic!("{command:?} cannot be started ({e}): install Debian's package etcd-client"),
        );
    let _ = child.stdin.take().unwrap().write_all(stdin.as_bytes());
    let mut out = child.stdout.take().unwrap();
    let mut err = child.stderr.take().unwrap();
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        err.read_to_string(&mut text).unwrap();
        text
    });
    let (done, finished) = mpsc::channel::<()>();
    // Kill a command that hangs, so that the test can show its output.
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    let guard = std::thread::spawn(move || {
        if finished.recv_timeout(TIMEOUT).is_err_and(|e| e == mpsc::RecvTimeoutError::Timeout) {
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
    });
    let mut stdout = Vec::new();
    out.read_to_end(&mut stdout).unwrap();
    let stdout = String::from_utf8_lossy(&stdout).into_owned();
    let status = child.wait().unwrap();
    drop(done);
    guard.join().unwrap();
    CommandResult { stdout, stderr: reader.join().unwrap(), code: status.code().unwrap_or(-1) }
}

/// A running command; it is killed when this is dropped.
pub(crate) struct RunningCommand {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl RunningCommand {
    pub(crate) fn start(program: &str, etcd: &SingleEtcd, args: &[&str]) -> Self {
        let mut child =
            command(program, etcd, args).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let out = child.stdout.take().unwrap();
        Self::reading(child, out)
    }

    /// Starts a command like [`RunningCommand::start`], with a standard input for [`RunningCommand::send`].
    pub(crate) fn start_interactive(program: &str, etcd: &SingleEtcd, args: &[&str]) -> Self {
        let mut child =
            command(program, etcd, args).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let out = child.stdout.take().unwrap();
        Self::reading(child, out)
    }

    /// Writes a line to the command's standard input.
    pub(crate) fn send(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Starts a command like [`RunningCommand::start`], but reads its standard error instead.
    pub(crate) fn start_for_stderr(program: &str, etcd: &SingleEtcd, args: &[&str]) -> Self {
        let mut child =
            command(program, etcd, args).stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let out = child.stderr.take().unwrap();
        Self::reading(child, out)
    }

    fn reading(child: Child, out: impl Read + Send + 'static) -> Self {
        let (sender, lines) = mpsc::channel();
        let out = BufReader::new(out);
        std::thread::spawn(move || out.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { child, lines }
    }

    /// Waits for the next `count` lines of output.
    pub(crate) fn lines(&mut self, count: usize) -> Vec<String> {
        (0..count)
            .map(|_| self.lines.recv_timeout(TIMEOUT).expect("timed out waiting for a line of output"))
            .collect()
    }

    /// Returns whether the command has printed nothing since the last line that was read.
    pub(crate) fn has_no_output(&self) -> bool {
        self.lines.try_recv().is_err()
    }

    /// Sends SIGINT, as Ctrl-C does; returns the exit code.
    pub(crate) fn interrupt(mut self) -> Option<i32> {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.child.id()).unwrap());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
        let mut code = None;
        wait_for("the command to end", || {
            let ended = self.child.try_wait().unwrap();
            code = ended.and_then(|status| status.code());
            ended.is_some()
        });
        code
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl CommandResult {
    /// Removes the warning about the unprotected `other` API, which `cli` prints after `auth enable` and
    /// etcdctl does not. Returns whether the warning was present.
    pub(crate) fn strip_auth_warning(&mut self, other: &str) -> bool {
        let phrase = format!("can still read and write every {other} key");
        let has_warning = self.stderr.starts_with("warning: only ")
            && self.stderr.contains(&phrase)
            && self.stderr.lines().count() == 1;
        if has_warning {
            self.stderr.clear();
        }
        has_warning
    }
}

/// Waits until `condition` holds.
///
/// # Panics
/// Panics if it does not hold in time.
pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, TIMEOUT, || condition().then_some(()));
}
