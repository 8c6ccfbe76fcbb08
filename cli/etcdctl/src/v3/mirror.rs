//! Implements etcdctl's `make-mirror`: copies the keys with a prefix to another cluster, and then each of
//! their changes. Unlike `cli migrate`, it keeps neither revisions nor leases, and both clusters stay in use.

use std::{cell::Cell, convert::Infallible, ffi::OsString, os::unix::ffi::OsStringExt as _, time::Duration};

use clap::Args;
use cli_common::connect::{self, login::GivenLogin};
use etcd_proto::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
        request_op::Request,
    },
    mvccpb::{Event, KeyValue, event::EventType},
};
use store_client::{
    Config, TlsFiles,
    v3::{Client, end_of_prefix},
};
use tokio::time::{Instant, interval_at};

use super::{
    OutageNotice, V3Session, error::V3CommandError, options::given_login, user_args::boolean, watch,
};

/// The interval at which the number of copied changes is printed, as in etcdctl.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The number of existing keys that one request reads.
const PAGE_KEYS: i64 = 1000;

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  etcdctl make-mirror --prefix /app/ --dest-cacert ca.pem https://192.168.32.63:2379

Every 30 s, the command prints how many keys and changes it has copied. Keys are copied without their \
leases. To move a whole store with its revisions and leases, use `cli migrate`.")]
pub(super) struct MirrorArgs {
    /// Client URL of the cluster to write to
    destination: String,
    /// Copy only the keys that begin with this prefix
    #[arg(long)]
    prefix: Option<OsString>,
    /// Copy only the changes from this revision on, instead of starting with all keys
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    rev: i64,
    /// Split a revision that has more changes than this into several transactions. 0 means no limit
    #[arg(long, value_name = "COUNT", default_value_t = 128)]
    max_txn_ops: usize,
    /// Replace --prefix with this prefix in the destination
    #[arg(long, value_name = "PREFIX")]
    dest_prefix: Option<OsString>,
    /// Remove --prefix from the keys in the destination
    #[arg(long)]
    no_dest_prefix: bool,
    /// CA certificate file for verifying the destination
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    dest_cacert: Option<String>,
    /// Client certificate file for the destination
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    dest_cert: Option<String>,
    /// Private key file for that certificate
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    dest_key: Option<String>,
    /// With =false, use TLS for a destination without a URL scheme, even if no TLS file is given
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = boolean)]
    dest_insecure_transport: Option<bool>,
    /// User name, or user name and password, for the destination
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    dest_user: Option<String>,
    /// Password for the destination, if --dest-user does not include one
    #[arg(long, value_name = "PASSWORD")]
    dest_password: Option<String>,
}

impl MirrorArgs {
    fn renaming(&self) -> Result<Renaming, V3CommandError> {
        let [from, given] =
            [&self.prefix, &self.dest_prefix].map(|prefix| prefix.clone().unwrap_or_default().into_vec());
        if self.no_dest_prefix && !given.is_empty() {
            let message = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(V3CommandError::Arguments(message.to_owned()));
        }
        let to = if given.is_empty() && !self.no_dest_prefix { from.clone() } else { given };
        Ok(Renaming { from, to })
    }

    /// Returns the TLS files and the login for the destination. May prompt for the password.
    fn destination_access(&self) -> Result<Config, V3CommandError> {
        let login = given_login(self.dest_user.as_ref(), self.dest_password.as_ref(), &|_| None);
        let (username, password) = match login {
            GivenLogin::Anonymous => (None, None),
            GivenLogin::WithPassword(name, password) => (Some(name), Some(password)),
            GivenLogin::WithoutPassword(name) => {
                let Some(password) = connect::ask_password("Destination Password: ")? else {
                    return Err(V3CommandError::ClientSettings(format!(
                        "--dest-user {name}: no password: write {name}:PASSWORD, or pass it with \
                         --dest-password"
                    )));
                };
                (Some(name), Some(password))
            }
        };

        let [ca, cert, key] = [&self.dest_cacert, &self.dest_cert, &self.dest_key]
            .map(|file| file.as_deref().filter(|file| !file.is_empty()).map(std::path::PathBuf::from));
        Ok(Config { tls: TlsFiles { ca, cert, key }, username, password, ..Config::default() })
    }
}

/// Maps the source's keys to those of the destination by replacing their prefix.
struct Renaming {
    from: Vec<u8>,
    to: Vec<u8>,
}

impl Renaming {
    fn key(&self, kv: &KeyValue) -> Vec<u8> {
        let rest = kv.key.strip_prefix(self.from.as_slice()).unwrap_or(&kv.key[..]);
        [self.to.as_slice(), rest].concat()
    }

    fn put(&self, kv: &KeyValue) -> PutRequest {
        PutRequest { key: self.key(kv).into(), value: kv.value.clone(), ..PutRequest::default() }
    }

