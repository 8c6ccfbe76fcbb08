//! Logs in to hosts with the system's `ssh`, so that the user's SSH configuration applies, and runs
//! `cli host serve` there as root.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::BTreeSet,
    env,
    fs::File,
    io::{self, IsTerminal as _},
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::output::{self, last_line, shell_word, to_line};
use cli_protocol::{
    cluster::{
        files::CLI,
        prefix::Prefix,
        wire::{LOCKED, READY},
    },
    version::{UPGRADE_WITH_CLI, unsupported_host},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Take},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::{Mutex, mpsc},
    time::timeout,
};

use super::{
    binaries::{Binaries, Release},
    connection::Connection,
    error_reader::{ErrorReader, SUDO_PROMPT},
};

/// Separates the login shell's output from that of our script.
const OUTPUT_MARKER: &str = "weft-begin";
/// The line with which a host reports a `cli` that lacks the requested agent.
const OLD_CLI: &str = "old";
/// The reason for refusing a host that has no Weft, or the certificates of another cluster.
pub const NOT_IN_CLUSTER: &str = "it does not belong to this cluster: `cli cluster up` explains what to do";
/// The number of password attempts, which matches that of `sudo`.
const PASSWORD_ATTEMPTS: usize = 3;
/// The limit on the output of a login script plus ours, in bytes.
const MAX_OUTPUT: u64 = 1 << 20;
/// The maximum length of the control socket directory. A socket path is limited to 107 characters, and `ssh`
/// appends 58.
const MAX_SOCKET_DIR: usize = 48;
/// The candidate directories for the temporary copy of `cli`. The first that allows execution is used.
const DIRECTORIES: [&str; 4] = ["$HOME/.cache", "/var/tmp", "/tmp", "$HOME"];

/// The timeout for a login. It allows for a slow `sudo`, and for waiting for an earlier command's lock.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout for a login at which `ssh` prompts the operator.
const INTERACTIVE_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout for copying `cli` over a slow link.
const COPY_TIMEOUT: Duration = Duration::from_mins(30);
/// How long cleaning up may take.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The connections of one command.
pub struct Ssh {
    /// Holds a control socket for each host, so that all commands there share one login.
    sockets: TempDir,
    /// A process that removes the `sockets` directory if this command is killed.
    _cleaner: Child,
    /// The `ssh` executable, which tests replace.
    program: PathBuf,
    /// Held while a prompt is shown.
    terminal: Mutex<()>,
    /// The destinations that have been connected to.
    destinations: Mutex<BTreeSet<String>>,
}

/// An established connection to the agent, which runs as root on a host.
pub struct Login {
    pub connection: Connection,
    /// Whether the login user needs `sudo` to become root.
    pub uses_sudo: bool,
    /// How long it took to become root there.
    pub time_to_root: Duration,
    /// The operator's address, as the host sees it.
    pub client_address: Option<Ipv4Addr>,
}

/// The program that answers the requests on a host.
#[derive(Clone, Copy)]
enum Agent<'a> {
    /// `cli host serve`, which must be exactly the `cli` among these binaries.
    Installer(&'a Binaries),
    /// A subcommand of `cli host` whose name includes the version of its protocol. Any `cli` that has it will
    /// do.
    Versioned(&'a str),
}

/// The reason why the agent could not be started on a host.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// `ssh` cannot log in without a prompt.
    #[error("{0}")]
    Login(String),
    /// The login works, but something fails afterwards.
    #[error("{0}")]
    Host(String),
}

impl From<anyhow::Error> for LoginError {
    fn from(error: anyhow::Error) -> Self {
        Self::Host(output::with_causes(&error))
    }
}

/// A script that runs on a host.
struct Session {
    ssh: Child,
    output: Take<BufReader<ChildStdout>>,
    errors: ErrorReader,
    /// Gets a message each time that `sudo` asks for a password.
    prompts: mpsc::Receiver<()>,
}

/// A program that runs as root on a host, and has announced that it is ready.
pub(super) struct RootSession {
    pub(super) ssh: Child,
    pub(super) input: ChildStdin,
    pub(super) output: BufReader<ChildStdout>,
    pub(super) errors: ErrorReader,
    /// How long it took to become root after the last password.
    time_to_root: Duration,
}

