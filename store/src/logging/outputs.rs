//! Writes the log to all destinations that `--log-outputs` names.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

/// A writer that copies each log line to every configured destination.
#[derive(Debug, Clone)]
pub struct LogOutputs {
    is_stderr: bool,
    is_stdout: bool,
    files: Arc<[File]>,
}

impl LogOutputs {
    /// Opens the files for appending. If one cannot be opened, this warns and also logs to standard error.
    /// Early builds of 0.1.0 accepted any value, so a bad path must not prevent a member from starting.
    pub fn open(outputs: &BTreeSet<LogOutput>) -> LogOutputs {
        let mut is_stderr = outputs.contains(&LogOutput::Stderr);
        let mut files = Vec::new();
        for output in outputs {
            let LogOutput::File(path) = output else { continue };
            match OpenOptions::new().append(true).create(true).open(path) {
                Ok(file) => files.push(file),
                Err(error) => {
                    is_stderr = true;
                    let path = path.display();
                    let _ = writeln!(io::stderr(), "store: --log-outputs: cannot write to {path}: {error}");
                }
            }
        }
        LogOutputs { is_stderr, is_stdout: outputs.contains(&LogOutput::Stdout), files: files.into() }
    }
}

impl Write for LogOutputs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // Ignore errors, so that a full disk or a closed pipe does not affect the other outputs.
        if self.is_stderr {
            let _ = io::stderr().write_all(line);
        }
        if self.is_stdout {
            let _ = io::stdout().write_all(line);
        }
        for mut file in self.files.iter() {
            let _ = file.write_all(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.is_stdout { io::stdout().flush() } else { Ok(()) }
    }
}

/// A destination of the log.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogOutput {
    Stderr,
    Stdout,
    /// Appended to this file.
    File(PathBuf),
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn lines_are_appended_to_every_file() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        std::fs::write(&old, "before\n").unwrap();
        let outputs = [&old, &new].map(|path| LogOutput::File(path.clone()));
        LogOutputs::open(&outputs.into()).write_all(b"line\n").unwrap();
        let read = |path| std::fs::read_to_string(path).unwrap();
        assert_eq!((read(&old), read(&new)), ("before\nline\n".to_owned(), "line\n".to_owned()));
        let unwritable = LogOutputs::open(&[LogOutput::File(dir.path().join("no/file"))].into());
        assert!(unwritable.is_stderr && unwritable.files.is_empty());
    }
}
