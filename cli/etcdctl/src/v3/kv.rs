//! Implements the etcdctl 3 key commands `get`, `put`, `del`, `txn` and `compact`. Each builds a request from
//! its arguments, sends it to the store and prints the response.

use std::{
    io::{self, BufReader, IsTerminal as _, Read as _},
    time::Duration,
};

use cli_common::output::print_stderr;
use etcd_proto::etcdserverpb::CompactionRequest;

use super::{
    V3Session,
    args::{CompactArgs, KvDelArgs, KvGetArgs, KvPutArgs, TxnArgs},
    error::V3CommandError,
    print::WriteOutFormat,
    quoted::quote,
    requests, txn,
};

/// The time that a user has to cancel the deletion of a range, whose end may have been meant as a second key.
const RANGE_DELETE_DELAY: Duration = Duration::from_secs(2);

impl V3Session<'_> {
    pub(super) async fn get(&mut self, args: KvGetArgs) -> Result<(), V3CommandError> {
        let (is_streamed, is_value_only) = (args.stream, args.print_value_only);
        let request = requests::get(args)?;
        let style = &mut self.settings.style;
        if is_value_only && style.format != WriteOutFormat::Simple {
            return Err(V3CommandError::Arguments(
                "print-value-only is only for `--write-out=simple`".to_owned(),
            ));
        }
        if request.count_only && !matches!(style.format, WriteOutFormat::Fields | WriteOutFormat::Json) {
            let formats = "--count-only is only for `--write-out=fields` and `--write-out=json`";
            return Err(V3CommandError::Arguments(formats.to_owned()));
        }
        style.value_only = is_value_only;

        let answer = if is_streamed {
            self.client.range_stream(request).await?
        } else {
            self.client.range(request).await?
        };
        self.print(&answer)
    }

    /// Writes a key; its value may come from standard input, and is stored byte for byte.
    pub(super) async fn put(&mut self, args: KvPutArgs) -> Result<(), V3CommandError> {
        let input = || {
            let mut value = Vec::new();
            io::stdin().read_to_end(&mut value)?;
            Ok(value)
        };
        let answer = self.client.put(requests::put(args, input)?).await?;
        self.print(&answer)
    }

    pub(super) async fn del(&mut self, args: KvDelArgs) -> Result<(), V3CommandError> {
        let is_unconfirmed_range = args.keys.range_end.is_some() && !args.range;
        let request = requests::del(args)?;
        if is_unconfirmed_range && io::stderr().is_terminal() {
            print_stderr(format_args!(
                "Warning: Keys between {} and {} will be deleted in {RANGE_DELETE_DELAY:?}. Press Ctrl-C to \
                 cancel, or pass --range to skip this delay",
                quote(&request.key),
                quote(&request.range_end)
            ));
            tokio::time::sleep(RANGE_DELETE_DELAY).await;
        }
        let answer = self.client.delete_range(request).await?;
        self.print(&answer)
    }

    /// Reads a transaction from standard input and executes it.
    pub(super) async fn txn(&mut self, args: &TxnArgs) -> Result<(), V3CommandError> {
        let out = &mut self.out;
        let prompt = |part: &str| {
            if args.interactive {
                writeln!(out, "{part}")?;
            }
            out.flush()
        };
        let request = txn::read(&mut BufReader::new(io::stdin()), prompt)?;
        let answer = self.client.txn(request).await?;
        self.print(&answer)
    }

    pub(super) async fn compact(&mut self, args: &CompactArgs) -> Result<(), V3CommandError> {
        let missing = || V3CommandError::Arguments("compaction command needs 1 argument".to_owned());
        let revision = args.revision.ok_or_else(missing)?;
        self.client.compact(CompactionRequest { revision, physical: args.physical }).await?;
        Ok(writeln!(self.out, "compacted revision {revision}")?)
    }
}