impl Session {
    /// Waits for `ssh` to exit after its output has closed. Returns its exit code and standard error.
    async fn wait(mut self) -> Result<(Option<i32>, String)> {
        ensure!(self.output.limit() > 0, "its login scripts print more than {} MiB", MAX_OUTPUT >> 20);
        let code = timeout(CLEANUP_TIMEOUT, self.ssh.wait()).await.ok().and_then(|ended| ended.ok()?.code());
        Ok((code, self.errors.into_tail().await))
    }
}

impl Ssh {
    pub fn new() -> io::Result<Self> {
        let runtime = env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|dir| dir.is_dir());
        // 12 bytes are reserved for the subdirectory, `/weft-XXXXXX`.
        let dir = [runtime, Some(env::temp_dir())]
            .into_iter()
            .flatten()
            .find(|dir| dir.as_os_str().len() < MAX_SOCKET_DIR - 12);
        let sockets =
            tempfile::Builder::new().prefix("weft-").tempdir_in(dir.unwrap_or_else(|| "/tmp".into()))?;
        // The cleaner's input closes when this process ends. Its own process group shields it from Ctrl-C.
        let mut cleaner = Command::new("/bin/sh");
        cleaner
            .args(["-c", "read end; rm -rf \"$0\""])
            .arg(sockets.path())
            .process_group(0)
            .kill_on_drop(true);
        let cleaner = cleaner.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Self {
            sockets,
            _cleaner: cleaner,
            program: "ssh".into(),
            terminal: Mutex::default(),
            destinations: Mutex::default(),
        })
    }

    /// Builds an `ssh` command that uses the shared connection, with additional `options`.
    fn command(&self, options: &[&str], destination: &str) -> Command {
        let mut ssh = Command::new(&self.program);
        ssh.arg(format!("-oControlPath={}/%C", self.sockets.path().display()));
        ssh.args([
            "-oControlMaster=auto",
            "-oControlPersist=60",
            "-oConnectTimeout=10",
            "-oServerAliveInterval=10",
        ]);
        ssh.arg("-oRemoteCommand=none")
            .args(options)
            .arg("--")
            .arg(ssh_argument(destination))
            .kill_on_drop(true);
        ssh
    }

    /// Logs in interactively, so that `ssh` can prompt for a password or a host key.
    pub async fn login(&self, destination: &str) -> Result<()> {
        let ended =
            timeout(INTERACTIVE_TIMEOUT, self.command(&["-T"], destination).arg("true").status()).await;
        ensure!(ended?.context("ssh")?.success(), "ssh {destination} failed to log in");
        Ok(())
    }

    /// Returns whether the shared connection to a host is established. This sends nothing to the host.
    pub async fn is_logged_in(&self, destination: &str) -> bool {
        let mut check = self.command(&["-O", "check"], destination);
        let status = check.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status().await;
        status.is_ok_and(|status| status.success())
    }

    /// Starts an `sh` script as the login user. The login shell parses it first, between single quotes, so it
    /// must avoid what some shells treat specially there: newlines and `!` in tcsh, backslashes in fish.
    fn start(&self, destination: &str, script: &str, input: Stdio) -> Result<Session> {
        debug_assert!(!script.contains(['\'', '\n', '!', '\\']), "{script}");
        // This log level hides the server's banner, which could be mistaken for a message of `ssh`.
        let mut ssh = self.command(&["-T", "-oBatchMode=yes", "-oLogLevel=ERROR"], destination);
        ssh.arg(format!("exec sh -c '{script}'")).stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut ssh = ssh.spawn().context("ssh cannot be started: is it installed?")?;
        let (output, errors) = ssh.stdout.take().zip(ssh.stderr.take()).context("ssh has no pipes")?;
        let (prompt, prompts) = mpsc::channel(1);
        Ok(Session {
            ssh,
            output: BufReader::new(output).take(MAX_OUTPUT),
            errors: ErrorReader::spawn(errors, prompt),
            prompts,
        })
    }

    /// Runs a script to completion, and returns its standard output.
    async fn script(
        &self,
        destination: &str,
        script: &str,
        input: Stdio,
        limit: Duration,
    ) -> Result<String, LoginError> {
        let mut session = self.start(destination, &format!("echo {OUTPUT_MARKER}; {script}"), input)?;
        let mut printed = Vec::new();
        let read = timeout(limit, session.output.read_to_end(&mut printed)).await;
        read.map_err(|_| timeout_error(destination, limit))?.context("ssh")?;
        if let Some((_, stdout)) = String::from_utf8_lossy(&printed).split_once(&format!("{OUTPUT_MARKER}\n"))
        {
            return Ok(stdout.to_owned());
        }
        Err(match session.wait().await? {
            (Some(255), stderr) => LoginError::Login(why_login_failed(&stderr, destination)),
            (_, stderr) => {
                LoginError::Host(format!("a shell script failed on the host: {}", last_line(&stderr)))
            }
        })
    }

    /// Starts `cli host serve` on a host, after copying it there if need be.
    pub async fn connect(&self, destination: &str, binaries: &Binaries) -> Result<Login, LoginError> {
        self.start_agent(destination, Agent::Installer(binaries)).await
    }

    /// Starts `cli host SUBCOMMAND` with the `cli` that is installed on a host.
    pub async fn connect_to(&self, destination: &str, subcommand: &str) -> Result<Login, LoginError> {
        self.start_agent(destination, Agent::Versioned(subcommand)).await
    }

    async fn start_agent(&self, destination: &str, agent: Agent<'_>) -> Result<Login, LoginError> {
        self.destinations.lock().await.insert(destination.to_owned());
        let installed = [Prefix::Usr, Prefix::Opt].map(|prefix| prefix.relocate(CLI));
        let (subcommand, identify) = match agent {
            Agent::Installer(_) => ("serve", "sha256sum $cli 2>/dev/null | cut -c 1-64".to_owned()),
            Agent::Versioned(name) => {
                let has_agent = format!("$cli host {name} --help >/dev/null 2>&1");
                (name, format!("if {has_agent}; then echo {name}; elif [ -x $cli ]; then echo {OLD_CLI}; fi"))
            }
        };
        let greeting = format!(
            "id -u; uname -m; echo \"$SSH_CONNECTION\"; for cli in {}; do echo \"$({identify})\"; done",
            installed.join(" ")
        );
        let greeting = self.script(destination, &greeting, Stdio::null(), LOGIN_TIMEOUT).await?;
        let mut lines = greeting.lines().map(str::trim);
        let [user, machine, client_address] = std::array::from_fn(|_| lines.next().unwrap_or_default());
        let machine = to_line(machine);

        let uses_sudo = user != "0";
        let sudo = sudo_prefix(uses_sudo);
        let wanted = match agent {
            Agent::Installer(binaries) => binaries.for_machine(&machine)?.cli().1,
            Agent::Versioned(name) => name,
        };
        let identities: Vec<&str> = lines.collect();
        let usable_cli = installed.iter().zip(&identities).find(|(_, identity)| **identity == wanted);

        let root = if let Some((cli, _)) = usable_cli {
            let script = format!("exec {sudo}{cli} host {subcommand}");
            self.serve(destination, &script, uses_sudo, LOGIN_TIMEOUT).await?
        } else {
            let copy = match agent {
                Agent::Installer(binaries) => self.copy(destination, binaries.for_machine(&machine)?).await?,
                Agent::Versioned(_) if identities.contains(&OLD_CLI) => {
                    return Err(LoginError::Host(unsupported_host(None, UPGRADE_WITH_CLI)));
                }
                Agent::Versioned(_) => return Err(LoginError::Host(NOT_IN_CLUSTER.to_owned())),
            };
            // The copy deletes itself. If it never starts, the shell deletes it, even if this command has
            // ended by then.
            let script = format!("{sudo}\"{copy}\" host {subcommand} --temporary; rm -f \"{copy}\"");
            let served = self.serve(destination, &script, uses_sudo, LOGIN_TIMEOUT).await;
            if served.is_err() {
                let _ = self
                    .script(destination, &format!("rm -f \"{copy}\""), Stdio::null(), CLEANUP_TIMEOUT)
                    .await;
            }
            served?
        };

        let client_address = client_address.split(' ').next().and_then(|address| address.parse().ok());
        let connection = Connection::over_pipes(root.ssh, root.input, root.output);
        Ok(Login { connection, uses_sudo, time_to_root: root.time_to_root, client_address })
    }

    /// Logs in without any prompt, and returns whether the login user needs `sudo` to become root.
    pub async fn needs_sudo(&self, destination: &str) -> Result<bool, LoginError> {
        self.destinations.lock().await.insert(destination.to_owned());
        let output = self.script(destination, "id -u", Stdio::null(), LOGIN_TIMEOUT).await?;
        Ok(output.lines().next() != Some("0"))
    }

    /// Starts a shell as root, which reads its commands from the session's input.
    pub(super) async fn root_shell(&self, destination: &str, uses_sudo: bool) -> Result<RootSession> {
        let script = format!("exec {}sh -c \"echo {READY}; exec sh\"", sudo_prefix(uses_sudo));
        self.serve(destination, &script, uses_sudo, LOGIN_TIMEOUT).await
    }

    /// Starts an `ssh` whose input and output are a TCP connection from a host to `target`.
    pub fn forward(&self, destination: &str, target: SocketAddr) -> Result<Child> {
        let mut ssh =
            self.command(&["-oBatchMode=yes", "-oLogLevel=ERROR", "-W", &target.to_string()], destination);
        ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().context("ssh")
    }

    /// Runs a program on a host with this process's standard input and output, and returns how it has ended.
    pub async fn attach(&self, destination: &str, words: &[&str], has_terminal: bool) -> Result<ExitStatus> {
        // No quoting is safe in every login shell, so the command line travels in base64.
        let line: Vec<_> = words.iter().map(|word| shell_word(word)).collect();
        let encoded = BASE64_STANDARD.encode(line.join(" "));
        let mut ssh =
            self.command(&[if has_terminal { "-t" } else { "-T" }, "-oLogLevel=ERROR"], destination);
        ssh.arg(format!("exec sh -c 'eval exec \"$(echo {encoded} | base64 -d)\"'"));
        ssh.status().await.context("ssh")
    }

    /// Copies `cli` to a directory on the host that allows execution. Returns its path, for a shell to expand
    /// between double quotes.
    async fn copy(&self, destination: &str, binaries: &Release) -> Result<String, LoginError> {
        let (cli, sum) = binaries.cli();
        let directories = DIRECTORIES.map(|directory| format!("\"{directory}\"")).join(" ");
        // An empty executable file is a script that does nothing, so running it tests for `noexec`. The copy
        // is kept only on success. If a command is killed at that moment, a later one removes its copy.
        let script = format!(
            "umask 077; at=0; file=; clean() {{ rm -f \"$file\"; }}; trap clean EXIT; trap exit HUP PIPE \
             TERM; for dir in {directories}; do \
                 at=$((at + 1)); \
                 find \"$dir\" -maxdepth 1 -type f -name \".weft-????????\" -user \"$(id -u)\" -mmin +60 \
                 -delete 2>/dev/null; file=$(mktemp \"$dir/.weft-XXXXXXXX\" 2>/dev/null) || continue; \
                 chmod 700 \"$file\"; \"$file\" 2>/dev/null </dev/null && break; clean; file=; \
             done; \
             [ -n \"$file\" ] || {{ echo nowhere; exit; }}; \
             cat >\"$file\"; [ \"$(sha256sum <\"$file\" | cut -c 1-64)\" = {sum} ] || {{ echo incomplete; \
             exit; }}; version=$(\"$file\" --version 2>&1) || {{ echo fails \"$version\"; exit; }}; \
             echo copied $at \"${{file##*-}}\" && file="
        );
        let program = File::open(cli).with_context(|| cli.display().to_string())?;
        path_of_copy(&self.script(destination, &script, program.into(), COPY_TIMEOUT).await?)
    }

    /// Runs `script` to start the agent, and answers `sudo` prompts until it is ready.
    async fn serve(
        &self,
        destination: &str,
        script: &str,
        uses_sudo: bool,
        limit: Duration,
    ) -> Result<RootSession> {
        let mut session = self.start(destination, script, Stdio::piped())?;
        let mut input = session.ssh.stdin.take().context("ssh has no pipes")?;
        let mut line = Vec::new();
        let mut passwords = 0;
        let mut waiting_since = Instant::now();
        loop {
            tokio::select! {
                read = session.output.read_until(b'\n', &mut line) => {
                    if read.context("ssh")? == 0 {
                        let (_, stderr) = session.wait().await?;
                        ensure!(!stderr.contains(LOCKED), LOCKED);
                        bail!("cannot run as root on this host: {}", why_not_root(&stderr));
                    }
                    // A login script may have printed something without a line end.
                    if line.trim_ascii_end().ends_with(READY.as_bytes()) {
                        let Session { ssh, output, errors, .. } = session;
                        let time_to_root = waiting_since.elapsed();
                        return Ok(RootSession {
                            ssh,
                            input,
                            output: output.into_inner(),
                            errors,
                            time_to_root,
                        });
                    }
                    line.clear();
                }
                Some(()) = session.prompts.recv(), if uses_sudo => {
                    ensure!(passwords < PASSWORD_ATTEMPTS, "sudo has refused {PASSWORD_ATTEMPTS} passwords");
                    let password = self.password(destination).await?;
                    input.write_all(format!("{password}\n").as_bytes()).await.context("sudo")?;
                    passwords += 1;
                    waiting_since = Instant::now();
                }
                () = tokio::time::sleep(limit.saturating_sub(waiting_since.elapsed())) => {
                    return Err(timeout_error(destination, limit));
                }
            }
        }
    }

    /// Asks for the password separately for each host, so that a compromised host cannot learn another's.
    async fn password(&self, destination: &str) -> Result<String> {
        ensure!(
            io::stdin().is_terminal(),
            "sudo asks for a password, and there is no terminal: log in as root, or allow sudo without one"
        );
        let _terminal = self.terminal.lock().await;
        let prompt = format!("password for sudo on {}: ", to_line(destination));
        Ok(tokio::task::spawn_blocking(move || rpassword::prompt_password(prompt)).await??)
    }

    /// Closes the shared connections.
    pub async fn close(&self) {
        for destination in &*self.destinations.lock().await {
            let mut exit = self.command(&["-O", "exit"], destination);
            let _ = timeout(
                CLEANUP_TIMEOUT,
                exit.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status(),
            )
            .await;
        }
    }
}

