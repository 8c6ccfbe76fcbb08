//! Reads and writes an nftables table over netlink. Only the [owner](super::owner) changes tables. The
//! message and attribute numbers are from `linux/netfilter/nf_tables.h`.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use netlink_sys::Socket;
use nix::libc;
use nix::sys::socket::{getsockopt, setsockopt, sockopt};
use overlay_types::Family;

use super::batch::{
    DELETE_CHAIN, DELETE_ELEMENTS, DELETE_OBJECT, DELETE_RULES, DELETE_SET, DELETE_TABLE, NEW_CHAIN,
    NEW_ELEMENTS, NEW_OBJECT, NEW_RULE, NEW_SET, NEW_TABLE, attribute, commit, message, nested, number, text,
};
use super::expression::{Expression, Field, GOTO, counter, key_type, user_data, verdict};
use super::instruction::{Instruction, decode_all};
use super::{
    GET_CHAIN, GET_ELEMENTS, GET_OBJECT, GET_RULE, GET_TABLE, INET, PROBE_TABLE_PREFIX, PROTOCOL,
    REQUEST_ACK, REQUEST_DUMP, TABLE, TIMEOUT_POLICY, means_no_nftables, query,
};
use crate::host::kernel::responses::{self, attributes};
use crate::host::kernel::sysctl::{TcpTimeouts, Timeout};
use crate::host::kernel::traced::TCP;
use crate::host::system::mutex::lock;

/// The number of set elements per message. The attribute that holds them must be smaller than 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 512;
/// The requested send buffer size, which limits the size of a transaction. The kernel may grant less.
const TRANSACTION_BYTES: usize = 64 << 20;

/// The part of the send buffer that the kernel and the frame of a transaction need.
const RESERVED_BYTES: usize = 128;

/// `NFT_TABLE_F_OWNER` and `NFT_TABLE_F_PERSIST`.
pub(super) const OWNED: u32 = 2 | 4;
/// `NF_ACCEPT`.
const ACCEPT: u32 = 1;

/// The netfilter hook of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hook {
    /// This is also the input hook of the family `arp`, and the ingress hook of `netdev`.
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
    /// The postrouting hook in a chain of type `nat`, which sees only the first packet of each connection.
    SourceNat,
    /// The prerouting hook in a chain of type `nat`.
    DestinationNat,
    /// The output hook in a chain of type `nat`.
    OutputNat,
    /// The input hook in a chain of type `nat`.
    InputNat,
    ArpOutput,
}

impl Hook {
    /// Returns the hook's number, and the type of its chains.
    fn encode(self) -> (u32, &'static str) {
        let (hook, kind) = match self {
            Self::SourceNat => (Self::Postrouting, "nat"),
            Self::DestinationNat => (Self::Prerouting, "nat"),
            Self::OutputNat => (Self::Output, "nat"),
            Self::InputNat => (Self::Input, "nat"),
            Self::ArpOutput => (Self::Input, "filter"),
            hook => (hook, "filter"),
        };
        (hook as u32, kind)
    }
}

/// The place where a base chain sees packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attachment {
    pub hook: Hook,
    pub priority: i32,
    /// The device of a chain in the family `netdev`. It is not verified, so the chain's name must contain it.
    pub device: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SetKind {
    Plain,
    WithCounters,
    WithTimeouts,
    /// A set that rules fill, for [`Expression::LimitBy`] and [`Expression::CountBy`].
    Meter,
    /// A verdict map whose values are chains.
    WithChains,
    /// A set of ranges. Each is stored as its first key, and the key after its last.
    Intervals,
}

/// An element of a set.
#[derive(Debug, Clone, Default)]
pub(super) struct Element {
    pub key: Vec<u8>,
    pub has_counter: bool,
    /// The time after which the kernel removes the element.
    pub timeout: Option<Duration>,
    /// The target chain, if the set is a verdict map.
    pub chain: Option<String>,
    /// In a set of [`SetKind::Intervals`], whether this is the first key after a range.
    pub ends_interval: bool,
}

