//! For the tests of `cli`: starts etcd, and runs `cli` and etcdctl.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::symlink,
    process::{Child, ChildStdout, Command, Stdio},
    sync::mpsc,
};

use weft_test_support::held_port::HeldPort;
use weft_test_support::wait::{PATIENCE, etcdctl_timeouts, eventually};

/// The path of our `cli`.
pub(crate) fn cli() -> String {
    weft_test_support::programs::ours("cli").unwrap().to_str().unwrap().to_owned()
}

/// Our program under the name `etcdctl`.
pub(crate) struct Link(tempfile::TempDir);

impl Link {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        symlink(cli(), folder.path().join("etcdctl")).unwrap();
        Self(folder)
    }

    pub(crate) fn path(&self) -> String {
        self.0.path().join("etcdctl").to_str().unwrap().to_owned()
    }
}

/// An etcd with one member and the v2 API, in a directory of its own; it is killed when this is dropped.
pub(crate) struct SingleEtcd {
    process: Option<Child>,
    pub(crate) url: String,
    /// `ETCDCTL_API` for the commands that are run against it.
    pub(crate) api: &'static str,
    folder: Option<tempfile::TempDir>,
}

impl SingleEtcd {
    /// Starts one on free ports and waits until it answers.
    pub(crate) fn start() -> Self {
        Self::start_program("etcd")
    }

    /// Starts our `store` in its place.
    pub(crate) fn start_store() -> Self {
        Self::start_program(weft_test_support::programs::ours("store").unwrap().to_str().unwrap())
    }

    fn start_program(program: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let ports = [HeldPort::new().unwrap(), HeldPort::new().unwrap()];
        let [url, peer_url] = ports.each_ref().map(|port| format!("http://{}", port.address));
        let process = Command::new(program)
            .args(["--enable-v2=true", "--data-dir"])
            .arg(folder.path().join("data"))
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", &format!("default={peer_url}")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("etcd cannot be started: install Debian's package etcd-server");
        let mut etcd = Self { process: Some(process), url, api: "2", folder: Some(folder) };
        wait_for("etcd to answer", || {
            let ended = etcd.process.as_mut().unwrap().try_wait().unwrap();
            assert_eq!(ended, None, "{program} has ended");
            TcpStream::connect(ports[0].address).is_ok() && etcd.get("/health").contains("true")
        });
        // etcd sets the cluster's version after it has started to serve, which takes an index.
        wait_for("etcd to decide on the cluster's version", || {
            let version = etcd.get("/version");
            version.contains("etcdcluster") && !version.contains("not_decided")
        });
        etcd
    }

    /// Where it keeps its data.
    pub(crate) fn data_dir(&self) -> String {
        self.folder.as_ref().unwrap().path().join("data").to_str().unwrap().to_owned()
    }

    /// The answer to a plain `GET`, head included.
    fn get(&self, path: &str) -> String {
        self.exchange(&format!("GET {path} HTTP/1.0\r\n\r\n"))
    }

    /// The answer to a `POST` of JSON, head included.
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

    /// An endpoint where nothing listens.
    pub(crate) fn nobody() -> Self {
        Self { process: None, url: "http://127.0.0.1:1".to_owned(), api: "2", folder: None }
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

/// What a command did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommandResult {
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) code: i32,
}

impl CommandResult {
    /// The outcome without what differs between two servers: ports, ids, and times of expiry.
    pub(crate) fn normal(&self, etcd: &SingleEtcd) -> Self {
        let clean = |text: &str| {
            let mut words = text.replace(&etcd.url, "URL");
            for (begin, ends) in [("\"expiration\":\"", '"'), ("peerURLs=", ' '), ("member ", ' ')] {
                if let Some((before, rest)) = words.clone().split_once(begin)
                    && let Some((_, after)) = rest.split_once(ends)
                {
                    words = format!("{before}{begin}*{ends}{after}");
                }
            }
            for begin in ["\"ttl\":", "TTL: "] {
                words = without_numbers_after(&words, begin);
            }
            // The id at the beginning of a line of `member list`.
            match words.split_once(": name=") {
                Some((id, rest)) if id.bytes().all(|b| b.is_ascii_hexdigit()) => format!("*: name={rest}"),
                _ => words,
            }
        };
        Self { stdout: clean(&self.stdout), stderr: clean(&self.stderr), code: self.code }
    }
}

/// `text` with `*` for each number after `words`, unless it is 0.
fn without_numbers_after(text: &str, words: &str) -> String {
    let mut parts = text.split(words);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let number = &part[..part.len() - rest.len()];
        out.extend([words, if number.trim_matches('0').is_empty() { number } else { "*" }, rest]);
    }
    out
}

/// Runs a client program against `etcd`; `{}` in an argument stands for its URL.
pub(crate) fn run(program: &str, etcd: &SingleEtcd, args: &[&str]) -> CommandResult {
    run_with_stdin(program, etcd, args, "")
}

/// As [`run`], with `stdin` on standard input.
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
    let mut command = Command::new(program);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("ETCDCTL_API", etcd.api);
    // A server that is there may stall for longer than etcd's own etcdctl waits.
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
    let (mut out, mut err) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        err.read_to_string(&mut text).unwrap();
        text
    });
    let (done, finished) = mpsc::channel::<()>();
    // A command that does not end is killed, so that the test can show its output.
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    let guard = std::thread::spawn(move || {
        if finished.recv_timeout(PATIENCE).is_err_and(|e| e == mpsc::RecvTimeoutError::Timeout) {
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
        let (sender, lines) = mpsc::channel();
        let out: BufReader<ChildStdout> = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || out.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { child, lines }
    }

    /// The next lines it prints.
    pub(crate) fn lines(&mut self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.lines.recv_timeout(PATIENCE).expect("no further line in time")).collect()
    }

    /// Whether it has printed nothing since the last line that was taken.
    pub(crate) fn is_silent(&self) -> bool {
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
    /// Takes away what `cli` says of the other API when users are switched on, which etcdctl does not. Returns whether it was there.
    pub(crate) fn takes_warning(&mut self, other: &str) -> bool {
        let end = format!("still read and write every {other} key");
        let is_there = self.stderr.starts_with("warning: only ")
            && self.stderr.contains(&end)
            && self.stderr.lines().count() == 1;
        if is_there {
            self.stderr.clear();
        }
        is_there
    }
}

/// Waits until `condition` holds.
///
/// # Panics
/// When it does not hold in time.
pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, PATIENCE, || condition().then_some(()));
}