    /// Returns the transactions that repeat `events`: one for each revision, unless it has more than
    /// `max_ops` changes.
    fn transactions(&self, events: &[Event], max_ops: usize) -> Vec<TxnRequest> {
        let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        let operation = |event: &Event| {
            let kv = event.kv.as_ref()?;
            let request = match event.r#type() {
                EventType::Put => Request::RequestPut(self.put(kv)),
                EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
                    key: self.key(kv).into(),
                    ..DeleteRangeRequest::default()
                }),
            };
            Some(RequestOp { request: Some(request) })
        };

        let revisions = events.chunk_by(|earlier, later| revision(earlier) == revision(later));
        revisions
            .flat_map(|changes| changes.chunks(if max_ops == 0 { usize::MAX } else { max_ops }))
            .map(|changes| TxnRequest {
                success: changes.iter().filter_map(operation).collect(),
                ..TxnRequest::default()
            })
            .collect()
    }
}

struct Mirror {
    source: Client,
    destination: Client,
    renaming: Renaming,
    max_txn_ops: usize,
    /// The number of keys and changes that have been written.
    copied: Cell<usize>,
}

impl V3Session<'_> {
    /// Copies keys and changes until the process is interrupted, or a change cannot be copied.
    pub(super) async fn make_mirror(&mut self, args: &MirrorArgs) -> Result<(), V3CommandError> {
        let renaming = args.renaming()?;
        let access = args.destination_access()?;
        let TlsFiles { ca, cert, key } = &access.tls;
        let is_tls =
            ca.is_some() || cert.is_some() || key.is_some() || args.dest_insecure_transport == Some(false);
        let settings = self.settings.for_other_cluster(&args.destination, is_tls, access);
        let destination = settings.connect(settings.client.clone()).map_err(V3CommandError::Destination)?;

        let is_same_store = destination.endpoints().iter().any(|url| self.client.endpoints().contains(url));
        if is_same_store && renaming.to.starts_with(&renaming.from) {
            let message = "the destination is the source, so each copy would be copied again: name another \
                cluster, or a --dest-prefix outside --prefix";
            return Err(V3CommandError::Arguments(message.to_owned()));
        }

        let source = self.client.clone();
        let max_txn_ops = args.max_txn_ops;
        let mirror = Mirror { source, destination, renaming, max_txn_ops, copied: Cell::new(0) };
        let mut copying = std::pin::pin!(mirror.run(args.rev));
        let mut reports = interval_at(Instant::now() + REPORT_INTERVAL, REPORT_INTERVAL);
        loop {
            tokio::select! {
                result = &mut copying => match result? {},
                _ = reports.tick() => {
                    writeln!(self.out, "{}", mirror.copied.get())?;
                    self.out.flush()?;
                }
            }
        }
    }
}

impl Mirror {
    /// Copies the changes from `first_revision` on. As in etcdctl, a revision up to 1 stands for all keys.
    async fn run(&self, first_revision: i64) -> Result<Infallible, V3CommandError> {
        let prefix = &self.renaming.from;
        // A key cannot be empty, so `\0` is the first one.
        let key = if prefix.is_empty() { vec![0] } else { prefix.clone() };
        let range =
            RangeRequest { key: key.into(), range_end: end_of_prefix(prefix).into(), ..Default::default() };
        let start_revision =
            if first_revision > 1 { first_revision } else { self.copy_keys(range.clone()).await? + 1 };

        let RangeRequest { key, range_end, .. } = range;
        let request = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let mut changes = self.source.watch(request);
        let mut outage = OutageNotice::default();
        loop {
            let answer = watch::next(&mut changes, &mut outage).await?;
            for transaction in self.renaming.transactions(&answer.events, self.max_txn_ops) {
                let count = transaction.success.len();
                self.destination.txn(transaction).await.map_err(V3CommandError::Destination)?;
                self.copied.update(|copied| copied + count);
            }
        }
    }

    /// Copies all keys of a range as they are at the current revision, and returns that revision.
    async fn copy_keys(&self, range: RangeRequest) -> Result<i64, V3CommandError> {
        let mut request = RangeRequest { limit: PAGE_KEYS, ..range };
        loop {
            let page = self.source.range(request.clone()).await?;
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
            for kv in &page.kvs {
                self.destination.put(self.renaming.put(kv)).await.map_err(V3CommandError::Destination)?;
                self.copied.update(|copied| copied + 1);
            }

            match page.kvs.last() {
                Some(last) if page.more => request.key = [&last.key[..], &[0]].concat().into(),
                _ => return Ok(request.revision),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_never_spans_two_revisions_or_exceeds_the_limit() {
        let event = |mod_revision| Event {
            kv: Some(KeyValue { key: "a/key".into(), mod_revision, ..KeyValue::default() }),
            ..Event::default()
        };
        let events = [2, 3, 3, 3, 4].map(event);
        let renaming = Renaming { from: b"a/".to_vec(), to: Vec::new() };
        for (max_ops, expected) in [(2, [1, 2, 1, 1].as_slice()), (0, &[1, 3, 1])] {
            let transactions = renaming.transactions(&events, max_ops);
            let sizes: Vec<usize> = transactions.iter().map(|txn| txn.success.len()).collect();
            assert_eq!(sizes, expected, "{max_ops}");
        }
    }
}
