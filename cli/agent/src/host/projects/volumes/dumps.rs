//! Runs the commands of `x-backup` in a service's container, and keeps a restored dump until it is loaded.
//!
//! A dump's section has the data's empty root, and the output in numbered parts, because a tar header needs
//! the size of its file.
//!
//! The exit code of `docker exec` proves nothing: Docker discards the output that is unread 2 s after the
//! command's end, and its client exits with 0 if it loses the stream of a running command. A command has
//! therefore succeeded only if a random *marker* follows its output.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _, Write},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use cli_protocol::projects::{
    DumpState,
    backups::files::BEFORE_MESSAGES,
    hash,
    requests::{ExportDump, LoadDump},
    section,
    stream::Chunks,
};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    unistd::{getegid, geteuid},
};
use overlay_api::containers::engine::FullId;
use serde_json::json;
use tar::{Builder, EntryType, Header};

use super::{BUFFER_BYTES, pack::Node, require};
use crate::{
    host::projects::directory::{Directory, entries},
    runtime_api::docker::Docker,
};

/// The directory with the parts, inside the data's root in an archive.
pub(super) const PARTS: &str = ".weft-dump";
/// This file among the parts says that the service has begun to read them.
const BEGUN: &str = "begun";
const PART_BYTES: usize = 16 << 20;
/// An error has this number of the last lines of a program's messages, and as many of its last errors.
const ERROR_LINES: usize = 3;
/// A database may quote a whole row in a message.
const MAX_LINE_CHARACTERS: usize = 300;
/// How long a dump may write nothing. One that waits for a table would otherwise keep the project locked.
const MAX_SILENCE: Duration = Duration::from_mins(30);