fn sudo_prefix(uses_sudo: bool) -> String {
    if uses_sudo { format!("sudo -S -p {SUDO_PROMPT} -- ") } else { String::new() }
}

/// Converts `host:port` to an `ssh://` URL, because `ssh` accepts a port in a destination only in that form.
pub fn ssh_argument(destination: &str) -> String {
    let has_port = destination.rsplit_once(':').is_some_and(|(host, port)| {
        port.parse::<u16>().is_ok()
            && !host.starts_with("ssh://")
            && (!host.contains(':') || host.ends_with(']'))
    });
    if has_port { format!("ssh://{destination}") } else { destination.to_owned() }
}

/// Returns the `ssh` command to suggest to the operator. A destination may come from a host's list, so it is
/// omitted if it has shell syntax.
fn suggested_command(destination: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._@:/[]%".contains(c);
    let is_safe = destination.chars().all(is_plain) && !destination.starts_with('-');
    format!("ssh {}", if is_safe { ssh_argument(destination) } else { "HOST".to_owned() })
}

fn timeout_error(destination: &str, limit: Duration) -> anyhow::Error {
    anyhow!(
        "no answer after {} s. A login script may wait for input, or start another shell. Try: {} true",
        limit.as_secs(),
        suggested_command(destination)
    )
}

