//! Properties that must hold for any bytes that a member reads from a client, from another member or from its
//! own disk. The first input byte selects the parser, and the rest is that parser's input. The fuzz target
//! `store` calls this module, and `parsers_corpus.rs` replays its corpus.

#[path = "raft.rs"]
mod raft_messages;

use std::collections::BTreeMap;

use hyper::HeaderMap;
use store::client::{Member as ClientMember, Node as ClientNode, Response};
use store::config::{Config, Url};
use store::keyspace::v2::{NodeView, TreeOp, path};
use store::state_machine::membership::{Member, Membership};
use store::state_machine::{CommandEffect, Machine, Position};
use store::wire::command::{Command, CommandWithId, RequestId};
use store::wire::peer::{self, Hello, HelloReply};
use store::wire::transfer::{
    self, Incoming, Offer, SnapshotChunk, SnapshotId, SnapshotRefusal, TransferError, Window,
};
use store::wire::v2;
use store::wire::v2_request::{self, Method, V2Request};

/// The property checks, indexed by the first input byte.
pub(crate) const READERS: [fn(&[u8]); 9] = [
    v2_request,
    hello_and_heads,
    raft_messages::step,
    commands,
    snapshot,
    transfer,
    client_answer,
    urls_and_flags,
    client_json,
];

pub(crate) fn store(data: &[u8]) {
    let Some((&first, rest)) = data.split_first() else { return };
    READERS[usize::from(first) % READERS.len()](rest);
}

/// An arbitrary Unix time in 2026, in nanoseconds.
const NOW_NS: i64 = 1_795_000_000_000_000_000;
const ID: RequestId = RequestId { member: 1, number: 1 };

/// Removes and returns the first byte, or returns 0 if `data` is empty.
fn byte(data: &mut &[u8]) -> u8 {
    let Some((&first, rest)) = data.split_first() else { return 0 };
    *data = rest;
    first
}

/// Returns a state machine with a key, a directory that contains a key, and a key that expires.
pub(crate) fn machine() -> Machine {
    let members = (1..=3).map(|n| Member::bootstrap(&format!("n{n}"), &[format!("http://h{n}:2380")], "t"));
    let mut machine = Machine::bootstrap(Membership::bootstrap(members.collect()));
    for (path, expires_ns) in [("/1/a", None), ("/1/d/b", None), ("/1/e", Some(NOW_NS + 5_000_000_000))] {
        let op = TreeOp::Set { path: path.into(), dir: false, value: "1".into(), expires_ns, refresh: false };
        apply(&mut machine, Command::V2(op));
    }
    machine
}

/// Encodes a command and applies the bytes, as every member does.
fn apply(machine: &mut Machine, command: Command) -> Option<CommandEffect> {
    let bytes = CommandWithId { id: ID, command }.encode();
    let position = Position { index: machine.applied.index + 1, term: 2 };
    let applied = machine.apply(position, &bytes).expect("an encoded command must decode");
    applied.expect("the entry contains a command").result.ok()
}

/// Runs a v2 request end to end: parses, encodes and applies it, and reads the response with Weft's client.
/// The input is a method byte, followed by the key, the query and the form, separated by newlines.
fn v2_request(mut data: &[u8]) {
    let methods = [Method::Get, Method::Head, Method::Put, Method::Post, Method::Delete];
    let method = methods[usize::from(byte(&mut data)) % methods.len()];
    let mut parts = data.splitn(3, |&b| b == b'\n');
    let mut part = || parts.next().unwrap_or_default();
    let (Ok(key), Ok(query)) = (std::str::from_utf8(part()), std::str::from_utf8(part())) else { return };
    let form = Some(part()).filter(|form| !form.is_empty());
    match v2_request::parse(method, key, query, form) {
        Err(error) => {
            assert!((400..500).contains(&error.status()), "{error:?}");
            let body: serde_json::Value = serde_json::from_str(&error.body()).expect("errors are JSON");
            assert_eq!(body["errorCode"], error.code);
        }
        Ok(V2Request::Get(get) | V2Request::QuorumGet(get)) => {
            assert!(matches!(method, Method::Get | Method::Head));
            assert_user_path(&get.path);
            if let Ok(node) = machine().tree.get(&get.path, get.recursive) {
                let children = node.listing().children().count();
                let size = v2::get_size(&node);
                assert_client_reads(
                    &v2::get_body(&node, size, usize::MAX, NOW_NS).expect("there is no limit"),
                    &node.listing().node.view(node.path()),
                    children,
                );
            }
        }
        Ok(V2Request::Watch { path, .. }) => assert_user_path(&path),
        Ok(V2Request::Write { write, .. }) => {
            assert!(!matches!(method, Method::Get | Method::Head));
            let mut machine = machine();
            let before = machine.tree.index();
            let op = write.into_op(NOW_NS);
            let done = apply(&mut machine, Command::V2(op));
            assert_eq!(
                machine.tree.index(),
                before + u64::from(done.is_some()),
                "a change must advance the index by exactly one"
            );
            for outcome in done.iter().flat_map(CommandEffect::outcomes) {
                assert_user_path(&outcome.event.node.path);
                assert_client_reads(&v2::event_body(&outcome.event, NOW_NS), &outcome.event.node, 0);
            }
            assert_snapshot_round_trip(&machine);
        }
    }
}