/// The scripts get the command as `$1`, and the marker as `$2`. Without `pipefail`, `pg_dump | gzip` would
/// succeed although `pg_dump` fails.
const CHOOSE_SHELL: &str = r"
if (set -o pipefail) 2>/dev/null; then shell='sh -o pipefail'
elif command -v bash >/dev/null; then shell='bash -o pipefail'
else shell=sh; case $1 in *\|*) echo 'no shell in the image has pipefail: remove the |' >&2; exit 1; esac
fi";
/// The script ends only when the agent has read the marker, and has closed the input. If the input ends
/// earlier, the backup was aborted, and the command is terminated so that it holds no locks in the database.
///
/// Only the processes without children get the signal, and their parents then fail. A killed parent would
/// leave orphans, and PostgreSQL restarts if it inherits one that was killed.
const DUMP: &str = r#"
terminate() (
  is_leaf=true
  for stat in /proc/[0-9]*/stat; do
    read -r line <"$stat" || continue
    fields=${line##*) }; fields=${fields#* }
    if test "${fields%% *}" = "$1"; then is_leaf=false; terminate "${line%% *}"; fi
  done
  if $is_leaf; then kill "$1"; fi
)
exec 3<&0
$shell -ec "$1" </dev/null 3<&- & dump=$!
{ read -r end <&3; trap '' TERM; terminate $dump; exit 0; } >/dev/null 2>&1 & watcher=$!
wait $dump; code=$?
{ kill $watcher; wait $watcher; } 2>/dev/null && exit 1
test $code = 0 || exit $code
printf %s "$2"; read -r end"#;
const RESTORE: &str = r#"$shell -ec "$1" >/dev/null || exit
if read -r rest || test -n "$rest"; then echo 'it has not read all of its input' >&2; exit 1; fi
printf %s "$2""#;

/// The shell of a container.
struct Shell {
    command: Command,
    max_silence: Duration,
}

/// A script that is running. Dropping it ends Docker's client, and so the script's input.
struct Script {
    child: Child,
    marker: String,
    messages: File,
}

pub(in crate::host::projects) async fn export(docker: &Docker<'_>, call: &ExportDump) -> Result<Chunks> {
    Ok(Chunks::spawn(prepare(docker, call).await?))
}

/// Returns the function that makes a dump, and writes its section.
pub(super) async fn prepare(
    docker: &Docker<'_>,
    call: &ExportDump,
) -> Result<impl FnOnce(&mut dyn Write) -> Result<()> + Send + use<>> {
    let ExportDump { parcel, container, command } = call;
    let root = require(docker, &parcel.name).await?;
    let shell = Shell::of_container(container)?;

    let (prefix, command) = (PathBuf::from(&parcel.prefix), command.0.clone());
    Ok(move |out: &mut dyn Write| shell.dump(&command, &root, &prefix, out))
}

pub(in crate::host::projects) fn load(directory: &Directory, call: &LoadDump) -> Result<()> {
    let Some(state) = state(directory, &call.name) else { return Ok(()) };
    ensure!(state == DumpState::Waiting, "an earlier attempt has left incomplete data");

    let shell = Shell::of_container(&call.container)?;
    let path = path(directory, &call.name);
    File::create(path.join(BEGUN)).and_then(|_| File::open(&path)?.sync_all())?;
    shell.restore(&call.command.0, &path)?;
    delete(directory, &call.name)
}

/// Feeds the parts in a directory to a command in a container.
pub(super) fn feed(container: &str, command: &str, parts: &Path) -> Result<()> {
    Shell::of_container(container)?.restore(command, parts)
}

/// Returns an error that says `what` has happened, with the essence of a program's `messages`. A database
/// names its error first, and several lines of context follow.
pub(super) fn with_messages(what: &str, messages: &str) -> anyhow::Error {
    let lines: Vec<&str> = messages.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let (earlier, last) = lines.split_at(lines.len().saturating_sub(ERROR_LINES));

    let is_error = |line: &&str| ["error", "fatal"].iter().any(|word| line.to_lowercase().contains(word));
    let errors: Vec<&str> = earlier.iter().copied().filter(is_error).collect();
    let shown = errors[errors.len().saturating_sub(ERROR_LINES)..].iter().chain(last);
    let shown: Vec<String> = shown.map(|line| line.chars().take(MAX_LINE_CHARACTERS).collect()).collect();

    if shown.is_empty() {
        return anyhow!("{what}");
    }
    anyhow!("{what}{BEFORE_MESSAGES}{}", shown.join("; "))
}

/// Returns the directory for the parts of the restored dump of some data.
pub(super) fn path(directory: &Directory, name: &str) -> PathBuf {
    directory.path().join("dumps").join(hash::of_json(&json!(name)))
}

pub(in crate::host::projects) fn state(directory: &Directory, name: &str) -> Option<DumpState> {
    let path = path(directory, name);
    entries(&path).next()?;
    Some(if path.join(BEGUN).exists() { DumpState::Failed } else { DumpState::Waiting })
}

pub(in crate::host::projects) fn delete(directory: &Directory, name: &str) -> Result<()> {
    let path = path(directory, name);
    if !path.exists() {
        return Ok(());
    }

    // After an interruption, the remaining parts must not pass for a dump.
    let parent = directory.create_parent(&path)?;
    let trash = tempfile::tempdir_in(parent)?;
    fs::rename(&path, &trash)?;
    File::open(parent)?.sync_all()?;
    Ok(trash.close()?)
}

/// Returns the parts in an unpacked directory, in their order. A crafted archive could have links there.
pub(super) fn parts(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut parts: Vec<PathBuf> = entries(directory).filter(|path| !path.ends_with(BEGUN)).collect();
    parts.sort();

    let is_file = |path: &PathBuf| path.symlink_metadata().is_ok_and(|metadata| metadata.is_file());
    ensure!(
        !directory.is_symlink() && !parts.is_empty() && parts.iter().all(is_file),
        "the archive lacks a dump"
    );
    Ok(parts)
}

fn append(archive: &mut Builder<impl Write>, kind: EntryType, name: &Path, contents: &[u8]) -> Result<()> {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(contents.len() as u64);
    header.set_mode(if kind.is_dir() { 0o700 } else { 0o600 });
    header.set_uid(geteuid().as_raw().into());
    header.set_gid(getegid().as_raw().into());
    Ok(archive.append_data(&mut header, name, contents)?)
}

impl Shell {
    fn of_container(container: &str) -> Result<Self> {
        let id = FullId::try_from(container.to_owned())?;
        let mut command = Command::new("docker");
        command.args(["exec", "--interactive", id.as_str(), "sh"]);
        Ok(Self { command, max_silence: MAX_SILENCE })
    }

    fn start(mut self, script: &str, command: &str) -> Result<Script> {
        let marker = format!("{:032x}", rand::random::<u128>());
        // A pipe that nobody reads would block the command.
        let messages = tempfile::tempfile()?;

        self.command.args(["-c", &format!("{CHOOSE_SHELL}\n{script}"), "sh", command, &marker]);
        self.command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(messages.try_clone()?);
        let child = self.command.spawn().context("cannot run docker")?;
        Ok(Script { child, marker, messages })
    }

    /// Writes the section of a dump. It has no checksum unless the command has succeeded.
    fn dump(self, command: &str, root: &Path, prefix: &Path, out: &mut dyn Write) -> Result<()> {
        let node = Node::of_root(root)?;
        ensure!(node.is_dir(), "{} is no directory, so it cannot have a dump", root.display());
        let max_silence = self.max_silence;
        let mut script = self.start(DUMP, command)?;
        let mut output = script.child.stdout.take().context("docker has no output")?;

        section::write(out, |archive| {
            node.append_without_contents(archive, prefix)?;
            append(archive, EntryType::Directory, &prefix.join(PARTS), &[])?;
            let mut number = 0;
            let mut append_part = |contents: &[u8]| {
                number += 1;
                append(archive, EntryType::Regular, &prefix.join(format!("{PARTS}/{number:08}")), contents)
            };

            let (mut unwritten, mut buffer) = (Vec::new(), vec![0; BUFFER_BYTES]);
            loop {
                let mut readable = [PollFd::new(output.as_fd(), PollFlags::POLLIN)];
                ensure!(
                    poll(&mut readable, PollTimeout::try_from(max_silence)?)? > 0,
                    "the dump command has written nothing for {} minutes: it may be waiting for a lock in \
                     the database",
                    max_silence.as_secs() / 60
                );
                let length = output.read(&mut buffer)?;
                if length == 0 {
                    return Err(script.failure("dump", &unwritten));
                }
                unwritten.extend_from_slice(&buffer[..length]);

                if let Some(last) = unwritten.strip_suffix(script.marker.as_bytes()) {
                    ensure!(!last.is_empty(), "the dump command has written nothing to standard output");
                    return append_part(last);
                }
                // The last part is never empty, and has all of the marker.
                if unwritten.len() > PART_BYTES + script.marker.len() {
                    append_part(&unwritten[..PART_BYTES])?;
                    unwritten.drain(..PART_BYTES);
                }
            }
        })
    }

    fn restore(self, command: &str, directory: &Path) -> Result<()> {
        let parts = parts(directory)?;
        let mut script = self.start(RESTORE, command)?;

        let mut input = script.child.stdin.take().context("docker has no input")?;
        let fed = parts.iter().try_for_each(|part| io::copy(&mut File::open(part)?, &mut input).map(drop));
        drop(input);

        let mut output = Vec::new();
        script.child.stdout.take().context("docker has no output")?.read_to_end(&mut output)?;
        if output != script.marker.as_bytes() {
            return Err(script.failure("restore", &output));
        }
        fed.context("cannot pass the dump to the restore command")
    }
}

impl Script {
    /// Describes the end of a script whose output lacks the marker.
    fn failure(&mut self, kind: &str, output: &[u8]) -> anyhow::Error {
        let how = match self.child.wait().ok().and_then(|status| status.code()) {
            Some(code) if code != 0 => format!("has exited with {code}"),
            _ => "was cut short".to_owned(),
        };

        let mut bytes = Vec::new();
        let _ = self.messages.rewind().and_then(|()| self.messages.read_to_end(&mut bytes));
        // Docker reports a missing shell on standard output.
        if bytes.is_empty() && output.starts_with(b"OCI runtime exec failed") {
            bytes = output.to_vec();
        }
        with_messages(&format!("the {kind} command {how}"), &String::from_utf8_lossy(&bytes))
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::{super::extract::extract, *};

    /// Returns a shell of this machine whose output passes through `filter`, as it would through Docker.
    fn shell(filter: &str) -> Shell {
        let mut command = Command::new("sh");
        command.args(["-c", &format!(r#"sh "$@" {filter}"#), "docker"]);
        Shell { command, max_silence: MAX_SILENCE }
    }

    /// Makes a dump, unpacks it, and feeds it to `restore`.
    fn round_trip(dump: &str, filter: &str, restore: &str) -> Result<()> {
        let root = tempfile::tempdir()?;
        let [data, copy, parts] = ["data", "copy", "parts"].map(|name| root.path().join(name));
        fs::create_dir_all(data.join("tables"))?;

        let mut archive = Vec::new();
        let dumped = shell(filter).dump(dump, &data, Path::new("web1/data"), &mut archive);
        let elsewhere = [(PARTS.into(), parts.clone())].into();
        let extracted = extract(&mut &archive[..], Path::new("web1/data"), &copy, &elsewhere);
        assert_eq!(dumped.is_ok(), extracted.is_ok(), "{dump}: {extracted:?}");
        dumped?;

        assert_eq!(entries(&copy).count(), 0);
        shell("").restore(restore, &parts)
    }

    #[test]
    fn dump_of_any_length_reaches_the_restore_command() -> Result<()> {
        for bytes in [1, PART_BYTES - 5, PART_BYTES, PART_BYTES + 1, 2 * PART_BYTES + 40] {
            let dump = format!("head -c {} /dev/zero; printf x", bytes - 1);
            round_trip(&dump, "", &format!(r#"test "$(cksum)" = "$( ({dump}) | cksum)""#))?;
        }
        Ok(())
    }

    #[test]
    fn silent_dump_fails() -> Result<()> {
        let root = tempfile::tempdir()?;
        // The script ends with its input, but its output never arrives.
        let shell = Shell { max_silence: Duration::from_millis(50), ..shell("3>&1 >/dev/null") };

        let dumped = shell.dump("echo rows", root.path(), Path::new("web1/data"), &mut io::sink());
        assert!(dumped.is_err_and(|error| error.to_string().contains("has written nothing for")));
        Ok(())
    }

    #[test]
    fn aborted_dump_ends_all_of_its_processes() -> Result<()> {
        let mut script = shell("").start(DUMP, "sh -c 'echo running; exec sleep 60' | cat")?;
        let mut output = script.child.stdout.take().context("no output")?;
        output.read_exact(&mut [0; b"running\n".len()])?;
        drop(script);

        // The output ends when the last process has ended.
        let mut readable = [PollFd::new(output.as_fd(), PollFlags::POLLIN)];
        assert_eq!(poll(&mut readable, PollTimeout::from(20_000_u16))?, 1, "the dump is still running");
        assert_eq!(output.read(&mut [0])?, 0);
        Ok(())
    }

    #[test]
    fn no_failure_passes_for_success() {
        for (dump, filter, restore, why) in [
            (
                "echo rows; echo no >&2; exit 3",
                "",
                "cat",
                "dump command has exited with 3 after it printed: no",
            ),
            ("echo rows; false; echo more", "", "cat", "dump command has exited with 1"),
            ("false | cat; echo rows", "", "cat", "dump command has exited with 1"),
            ("true", "", "cat", "has written nothing"),
            ("echo rows", "</dev/null | head -c 20", "cat", "dump command was cut short"),
            ("echo rows", "", "cat; false", "restore command has exited with 1"),
            (
                "echo rows",
                "",
                "printf '%s\\n' NOTICE 'ERROR: no function' 'LINE 1' ^ HINT QUERY CONTEXT >&2; exit 3",
                "printed: ERROR: no function; HINT; QUERY; CONTEXT",
            ),
            ("echo rows", "", "true", "has not read all of its input"),
            (
                "head -c 999999 /dev/zero",
                "",
                "echo no table >&2; exit 2",
                "with 2 after it printed: no table",
            ),
        ] {
            let error = round_trip(dump, filter, restore).err().map(|error| error.to_string());
            assert!(error.as_ref().is_some_and(|error| error.contains(why)), "{dump}, {restore}: {error:?}");
        }
    }
}
