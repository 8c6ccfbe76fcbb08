//! `cli env-file`: converts a service's environment file to plain UTF-8, so that systemd can read it however
//! an editor has saved it.
//!
//! systemd ignores a file in UTF-16, and treats a byte-order mark as part of the first variable name.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use cli_common::{exit::Exit, replace::replace};
use weft_common::text::{self, NotText};

/// Convert an environment file to UTF-8, the only encoding that systemd reads
#[derive(Debug, Args)]
#[command(after_help = "\
The packaged systemd units run this command before their services:
  cli env-file /etc/weft/store.env

A file that systemd can read is not changed.

Exit codes: 0 systemd can read the file; 1 it cannot; 2 usage")]
pub struct EnvFileArgs {
    /// File with lines such as NAME=value
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub fn run(EnvFileArgs { file }: &EnvFileArgs) -> Result<Exit> {
    let name = file.display();
    let bytes = fs::read(file).with_context(|| format!("cannot read {name}"))?;
    if let Some(text) = convert_to_utf8(&bytes).map_err(|error| anyhow!("{name}: {error}"))? {
        replace(file, &text).with_context(|| format!("cannot save {name} as UTF-8"))?;
        eprintln!("converted {name} to UTF-8 without a byte-order mark, because systemd reads nothing else");
    }
    Ok(Exit::Success)
}

/// Converts `bytes` to UTF-8 without a byte-order mark. Returns `None` if systemd can already read them.
fn convert_to_utf8(bytes: &[u8]) -> Result<Option<String>, NotText> {
    if bytes.split(|byte| *byte == b'\n').all(is_readable) {
        return Ok(None);
    }
    Ok(Some(text::decode(bytes)?).filter(|text| text.as_bytes() != bytes))
}

/// Returns whether a line is plain UTF-8, or a comment, which systemd does not decode.
fn is_readable(line: &[u8]) -> bool {
    matches!(line.trim_ascii_start(), [b'#' | b';', ..])
        || text::decode(line).is_ok_and(|text| text.as_bytes() == line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_that_systemd_cannot_read_are_converted() {
        let settings = "# Zürich\nETCD_NAME=\"etcd01\"\r\n";
        let [plain, marked @ ..] = weft_test_support::encodings::all(settings);
        assert_eq!(convert_to_utf8(&plain), Ok(None));
        for bytes in marked {
            assert_eq!(convert_to_utf8(&bytes), Ok(Some(settings.to_owned())));
        }
        assert_eq!(
            convert_to_utf8(b"  # Z\xfcrich\nETCD_NAME=a\n"),
            Ok(None),
            "a comment in ISO 8859-1 must be left alone"
        );
        assert_eq!(convert_to_utf8(b"A=a\nETCD_NAME=Z\xfcrich\n"), Err(NotText { line: 2, column: 12 }));
        assert!(convert_to_utf8(b"A\0=\0a\0").is_err(), "UTF-16 without a byte-order mark must be rejected");
        assert!(
            convert_to_utf8(b"\xef\xbb\xbfA=a\n# Z\xfcrich\n").is_err(),
            "invalid UTF-8 after a byte-order mark must be rejected"
        );
    }
}