/// Explains why `ssh` cannot log in, and what to try. The server can also write to `ssh`'s standard error, so
/// no command is copied from there.
fn why_login_failed(stderr: &str, destination: &str) -> String {
    let why = last_line(stderr);
    let ssh = suggested_command(destination);
    if why == "Host key verification failed." && stderr.contains("REMOTE HOST IDENTIFICATION HAS CHANGED") {
        return format!(
            "its host key has changed. If the machine was replaced, `{ssh}` shows how to remove the old key"
        );
    }
    format!("{}. Try: {ssh}", why.trim_end_matches('.'))
}

/// Explains why `sudo` or the agent has exited, with the fix if one is known.
fn why_not_root(stderr: &str) -> String {
    let why = last_line(stderr);
    if why.contains("must have a tty") {
        format!("{why}. Log in as root, or add this line with visudo: Defaults:USER !requiretty")
    } else if why.contains("sudo") && why.contains("not found") {
        format!("{why}. Log in as root, or install sudo")
    } else {
        why
    }
}

/// Parses the output of the script that copies `cli`. Only the random letters of the path are taken from the
/// host.
fn path_of_copy(stdout: &str) -> Result<String, LoginError> {
    let words: Vec<&str> = stdout.split_whitespace().collect();
    Err(LoginError::Host(match words[..] {
        ["copied", at, letters, ..] => {
            let directory = at.parse::<usize>().ok().and_then(|at| DIRECTORIES.get(at.checked_sub(1)?));
            match directory
                .filter(|_| letters.len() == 8 && letters.chars().all(|c| c.is_ascii_alphanumeric()))
            {
                Some(directory) => return Ok(format!("{directory}/.weft-{letters}")),
                None => "it returned a file name that mktemp cannot have generated".to_owned(),
            }
        }
        ["nowhere", ..] => {
            "no program can be run in /var/tmp, /tmp or the home directory: mount one of them without noexec"
                .to_owned()
        }
        ["incomplete", ..] => "the uploaded copy of cli is incomplete: is the disk full?".to_owned(),
        ["fails", ..] => match missing_glibc(stdout) {
            Some(needed) => format!(
                "its C library is older than {needed}, which these binaries need: pass others with \
                 --binaries, such as those built by packaging/build"
            ),
            None => format!("the cli binary does not run there: {}", to_line(&words[1..].join(" "))),
        },
        _ => "the connection was lost while uploading the cli binary".to_owned(),
    }))
}