/// Asserts that a path from a client is normalized and cannot escape the root of the users' keys.
fn assert_user_path(full: &str) {
    assert_eq!(path::clean(full), full);
    assert!(full == v2::KEYS_ROOT || full.starts_with(&format!("{}/", v2::KEYS_ROOT)), "{full}");
}

/// Asserts that the client parses `body` into the node that the server has encoded.
fn assert_client_reads(body: &str, node: &NodeView, children: usize) {
    let response = parse_response(200, body.as_bytes()).expect("the server's response must be well-formed");
    let read = response.node.expect("the response must have a node");
    assert_eq!(
        (read.key.as_str(), &read.value),
        (v2::user_path(&node.path), &node.value.as_deref().map(str::to_owned))
    );
    assert_eq!((read.dir, read.modified_index), (node.dir, node.modified));
    assert_eq!(read.nodes.len(), children);
}

fn parse_response(status: u16, body: &[u8]) -> Result<Response, store::client::ClientError> {
    let mut headers = HeaderMap::new();
    headers.insert("x-etcd-index", 7_u64.into());
    Response::from_http("http://h:2379", status, headers, body.to_vec())
}

/// Asserts that the state survives a round trip through a snapshot.
fn assert_snapshot_round_trip(machine: &Machine) {
    let bytes = machine.snapshot();
    let copy = Machine::from_snapshot(&bytes).expect("an encoded snapshot must decode");
    assert_eq!(copy.digest(), machine.digest());
    assert_eq!(copy.snapshot(), bytes);
}

/// Checks that each hello, hello reply and frame header of the peer protocol has exactly one encoding.
fn hello_and_heads(data: &[u8]) {
    if let Some((bytes, _)) = data.split_first_chunk()
        && let Ok(hello) = Hello::decode(bytes)
    {
        assert_eq!(hello.encode(), *bytes);
    }
    if let Some((bytes, _)) = data.split_first_chunk()
        && let Ok(verdict) = HelloReply::decode(bytes)
    {
        assert_eq!(verdict.encode(), *bytes);
    }
    if let Some((&head, _)) = data.split_first_chunk()
        && let Ok((kind, length)) = peer::parse_frame_header(head)
    {
        assert!(length < peer::MAX_FRAME_BYTES as usize);
        assert_eq!(peer::frame_header(kind, length), Ok(head));
    }
}

/// Checks that decodable log entries survive a round trip, and that two state machines apply them with the
/// same result.
fn commands(data: &[u8]) {
    let mut machine = machine();
    let mut twin = Machine::from_snapshot(&machine.snapshot()).expect("an encoded snapshot must decode");
    for entry in data.split(|&b| b == 0xff) {
        let decoded = CommandWithId::decode(entry);
        if let Ok(envelope) = &decoded {
            assert_eq!(CommandWithId::decode(&envelope.encode()).as_ref(), Ok(envelope));
        }
        let position = Position { index: machine.applied.index + 1, term: 2 };
        for machine in [&mut machine, &mut twin] {
            let applied = machine.apply(position, entry);
            assert_eq!(applied.is_ok(), decoded.is_ok() || entry.is_empty());
        }
    }
    assert_eq!(machine.digest(), twin.digest(), "the same entries must give the same state");
    assert_snapshot_round_trip(&machine);
}