/// One operation in a transaction on a table.
#[derive(Debug, Clone)]
pub(super) enum TableChange<'a> {
    /// Creates the table, unless it already exists.
    Create,
    /// Creates the table or adopts an orphaned one. While the socket is open, other processes can neither
    /// change nor flush the table. Afterwards it remains as an orphan. This requires Linux 6.9.
    CreateOwned,
    Delete,
    /// Creates a chain. With an attachment, it is a base chain.
    Chain(&'a str, Option<&'a Attachment>),
    /// Renames the chain with this handle.
    RenameChain(u64, String),
    /// Sets the policy of a base chain to `accept`.
    AcceptByDefault(&'a str),
    Set {
        name: &'a str,
        key: &'a [Field],
        kind: SetKind,
    },
    Rule {
        chain: &'a str,
        /// The encoded expressions.
        code: &'a [u8],
        comment: &'a str,
    },
    /// Adds elements to the named set.
    Add(&'a str, Vec<Element>),
    /// Removes elements from the named set.
    Remove(&'a str, Vec<Element>),
    FlushSet(&'a str),
    DeleteRules(&'a str),
    DeleteAllRules,
    DeleteChain(&'a str),
    DeleteSet(&'a str),
    /// Creates a named policy of conntrack timeouts for TCP, unless it exists.
    TimeoutPolicy(&'a str, &'a TcpTimeouts),
    /// Deletes a stateful object of this type, such as a policy.
    DeleteObject(&'a str, u32),
}

/// A rule as the kernel lists it.
#[derive(Debug)]
pub(crate) struct ListedRule {
    pub chain: String,
    pub comment: String,
    /// The rule's encoded expressions, without the counter.
    pub code: Vec<u8>,
    pub packets: Option<u64>,
}

/// A chain as the kernel lists it.
pub(crate) struct ListedChain {
    pub(super) name: String,
    pub(super) handle: u64,
    /// The hook's number, the type and the priority of a base chain.
    hook: Option<(u32, String, i32)>,
    /// Whether the chain's policy is `accept`.
    pub(super) accepts: bool,
}

impl ListedChain {
    pub(super) fn decode(message: &[u8]) -> Option<Self> {
        let field = |kind| responses::attribute(message, 4, kind);
        let hook = field(4).and_then(|hook| {
            Some((super::value(hook, 1)?, super::text(field(7)?), super::value(hook, 2)?.cast_signed()))
        });
        let handle = u64::from_be_bytes(*field(2)?.first_chunk()?);
        let accepts = super::value(message.get(4..)?, 5) == Some(ACCEPT);
        Some(Self { name: super::text(field(3)?), handle, hook, accepts })
    }

    pub(super) fn is_base(&self) -> bool {
        self.hook.is_some()
    }

    pub(crate) fn is_at(&self, wanted: &Attachment) -> bool {
        self.hook.as_ref().is_some_and(|(number, kind, priority)| {
            (*number, kind.as_str()) == wanted.hook.encode() && *priority == wanted.priority
        })
    }
}

/// A table, which need not exist, with a socket through which to reach it.
#[derive(Clone)]
pub(crate) struct NetlinkTable {
    socket: Arc<Mutex<Socket>>,
    /// Whether the socket stays open for the next process, and so can remain the table's owner.
    pub(super) has_kept_socket: bool,
    family: u8,
    pub(super) name: String,
}

/// Returns whether the kernel confirms that the table does not exist. A failure of `nft list` does not prove
/// that, because it can have any cause.
pub(crate) fn is_missing(family: Family, name: &str) -> bool {
    means_missing(&NetlinkTable::open(family, name.to_owned()).and_then(|table| table.is_active()))
}

/// Whether a result of [`NetlinkTable::is_active`] proves that there is no table. An error such as `ENOBUFS`
/// proves nothing.
fn means_missing(result: &io::Result<Option<bool>>) -> bool {
    result.as_ref().map_or_else(means_no_nftables, Option::is_none)
}

/// Returns whether the kernel supports [`TableChange::CreateOwned`].
pub(crate) fn supports_ownership() -> bool {
    scratch_table(INET)
        .and_then(|table| table.change(&[TableChange::CreateOwned, TableChange::Delete]))
        .is_ok()
}

/// Adds a rule to a table that the same transaction deletes. This makes the kernel load the rule's modules.
///
/// # Errors
/// Fails if the kernel does not support the rule.
pub(crate) fn try_rule(family: u8, expressions: &[Expression<'_>]) -> io::Result<()> {
    let code: Vec<u8> = expressions.iter().flat_map(Expression::encode).collect();
    let rule = TableChange::Rule { chain: "trial", code: &code, comment: "" };
    let changes = [TableChange::Create, TableChange::Chain("trial", None), rule, TableChange::Delete];
    scratch_table(family)?.change(&changes).map(drop)
}

fn scratch_table(family: u8) -> io::Result<NetlinkTable> {
    NetlinkTable::open_in_family(family, format!("{PROBE_TABLE_PREFIX}trial"))
}

pub(super) fn open_socket() -> io::Result<Socket> {
    let socket = Socket::new(PROTOCOL)?;
    socket.bind_auto()?;
    // The kernel responds synchronously during the system call, so there is never a need to block.
    socket.set_nonblocking(true)?;
    socket.set_cap_ack(true)?;
    // `SO_SNDBUFFORCE` fails in a user namespace, which may not exceed the host's limit.
    setsockopt(&socket, sockopt::SndBufForce, &TRANSACTION_BYTES)
        .or_else(|_| setsockopt(&socket, sockopt::SndBuf, &TRANSACTION_BYTES))?;
    Ok(socket)
}

impl NetlinkTable {
    pub(crate) fn open(family: Family, name: String) -> io::Result<Self> {
        Self::open_in_family(super::family_number(family), name)
    }

    /// Opens a table in any nftables family, given as an `NFPROTO_*` number.
    pub(super) fn open_in_family(family: u8, name: String) -> io::Result<Self> {
        Ok(Self { socket: Arc::new(open_socket()?.into()), has_kept_socket: false, family, name })
    }

    pub(super) fn with_kept_socket(socket: Arc<Mutex<Socket>>, family: u8, name: String) -> Self {
        Self { socket, has_kept_socket: true, family, name }
    }

    /// Applies the changes in order, and in one transaction unless they exceed the socket's buffer. Returns
    /// the number of transactions.
    pub(super) fn change(&self, changes: &[TableChange<'_>]) -> io::Result<u32> {
        let socket = lock(&self.socket);
        let limit = getsockopt(&*socket, sockopt::SndBuf)?.saturating_sub(RESERVED_BYTES);
        let transactions = self.transactions(changes, limit);
        transactions.iter().try_fold(0, |count, batch| commit(&socket, batch).map(|()| count + 1))
    }

    /// Splits the changes into transactions of at most `limit` bytes. If they fit, new rules and elements
    /// share a transaction with the deletion before them, so that no packet finds a chain or a set empty.
    fn transactions(&self, changes: &[TableChange<'_>], limit: usize) -> Vec<Vec<u8>> {
        let mut transactions = Vec::new();
        let mut batch = Vec::new();
        for group in
            changes.chunk_by(|_, next| matches!(next, TableChange::Rule { .. } | TableChange::Add(..)))
        {
            let messages: Vec<_> = group.iter().flat_map(|change| self.messages(change)).collect();
            let group_bytes: usize = messages.iter().map(Vec::len).sum();

            for (index, message) in messages.into_iter().enumerate() {
                let needed_bytes = if index == 0 { group_bytes } else { message.len() };
                if !batch.is_empty() && batch.len() + needed_bytes > limit {
                    transactions.push(std::mem::take(&mut batch));
                }
                batch.extend(message);
            }
        }
        transactions.push(batch);
        transactions
    }

    fn messages(&self, change: &TableChange<'_>) -> Vec<Vec<u8>> {
        let encode =
            |kind, rest: &[Vec<u8>]| message(kind, self.family, &[text(TABLE, &self.name), rest.concat()]);
        let encode_elements = |kind, set, elements: &[Element]| {
            let elements: Vec<Vec<u8>> = elements.iter().map(Element::encode).collect();
            elements
                .chunks(ELEMENTS_PER_MESSAGE)
                .map(|chunk| encode(kind, &[text(2, set), nested(3, chunk)]))
                .collect()
        };
        vec![match change {
            TableChange::Create => encode(NEW_TABLE, &[]),
            TableChange::CreateOwned => encode(NEW_TABLE, &[number(2, OWNED)]),
            TableChange::Delete => encode(DELETE_TABLE, &[]),
            TableChange::Chain(name, None) => encode(NEW_CHAIN, &[text(3, name)]),
            TableChange::Chain(name, Some(Attachment { hook, priority, device })) => {
                let (hook, kind) = hook.encode();
                let device = device.as_deref().map_or_default(|device| text(3, device));
                let hook = nested(4, &[number(1, hook), number(2, priority.cast_unsigned()), device]);
                encode(NEW_CHAIN, &[text(3, name), hook, text(7, kind)])
            }
            TableChange::RenameChain(handle, name) => {
                encode(NEW_CHAIN, &[attribute(2, &handle.to_be_bytes()), text(3, name)])
            }
            TableChange::AcceptByDefault(name) => encode(NEW_CHAIN, &[text(3, name), number(5, ACCEPT)]),
            TableChange::Set { name, key, kind } => {
                let kind = match kind {
                    SetKind::Plain => Vec::new(),
                    SetKind::WithCounters => counter(17, 0),
                    SetKind::WithTimeouts => number(3, 0x10),
                    // `NFT_SET_TIMEOUT` and `NFT_SET_EVAL`.
                    SetKind::Meter => number(3, 0x10 | 0x20),
                    // `NFT_SET_INTERVAL`.
                    SetKind::Intervals => number(3, 4),
                    // `NFT_SET_MAP` to `NFT_DATA_VERDICT`.
                    SetKind::WithChains => [number(3, 8), number(6, 0xffff_ff00)].concat(),
                };
                // The kernel demands an id, but finds the set by its name.
                encode(NEW_SET, &[text(2, name), kind, key_type(key), number(10, 1)])
            }
            TableChange::Rule { chain, code, comment } => {
                let comment = (!comment.is_empty())
                    .then(|| attribute(7, &user_data(0, &[comment.as_bytes(), &[0]].concat())));
                encode(NEW_RULE, &[text(2, chain), nested(4, &[code.to_vec()]), comment.unwrap_or_default()])
            }
            TableChange::Add(set, elements) => return encode_elements(NEW_ELEMENTS, set, elements),
            TableChange::Remove(set, elements) => return encode_elements(DELETE_ELEMENTS, set, elements),
            TableChange::FlushSet(set) => encode(DELETE_ELEMENTS, &[text(2, set)]),
            TableChange::DeleteRules(chain) => encode(DELETE_RULES, &[text(2, chain)]),
            TableChange::DeleteAllRules => encode(DELETE_RULES, &[]),
            TableChange::DeleteChain(chain) => encode(DELETE_CHAIN, &[text(3, chain)]),
            TableChange::DeleteSet(set) => encode(DELETE_SET, &[text(2, set)]),
            TableChange::TimeoutPolicy(name, timeouts) => {
                let mut values: Vec<_> =
                    timeouts.iter().map(|(timeout, seconds)| number(*timeout as u16, *seconds)).collect();
                // `nft` lists only the values that differ from its defaults, and cannot load an empty list.
                // The timeout of a simultaneous open (`SYN_SENT2`) has no sysctl, and is 120 s by default.
                values.push(number(9, 121));
                let policy = [attribute(1, &[0, self.family]), attribute(2, &[TCP]), nested(3, &values)];
                encode(NEW_OBJECT, &[text(2, name), number(3, TIMEOUT_POLICY), nested(4, &policy)])
            }
            TableChange::DeleteObject(name, kind) => {
                encode(DELETE_OBJECT, &[text(2, name), number(3, *kind)])
            }
        }]
    }

    /// Queries the table, or the part that the attributes in `part` name. Returns an empty list if that is
    /// missing.
    pub(super) fn query<T>(
        &self,
        request: [u16; 2],
        part: &[u8],
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let names = [&text(TABLE, &self.name)[..], part].concat();
        match query(&lock(&self.socket), request, self.family, &names, read) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(Vec::new()),
            found => found,
        }
    }

    /// Returns the ruleset's generation ID, which changes with every transaction on any table.
    pub(super) fn generation(&self) -> io::Result<u32> {
        super::generation(&lock(&self.socket))
    }

    /// Returns whether the table is active, that is, not `dormant`. Returns `None` if it does not exist.
    pub(crate) fn is_active(&self) -> io::Result<Option<bool>> {
        let read = |table: &[u8]| Some(responses::attribute(table, 4, 2)?.last()? & 1 == 0);
        Ok(self.query([GET_TABLE, REQUEST_ACK], &[], read)?.pop())
    }

    /// Returns whether the table exists or could not be queried.
    pub(super) fn may_exist(&self) -> bool {
        !means_missing(&self.is_active())
    }

    pub(crate) fn chain(&self, name: &str) -> io::Result<Option<ListedChain>> {
        Ok(self.query([GET_CHAIN, REQUEST_ACK], &text(3, name), ListedChain::decode)?.pop())
    }

    /// Lists the rules of all chains, ordered by the chains' names.
    pub(crate) fn rules(&self) -> io::Result<Vec<ListedRule>> {
        let mut rules = self.query([GET_RULE, REQUEST_DUMP], &[], |rule| {
            let list = responses::attribute(rule, 4, 4)?;
            let expressions = || attributes(list, 0).map(|(_, expression)| expression);
            let code = expressions()
                .filter(|expression| packet_count(expression).is_none())
                .flatten()
                .copied()
                .collect();
            let chain = super::text(responses::attribute(rule, 4, 2)?);
            // Skip the type and length bytes of the user data.
            let comment = responses::attribute(rule, 4, 7).and_then(|notes| notes.get(2..));
            let comment = comment.map_or_default(super::text);
            Some(ListedRule { chain, comment, code, packets: expressions().find_map(packet_count) })
        })?;
        rules.sort_by(|one, other| one.chain.cmp(&other.chain));
        Ok(rules)
    }

    /// Returns the expressions of each rule in a chain.
    pub(crate) fn instructions(&self, chain: &str) -> io::Result<Vec<Vec<Instruction>>> {
        self.query([GET_RULE, REQUEST_DUMP], &text(2, chain), |rule| {
            responses::attribute(rule, 4, 4).map(decode_all)
        })
    }

    /// Returns the values of the table's timeout policy, if it has one.
    pub(crate) fn timeout_policy(&self) -> io::Result<Option<TcpTimeouts>> {
        let read = |object: &[u8]| {
            let values = responses::attribute(responses::attribute(object, 4, 4)?, 0, 3)?;
            let seconds = |timeout| Some((timeout, super::value(values, timeout as u16)?));
            Timeout::ALL.into_iter().map(seconds).collect()
        };
        Ok(self.query([GET_OBJECT, REQUEST_DUMP], &[], read)?.pop())
    }

    /// Lists the keys of a set, each with its packet count.
    pub(crate) fn elements(&self, set: &str) -> io::Result<BTreeMap<Vec<u8>, u64>> {
        self.elements_with(set, |element| {
            responses::attribute(element, 0, 7).and_then(packet_count).unwrap_or(0)
        })
    }

    /// Lists the keys of a set, each with the time until it expires (`NFTA_SET_ELEM_EXPIRATION`).
    pub(crate) fn lifetimes(&self, set: &str) -> io::Result<BTreeMap<Vec<u8>, Duration>> {
        self.elements_with(set, |element| {
            let milliseconds = responses::attribute(element, 0, 5).and_then(<[u8]>::first_chunk).copied();
            Duration::from_millis(milliseconds.map_or(0, u64::from_be_bytes))
        })
    }

    /// Lists the keys of a set, each with its target chain if the set is a verdict map.
    pub(super) fn chains_in(&self, set: &str) -> io::Result<BTreeMap<Vec<u8>, Option<String>>> {
        self.elements_with(set, |element| {
            // The chain is nested in `NFTA_SET_ELEM_DATA`, `NFTA_DATA_VERDICT` and `NFTA_VERDICT_CHAIN`.
            [2, 2, 2]
                .into_iter()
                .try_fold(element, |outer, kind| responses::attribute(outer, 0, kind))
                .map(super::text)
        })
    }

    fn elements_with<T>(&self, set: &str, value: impl Fn(&[u8]) -> T) -> io::Result<BTreeMap<Vec<u8>, T>> {
        let read = |(_, element): (u16, &[u8])| {
            let key = responses::attribute(responses::attribute(element, 0, 1)?, 0, 1)?;
            Some((key.to_vec(), value(element)))
        };
        let lists = self.query([GET_ELEMENTS, REQUEST_DUMP], &text(2, set), |body| {
            Some(attributes(responses::attribute(body, 4, 3)?, 0).filter_map(read).collect::<Vec<_>>())
        });
        Ok(lists?.into_iter().flatten().collect())
    }
}

impl Element {
    fn encode(&self) -> Vec<u8> {
        let mut parts = vec![nested(1, &[attribute(1, &self.key)])];
        // `NFT_SET_ELEM_INTERVAL_END`.
        parts.extend(self.ends_interval.then(|| number(3, 1)));
        parts.extend(self.timeout.map(|timeout| attribute(4, &timeout_ms(timeout).to_be_bytes())));
        parts.extend(self.has_counter.then(|| counter(7, 0)));
        parts.extend(self.chain.as_deref().map(|chain| verdict(GOTO, Some(chain))));
        nested(1, &parts)
    }
}

/// Converts an element's timeout. It is at least one tick of the slowest kernel, because an element with a
/// timeout of 0 never expires.
fn timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(10)
}

/// Returns the packet count if the expression is a counter.
fn packet_count(expression: &[u8]) -> Option<u64> {
    responses::attribute(expression, 0, 1).filter(|name| name == b"counter\0")?;
    let packets = responses::attribute(responses::attribute(expression, 0, 2)?, 0, 2)?;
    packets.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_with_less_than_a_second_left_still_expires() {
        for (remaining_ms, expected_ms) in [(0, 10_u64), (700, 700), (3999, 3999)] {
            let element =
                Element { timeout: Some(Duration::from_millis(remaining_ms)), ..Element::default() };
            assert!(element.encode().ends_with(&expected_ms.to_be_bytes()), "{remaining_ms}");
        }
    }

    #[test]
    fn chain_is_refilled_in_the_transaction_that_empties_it() -> io::Result<()> {
        let socket = Arc::new(Mutex::new(Socket::new(nix::libc::NETLINK_ROUTE)?));
        let table = NetlinkTable::with_kept_socket(socket, INET, "t".to_owned());
        let code = &Expression::Drop.encode()[..];
        let refill = |chain| {
            let rule = move |_| TableChange::Rule { chain, code, comment: "" };
            std::iter::once(TableChange::DeleteRules(chain)).chain((0..3).map(rule))
        };
        let changes: Vec<_> = ["a", "b", "c"].into_iter().flat_map(refill).collect();
        let whole = table.transactions(&changes, usize::MAX).concat();
        let chain_bytes = whole.len() / 3;

        for limit in chain_bytes / 2..whole.len() {
            let transactions = table.transactions(&changes, limit);
            assert_eq!(transactions.concat(), whole);
            assert!(transactions.iter().all(|batch| batch.len() <= limit), "{limit}");
            if limit >= chain_bytes {
                assert!(transactions.iter().all(|batch| batch.len() % chain_bytes == 0), "{limit}");
            }
        }
        Ok(())
    }

    #[test]
    fn a_failed_request_does_not_count_as_a_missing_table() {
        let failed = |code| means_missing(&Err(io::Error::from_raw_os_error(code)));
        assert!(means_missing(&Ok(None)) && failed(libc::EPROTONOSUPPORT));
        assert!(!means_missing(&Ok(Some(true))) && !means_missing(&Ok(Some(false))));
        for code in [libc::ENOBUFS, libc::ENOMEM, libc::EAGAIN, libc::EMFILE, libc::EPERM] {
            assert!(!failed(code), "error {code}");
        }
    }
}
