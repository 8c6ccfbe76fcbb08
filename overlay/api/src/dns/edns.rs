//! Finds a DNS message's OPT record (EDNS, RFC 6891), and removes the options that a forwarder must not
//! relay. It works on raw bytes, because a relayed message may have records of any type. This module performs
//! no I/O.
//!
//! ```text
//! record:  name | type (2) | class (2) | TTL (4) | data length (2) | data
//! OPT:     0    | 41       | UDP size  | extended code, version, flags (2) | data length | options
//! option:  code (2) | length (2) | value
//! ```

use std::ops::Range;

pub(super) const HEADER_BYTES: usize = 12;
/// The offset of the number of additional records.
const ADDITIONAL_COUNT: usize = 10;
/// The size of a record's fields between its name and its data.
const FIELDS_BYTES: usize = 10;
const OPT: u16 = 41;
/// The types of the records that sign a whole message: SIG(0) and TSIG.
const SIGNATURES: [u16; 2] = [24, 250];
/// The flag with which a client asks for DNSSEC records (RFC 3225).
const DNSSEC_OK: u16 = 0x8000;

/// The options that a forwarder may relay. All others describe one hop. For example, a client that has seen
/// an upstream server's cookie would discard overlayd's own answers as spoofed, because they have none.
const END_TO_END_OPTIONS: [u16; 6] = [
    5,  // The DNSSEC algorithms that the client understands (RFC 6975).
    6,  // The DS hashes that it understands.
    7,  // The NSEC3 hashes that it understands.
    8,  // The client's subnet (RFC 7871).
    14, // The client's trust anchors (RFC 8145).
    15, // An extended error (RFC 8914).
];

/// The fields of a query's OPT record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Edns {
    /// The largest UDP payload that the sender accepts.
    pub udp_bytes: u16,
    pub version: u8,
    flags: u16,
}

/// A message has an incomplete record, or its OPT record breaks RFC 6891 section 6.1.
pub(super) struct Malformed;

impl Edns {
    /// Reads the message's OPT record, if it has one.
    pub(super) fn parse(message: &[u8]) -> Result<Option<Self>, Malformed> {
        let mut found = None;
        for record in records(message) {
            let record = record?;
            if record.kind != OPT {
                continue;
            }

            let fields = record.data.start - FIELDS_BYTES;
            let has_root_name = fields == record.start + 1;
            let option_bytes: usize = options(&message[record.data.clone()]).map(<[u8]>::len).sum();
            let is_valid = has_root_name && record.additional.is_some() && option_bytes == record.data.len();
            if !is_valid || found.is_some() {
                return Err(Malformed);
            }
            found = Some(Self {
                udp_bytes: read_u16(message, fields + 2)?,
                version: message[fields + 5],
                flags: read_u16(message, fields + 6)?,
            });
        }
        Ok(found)
    }

    /// Adds the OPT record that answers this one to a reply without additional records. It has no options,
    /// and repeats the flag DNSSEC OK.
    pub(super) fn append_reply(self, reply: &mut Vec<u8>, udp_bytes: u16) {
        reply[ADDITIONAL_COUNT..HEADER_BYTES].copy_from_slice(&1_u16.to_be_bytes());
        reply.push(0);
        reply.extend([OPT, udp_bytes, 0, self.flags & DNSSEC_OK, 0].into_iter().flat_map(u16::to_be_bytes));
    }
}

/// Returns a query or a reply as the next hop gets it, with only the end-to-end options.
///
/// Additional records after the OPT record are dropped, because their compressed names could not be moved. A
/// signed message stays unchanged (RFC 8945 section 5.5), and so does one that is cut off before its OPT
/// record.
pub fn for_next_hop(message: &[u8]) -> Vec<u8> {
    let additional = || records(message).flatten().filter_map(|record| Some((record.additional?, record)));
    let is_signed = additional().last().is_some_and(|(_, last)| SIGNATURES.contains(&last.kind));
    let opt = additional().find(|(_, record)| record.kind == OPT);
    let (Some((position, opt)), false) = (opt, is_signed) else { return message.to_vec() };

    let is_end_to_end =
        |option: &&[u8]| END_TO_END_OPTIONS.iter().any(|code| option.starts_with(&code.to_be_bytes()));
    let kept: Vec<u8> =
        options(&message[opt.data.clone()]).filter(is_end_to_end).flatten().copied().collect();
    let length = u16::try_from(kept.len()).expect("the options are a part of one record's data");

    let mut relayed = [&message[..opt.data.start - 2], &length.to_be_bytes(), &kept].concat();
    relayed[ADDITIONAL_COUNT..HEADER_BYTES].copy_from_slice(&(position + 1).to_be_bytes());
    relayed
}

/// The place of a resource record in its message.
struct Record {
    start: usize,
    kind: u16,
    data: Range<usize>,
    /// The record's index in the additional section, if it is there.
    additional: Option<u16>,
}

/// Lists the records of all sections. The list ends after its first error.
fn records(message: &[u8]) -> impl Iterator<Item = Result<Record, Malformed>> {
    let [questions, answers, authorities, additionals] =
        [4, 6, 8, ADDITIONAL_COUNT].map(|offset| read_u16(message, offset).unwrap_or(0));
    // A question ends with its type and class.
    let first = (0..questions).try_fold(HEADER_BYTES, |start, _| Ok(name_end(message, start)? + 4));

    let positions = (0..answers).chain(0..authorities).map(|_| None).chain((0..additionals).map(Some));
    let mut next = Some(first);
    positions.map_while(move |additional| {
        let record = next.take()?.and_then(|start| read_record(message, start, additional));
        if let Ok(record) = &record {
            next = Some(Ok(record.data.end));
        }
        Some(record)
    })
}

fn read_record(message: &[u8], start: usize, additional: Option<u16>) -> Result<Record, Malformed> {
    let fields = name_end(message, start)?;
    let data_start = fields + FIELDS_BYTES;
    let data = data_start..data_start + usize::from(read_u16(message, data_start - 2)?);
    if data.end > message.len() {
        return Err(Malformed);
    }
    Ok(Record { start, kind: read_u16(message, fields)?, data, additional })
}

/// Returns the offset after the name that begins at `offset`.
fn name_end(message: &[u8], mut offset: usize) -> Result<usize, Malformed> {
    loop {
        match message.get(offset) {
            Some(0) => return Ok(offset + 1),
            Some(length @ 1..64) => offset += 1 + usize::from(*length),
            // A compression pointer has two bytes.
            Some(0xc0..) => return Ok(offset + 2),
            _ => return Err(Malformed),
        }
    }
}

/// Lists the complete options in an OPT record's data, each with its code and length.
fn options(mut data: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || data.split_off(..4 + usize::from(read_u16(data, 2).ok()?)))
}

fn read_u16(bytes: &[u8], offset: usize) -> Result<u16, Malformed> {
    bytes.get(offset..).and_then(<[u8]>::first_chunk).copied().map(u16::from_be_bytes).ok_or(Malformed)
}