/// Checks that an accepted snapshot survives a round trip, and that further commands can be applied to it.
fn snapshot(data: &[u8]) {
    let Ok(mut machine) = Machine::from_snapshot(data) else { return };
    assert_snapshot_round_trip(&machine);
    apply(&mut machine, Command::Sync { now_ns: NOW_NS });
    let op = TreeOp::Set {
        path: "/1/a/b".into(),
        dir: false,
        value: "2".into(),
        expires_ns: None,
        refresh: false,
    };
    apply(&mut machine, Command::V2(op));
    assert_snapshot_round_trip(&machine);
}

/// Checks that each frame of a snapshot transfer has exactly one encoding, that the receiver accepts no more
/// than was offered, and that it never treats a partial snapshot as complete.
fn transfer(mut data: &[u8]) {
    if let Ok(offer) = Offer::decode(data) {
        assert_eq!(offer.encode(), data);
    }
    if let Ok(chunk) = SnapshotChunk::decode(data) {
        assert_eq!([&chunk.header()[..], chunk.data].concat(), data);
    }
    if let Ok(have) = transfer::decode_have(data) {
        assert_eq!(transfer::encode_have(have), data);
    }
    if let Ok(refusal) = SnapshotRefusal::decode(data) {
        assert_eq!([refusal.code()], data);
    }
    let total = u64::from(byte(&mut data));
    let mut incoming = Incoming::new(SnapshotId { index: 1, term: 1, total, crc: 0 });
    let mut window = Window::open(total, 0).expect("offset 0 is always valid");
    while !data.is_empty() {
        let offset = u64::from(byte(&mut data));
        let length = usize::from(byte(&mut data));
        let (piece, rest) = data.split_at(length.min(data.len()));
        data = rest;
        let before = incoming.have();
        match incoming.add_chunk(&SnapshotChunk { offset, data: piece }) {
            Ok(()) => assert_eq!(incoming.have(), before + piece.len() as u64),
            // All bytes have arrived, but they do not match the offer, so the snapshot is discarded.
            Err(TransferError::SnapshotChecksum { .. }) => return,
            Err(_) => assert_eq!(incoming.have(), before),
        }
        assert!(incoming.have() <= total);
        let _ = window.record_acknowledged(offset);
    }
    assert_eq!(incoming.is_complete(), incoming.have() == total);
}

/// Checks the client with an arbitrary response: errors have a message, and the parsed result is no larger
/// than the input.
fn client_answer(mut data: &[u8]) {
    let status = 200 + 100 * u16::from(byte(&mut data) % 4);
    match parse_response(status, data) {
        Ok(response) => {
            assert_eq!((status, response.etcd_index), (200, 7));
            assert!(response.action.len() + response.node.map_or(0, |node| node.key.len()) <= data.len());
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Checks the client's JSON parsers for nodes and members.
fn client_json(data: &[u8]) {
    let _ = serde_json::from_slice::<ClientNode>(data);
    if let Ok(member) = serde_json::from_slice::<ClientMember>(data) {
        assert!(member.name.len() + member.id.len() <= data.len());
    }
}

/// Checks that URLs survive a round trip, and that any arguments and environment variables, one per line,
/// yield a configuration or an error with a message.
fn urls_and_flags(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    for line in text.lines() {
        if let Ok(url) = Url::parse(line) {
            assert_eq!(Url::parse(url.text()).as_ref(), Ok(&url));
            assert!(!url.host().is_empty() || url.listen_addr().is_some());
        }
        if let Err(error) = Response::from_http(line, 200, HeaderMap::new(), Vec::new()) {
            assert!(!error.to_string().is_empty());
        }
    }
    let is_variable = |line: &&str| !line.starts_with('-') && line.contains('=');
    let (variables, words): (Vec<&str>, Vec<&str>) = text.lines().partition(is_variable);
    let env: BTreeMap<String, String> = variables
        .iter()
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let args: Vec<String> = words.into_iter().map(str::to_owned).collect();
    if let Err(error) = Config::read(&args, &env) {
        assert!(!error.to_string().is_empty() && [1, 2].contains(&error.exit_code()));
    }
}