/// Extracts the glibc version from an error such as `/lib/libc.so.6: version 'GLIBC_2.34' not found`.
fn missing_glibc(message: &str) -> Option<String> {
    let (_, rest) = message.split_once("GLIBC_")?;
    let version = rest.split(|c: char| !c.is_ascii_digit() && c != '.').next()?;
    message.contains("not found").then(|| to_line(&format!("glibc {version}")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn path_of_the_copy_is_validated() {
        assert_eq!(path_of_copy("copied 2 aB3dE6gH\nbye").unwrap(), "/var/tmp/.weft-aB3dE6gH");
        for wrong in ["copied 0 aB3dE6gH", "copied 5 aB3dE6gH", "copied 1 ../../ab", "copied 1 $(id)abc", ""]
        {
            path_of_copy(wrong).unwrap_err();
        }
        let stdout = "fails /tmp/x: /lib/x86_64-linux-gnu/libc.so.6: version `GLIBC_2.34' not found \
            (required by /tmp/x)";
        assert!(
            path_of_copy(stdout)
                .unwrap_err()
                .to_string()
                .starts_with("its C library is older than glibc 2.34")
        );
    }

    #[tokio::test]
    async fn hanging_host_times_out() {
        let mut ssh = Ssh::new().unwrap();
        ssh.program = ssh.sockets.path().join("ssh");
        // Write the script from a child process. Otherwise another test's child could inherit the open file,
        // and executing it would fail.
        let write = r#"printf '#!/bin/sh\nprintf hello; exec sleep 600\n' >"$0"; chmod 755 "$0""#;
        std::process::Command::new("sh").args(["-c", write]).arg(&ssh.program).status().unwrap();
        let limit = Duration::from_millis(50);
        let login = ssh.script("web1", "true", Stdio::null(), limit).await.unwrap_err().to_string();
        let endless = File::open("/dev/zero").unwrap();
        let copy = ssh.script("web1", "cat", endless.into(), limit).await.unwrap_err().to_string();
        let root = ssh.serve("web1", "true", true, limit).await.err().unwrap().to_string();
        for why in [login, copy, root] {
            assert!(why.starts_with("no answer after") && why.ends_with("Try: ssh web1 true"), "{why}");
        }
    }

    #[test]
    fn a_port_may_follow_the_host() {
        for with_port in ["root@web1:2222", "10.0.0.1:22", "me@[fd00::1]:2222"] {
            assert_eq!(ssh_argument(with_port), format!("ssh://{with_port}"));
        }
        for unchanged in ["root@web1", "ssh://root@web1:2222", "root@fd00::1", "ssh://web1"] {
            assert_eq!(ssh_argument(unchanged), unchanged);
        }
    }

    #[test]
    fn login_error_never_suggests_a_command_from_the_server() {
        let stderr =
            "No key?\n  ssh-keygen -t ed25519; reboot\nroot@10.0.0.1: Permission denied (publickey).\r\n";
        let why = "root@10.0.0.1: Permission denied (publickey). Try: ssh root@web1";
        assert_eq!(why_login_failed(stderr, "root@web1"), why);
        assert!(why_login_failed(stderr, "web1;reboot").ends_with("Try: ssh HOST"));
        let stderr = "@    WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!     @\r\n  ssh-keygen -R x; \
            reboot\r\nHost key verification failed.\r\n";
        let why = why_login_failed(stderr, "root@web1");
        assert!(why.starts_with("its host key has changed") && !why.contains("reboot"), "{why}");
    }
}
