//! Says what restic's exit code and messages mean, for the releases from 0.14 on. This module performs no
//! I/O.

use std::process::ExitStatus;

use serde_json::Value;

/// The exit code of `timeout` when the time is up.
const TIMED_OUT: i32 = 124;
/// The exit code of restic 0.17 and later for a repository that does not exist.
const NO_REPOSITORY: i32 = 10;

/// How each kind of storage says that a repository's `config` file does not exist. Releases before 0.17 pass
/// that on in the same words and with the same exit code as any other error, such as a denied access.
const NO_SUCH_FILE: [&str; 9] = [
    "<config/> does not exist",            // REST
    "/config: no such file or directory",  // A directory
    "Lstat: file does not exist",          // SFTP
    "The specified key does not exist",    // S3
    "The specified bucket does not exist", // S3
    "storage: object doesn't exist",       // Google Cloud Storage
    "StatusCode=404,",                     // Azure
    "b2_download_file_by_name: 404",       // B2
    "conn.Object: Object Not Found",       // Swift
];

/// The beginnings of the messages that do not put a command's result in doubt.
const HARMLESS_PREFIXES: [&str; 12] = [
    // ssh and rclone print banners and notices. If they fail, restic has a message of its own.
    "subprocess ",
    "rclone: ",
    "feature flag ",
    "unable to open cache",
    "unable to find old cache directories",
    "error clearing ",
    // A lock comes and goes while another command lists it, and one that stays behind expires.
    "Load(<lock/",
    "Stat(<lock/",
    "Remove(<lock/",
    "error while unlocking",
    // The exit code says whether the repository has opened in the end.
    "Stat(<config/>)",
    "Load(<key/",
];
/// The exit code of a backup that has saved its snapshot, but has reported errors about some files.
const FILE_ERRORS: i32 = 3;
/// The ends of the errors about files that have been deleted or replaced since restic listed them.
const VANISHED: [&str; 3] =
    [": no such file or directory", ": too many levels of symbolic links", ": not a directory"];
/// The other messages of such a backup that lose no file. If the previous snapshot is damaged, restic reads
/// the files again, and the check reports the damage.
const HARMLESS_FOR_FILES: [&str; 4] = [
    "at least one source file could not be read",
    "changed type, refusing to archive",
    "storing the file again",
    "the repository could be damaged",
];
/// The messages about retries. If the last attempt fails too, another message follows.
const RETRIES: [&str; 2] = [" returned error, retrying after ", " operation successful after "];

/// The result of a restic that has exited.
pub(crate) struct Ended {
    pub(crate) status: ExitStatus,
    pub(crate) output: Vec<u8>,
    lines: Vec<String>,
}

