//! Implements the etcdctl 3 key commands `get`, `put`, `del`, `txn` and `compact`. Each builds a request from
//! its arguments, sends it to the store and prints the response.

use std::io::{self, BufReader, Read as _};

use etcd_proto::etcdserverpb::CompactionRequest;

use super::{
    V3Session,
    args::{CompactArgs, KvDelArgs, KvGetArgs, KvPutArgs, TxnArgs},
    error::V3CommandError,
    print::WriteOutFormat,
    requests, txn,
};

impl V3Session<'_> {
    pub(super) async fn get(&mut self, args: KvGetArgs) -> Result<(), V3CommandError> {
        let style = &mut self.settings.style;
        if args.print_value_only && style.format != WriteOutFormat::Simple {
            return Err(V3CommandError::Arguments(
                "print-value-only is only for `--write-out=simple`".to_owned(),
            ));
        }
        if args.count_only && !matches!(style.format, WriteOutFormat::Fields | WriteOutFormat::Json) {
            let formats = "--count-only is only for `--write-out=fields` and `--write-out=json`";
            return Err(V3CommandError::Arguments(formats.to_owned()));
        }
        style.value_only = args.print_value_only;
        let answer = self.client.range(requests::get(args)?).await?;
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
        let answer = self.client.delete_range(requests::del(args)?).await?;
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