impl Ended {
    pub(crate) fn new(status: ExitStatus, errors: &str) -> Self {
        let mut lines = Vec::new();
        for line in errors.lines() {
            // With `--json`, later releases write their last words as an object.
            let object: Value = serde_json::from_str(line).unwrap_or_default();
            let text = object["message"].as_str().unwrap_or(line);
            lines.extend(text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned));
        }
        Self { status, output: Vec::new(), lines }
    }

    pub(crate) fn has_timed_out(&self) -> bool {
        self.status.code() == Some(TIMED_OUT)
    }

    fn fatal(&self) -> Option<&str> {
        self.lines.iter().find_map(|line| line.strip_prefix("Fatal: "))
    }

    fn mentions(&self, text: &str) -> bool {
        self.lines.iter().any(|line| line.contains(text))
    }

    /// Returns whether the storage has answered that the repository does not exist. rclone gives that answer
    /// after any error, so it counts only for the releases whose `init` looks for old keys.
    pub(crate) fn proves_absence(&self, uses_rclone: bool) -> bool {
        if self.status.code() == Some(NO_REPOSITORY) {
            return true;
        }

        let why = self.fatal().and_then(|fatal| fatal.strip_prefix("unable to open config file: "));
        !uses_rclone && why.is_some_and(|why| NO_SUCH_FILE.iter().any(|text| why.contains(text)))
    }

    /// Returns the process whose lock has made the command fail.
    pub(crate) fn lock_holder(&self) -> Option<String> {
        let (_, rest) = self.lines.iter().find_map(|line| line.split_once("repository is already locked"))?;
        let holder = rest.split_once("by ").map_or(rest, |(_, holder)| holder);
        Some(holder.split_once(" (UID").map_or(holder, |(holder, _)| holder).to_owned())
    }

    /// Returns whether `restic check` has read the repository, and has found errors in it.
    pub(crate) fn has_found_damage(&self) -> bool {
        matches!(self.fatal(), Some("repository contains errors" | "LoadIndex returned errors"))
    }

    /// Returns whether a file was not deleted. Depending on the release, the exit code is then 0 or 1.
    pub(crate) fn has_failed_to_delete(&self) -> bool {
        self.lines.iter().any(|line| line.starts_with("unable to remove ") && line.ends_with("repository"))
    }

    fn warnings(&self) -> impl Iterator<Item = &String> {
        self.lines.iter().filter(|line| {
            !HARMLESS_PREFIXES.iter().any(|prefix| line.starts_with(prefix))
                && !RETRIES.iter().any(|text| line.contains(text))
        })
    }

    /// Returns the first message that is not known to be harmless.
    pub(crate) fn warning(&self) -> Option<String> {
        self.warnings().next().cloned()
    }

    pub(crate) fn has_file_errors(&self) -> bool {
        self.status.code() == Some(FILE_ERRORS)
    }

    /// Returns the first error about a file that still exists, and that the snapshot lacks.
    pub(crate) fn unread_file(&self) -> Option<&String> {
        self.warnings().find(|line| {
            !VANISHED.iter().any(|end| line.ends_with(end))
                && !HARMLESS_FOR_FILES.iter().any(|text| line.contains(text))
        })
    }

    /// Returns restic's own first message, which may be about a retry.
    pub(crate) fn first_message(&self) -> String {
        let is_own = |line: &&String| !line.starts_with("subprocess ") && !line.starts_with("rclone: ");
        self.lines.iter().find(is_own).cloned().unwrap_or_else(|| self.status.to_string())
    }

    /// Returns the message that names the cause of a failure.
    pub(crate) fn cause(&self) -> String {
        // ssh also prints the server's banner, so its last line counts, and only if it has failed.
        let from_ssh = self.lines.iter().rev().find_map(|line| line.strip_prefix("subprocess "));
        if let Some(line) = from_ssh
            && self.mentions("unable to start the sftp session")
        {
            return line.to_owned();
        }

        // After a timeout, the fatal error is only the interruption. The first retry has the cause.
        match self.fatal() {
            Some(fatal) if !self.has_timed_out() => fatal.to_owned(),
            _ => self.first_message(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    const BANNER: &str = "subprocess ssh: Authorized use only";
    const RETRY: &str = "List(snapshot) returned error, retrying after 1s: connection refused";

    fn ended(code: i32, errors: &str) -> Ended {
        Ended::new(ExitStatus::from_raw(code << 8), &format!("{BANNER}\n{errors}\n"))
    }

    #[test]
    fn cause_is_found_among_other_messages() {
        let sftp = "subprocess ssh: Permission denied\nFatal: unable to start the sftp session, error: EOF";
        for (code, errors, expected) in [
            (1, "Fatal: wrong password or no key found", "wrong password or no key found"),
            (12, r#"{"code":12,"message":"Fatal: wrong password\nmore"}"#, "wrong password"),
            (1, sftp, "ssh: Permission denied"),
            (TIMED_OUT, &format!("{RETRY}\nFatal: context canceled"), RETRY),
        ] {
            assert_eq!(ended(code, errors).cause(), expected);
        }
    }

    #[test]
    fn only_the_answer_that_there_is_no_such_file_proves_absence() {
        let failure = |why: &str| {
            let question = "Is there a repository at the following location?";
            ended(1, &format!("Fatal: unable to open config file: {why}\n{question}"))
        };
        assert!(failure("Stat: The specified key does not exist.").proves_absence(false));
        assert!(!failure("<config/> does not exist").proves_absence(true));

        for why in [
            "Stat: Access Denied.",
            "Stat: The AWS Access Key Id you provided does not exist in our records.",
            "unexpected HTTP response (401): 401 Unauthorized",
            "client.Head: dial tcp: lookup nas: no such host",
            "stat /mnt/nas/config: stale NFS file handle",
            "Lstat: permission denied",
        ] {
            assert!(!failure(why).proves_absence(false), "{why}");
        }
    }

    #[test]
    fn only_a_vanished_file_may_be_missing_from_a_snapshot() {
        let summary = "Warning: at least one source file could not be read";
        let vanished = "error: lstat web1/volumes/uploads/a: no such file or directory";
        assert_eq!(ended(FILE_ERRORS, &format!("{vanished}\n{summary}")).unread_file(), None);

        let unread = "error: read web1/volumes/uploads/b: input/output error".to_owned();
        assert_eq!(
            ended(FILE_ERRORS, &format!("{vanished}\n{unread}\n{summary}")).unread_file(),
            Some(&unread)
        );
    }

    #[test]
    fn unknown_message_is_a_warning() {
        assert_eq!(ended(0, RETRY).warning(), None);
        assert_eq!(ended(0, &format!("{RETRY}\nsomething new")).warning().as_deref(), Some("something new"));
    }
}
