//! Parses DNS queries and encodes replies for overlayd's DNS server, using `simple-dns`. This module performs
//! no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use simple_dns::rdata::{PTR, RData, SOA};
use simple_dns::{
    CLASS, Name, OPCODE, Packet, PacketFlag, Question, RCODE, ResourceRecord, TYPE, header_buffer,
};

use super::edns::{Edns, HEADER_BYTES};
use super::{ZONE, strip_domain};

/// A question ends with its type and class.
const TYPE_AND_CLASS_BYTES: usize = 4;
/// Type A, class IN.
const A_IN: [u8; TYPE_AND_CLASS_BYTES] = [0, 1, 0, 1];
/// The maximum UDP payload for a client without EDNS (RFC 1035).
const PLAIN_UDP_BYTES: u16 = 512;
/// The maximum UDP payload with EDNS. It crosses any IPv6 path without fragmentation.
const EDNS_UDP_BYTES: u16 = 1232;
/// The size of an OPT record without options.
const OPT_BYTES: usize = 11;
/// The upper bits of the response code BADVERS, which an OPT record holds. Its lower bits are 0.
const BADVERS_UPPER_BITS: u8 = 1;
/// The size of a record without its data, if its name is a compression pointer to the question.
const RECORD_BYTES: usize = 12;
/// How long clients may cache an answer, in seconds.
const TTL_S: u32 = 1;
/// The type that asks for all records.
const ANY: u16 = 255;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    Udp,
    Tcp,
}

/// A query with one question.
#[derive(Debug, Clone)]
pub struct Query {
    bytes: Vec<u8>,
    question_end: usize,
    /// The name exactly as the client sent it. Some clients check that the reply preserves its case.
    original_name: Name<'static>,
    /// The name in lower case, without a trailing dot. Unprintable bytes and dots inside a label become `?`.
    pub name: String,
    pub transport: Transport,
    edns: Option<Edns>,
}

impl Query {
    /// Parses a standard query with exactly one question.
    ///
    /// # Errors
    /// Returns the error reply to send for any other message. A response gets no reply (`None`), so that two
    /// servers cannot answer each other forever. Neither does a message without a complete header.
    pub fn parse(bytes: &[u8], transport: Transport) -> Result<Self, Option<Vec<u8>>> {
        if bytes.len() < HEADER_BYTES || header_buffer::has_flags_unchecked(bytes, PacketFlag::RESPONSE) {
            return Err(None);
        }
        // An error reply is only a header. It keeps the query's ID, opcode and RD flag (mask 0x79), and sets
        // the QR flag (0x80).
        let error_reply = |code: RCODE| {
            let [_, code] = u16::from(code).to_be_bytes();
            let mut header = vec![0; HEADER_BYTES];
            header[..4].copy_from_slice(&[bytes[0], bytes[1], bytes[2] & 0x79 | 0x80, code]);
            Some(header)
        };
        if header_buffer::opcode_unchecked(bytes) != OPCODE::StandardQuery {
            return Err(error_reply(RCODE::NotImplemented));
        }
        let question_end = question_end(bytes).ok_or_else(|| error_reply(RCODE::FormatError))?;
        let edns = Edns::parse(bytes).map_err(|_| error_reply(RCODE::FormatError))?;

        // `simple-dns` rejects types that it does not know, such as SSHFP, but they must be forwarded too. So
        // parse a copy whose type is A, and whose three counts of records (bytes 6 to 11) are 0.
        let mut as_type_a = [&bytes[..question_end - TYPE_AND_CLASS_BYTES], &A_IN].concat();
        as_type_a[6..HEADER_BYTES].fill(0);
        let packet = Packet::parse(&as_type_a).map_err(|_| error_reply(RCODE::FormatError))?;
        let qname = &packet.questions.first().ok_or_else(|| error_reply(RCODE::FormatError))?.qname;
        let normalize = |byte: &u8| {
            if byte.is_ascii_graphic() && *byte != b'.' { char::from(byte.to_ascii_lowercase()) } else { '?' }
        };
        let mut name = String::with_capacity(question_end);
        for label in qname.as_bytes() {
            name.extend(label.iter().map(normalize).chain(['.']));
        }
        name.pop();
        let query = Self {
            bytes: bytes.to_vec(),
            question_end,
            original_name: qname.clone().into_owned(),
            name,
            transport,
            edns,
        };
        if edns.is_some_and(|edns| edns.version > 0) {
            return Err(Some(query.reply_to_unknown_edns()));
        }
        Ok(query)
    }

    /// Builds the BADVERS reply to a query whose EDNS version is above 0 (RFC 6891 section 6.1.3).
    fn reply_to_unknown_edns(&self) -> Vec<u8> {
        // A refusal has only the question and the OPT record. Replace its code in both places.
        let mut reply = self.reply_with_code(RCODE::Refused);
        reply[3] &= 0xf0;
        reply[self.question_end + 5] = BADVERS_UPPER_BITS;
        reply
    }

    /// Returns the raw message.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns whether the query's class is IN.
    pub fn is_internet(&self) -> bool {
        self.type_and_class()[2..] == A_IN[2..]
    }

    /// Returns whether the query requests records of this type.
    pub fn wants(&self, kind: TYPE) -> bool {
        let qtype = u16::from_be_bytes([self.type_and_class()[0], self.type_and_class()[1]]);
        qtype == ANY || qtype == u16::from(kind)
    }

    fn type_and_class(&self) -> &[u8] {
        &self.bytes[self.question_end - TYPE_AND_CLASS_BYTES..self.question_end]
    }

    fn id(&self) -> u16 {
        header_buffer::id_unchecked(&self.bytes)
    }

    /// Returns the address of a reverse lookup, if the name is below `in-addr.arpa` or `ip6.arpa`.
    pub fn reversed_address(&self) -> Option<IpAddr> {
        if let Some(octets) = self.name.strip_suffix(".in-addr.arpa") {
            return Some(Ipv4Addr::from_bits(octets.parse::<Ipv4Addr>().ok()?.to_bits().swap_bytes()).into());
        }
        let nibbles: Vec<&str> = self.name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
        let is_complete =
            nibbles.len() == 32 && nibbles.iter().all(|nibble| nibble.len() == 1 && *nibble != "+");
        let bits = u128::from_str_radix(&nibbles.concat(), 16).ok().filter(|_| is_complete)?;
        Some(Ipv6Addr::from_bits(bits).into())
    }

    /// Returns whether `reply` is a response to this question and has the given ID.
    pub fn is_answered_by(&self, reply: &[u8], id: u16) -> bool {
        let is_ours = reply.len() >= HEADER_BYTES
            && header_buffer::id_unchecked(reply) == id
            && header_buffer::has_flags_unchecked(reply, PacketFlag::RESPONSE);
        if !is_ours {
            return false;
        }
        // Some servers leave out the question when they refuse it.
        if header_buffer::questions_unchecked(reply) == 0 {
            return !matches!(code(reply), RCODE::NoError | RCODE::NameError);
        }
        reply.get(HEADER_BYTES..self.question_end).is_some_and(|question| {
            question.eq_ignore_ascii_case(&self.bytes[HEADER_BYTES..self.question_end])
                && question.ends_with(self.type_and_class())
        })
    }

    /// Builds a reply with this response code. It has no answer records, unless the query is for the zone's
    /// SOA record.
    pub fn reply_with_code(&self, code: RCODE) -> Vec<u8> {
        self.reply(code, Vec::new(), false)
    }

    /// Builds a reply with the addresses of the requested family, which may be none. If they do not all fit,
    /// the reply holds as many as fit and is marked as truncated, because musl before 1.2.4 never retries
    /// over TCP.
    pub fn reply_with_addresses(&self, addresses: &[IpAddr]) -> Vec<u8> {
        self.reply_starting_with(&[], addresses)
    }

    /// Like [`Self::reply_with_addresses`], but the addresses in `leading` always come first.
    pub fn reply_starting_with(&self, leading: &[IpAddr], addresses: &[IpAddr]) -> Vec<u8> {
        let is_wanted = |address: &&IpAddr| self.wants(if address.is_ipv4() { TYPE::A } else { TYPE::AAAA });
        let mut wanted: Vec<IpAddr> = addresses
            .iter()
            .filter(is_wanted)
            .filter(|address| !leading.contains(address))
            .copied()
            .collect();
        // Many clients use the first address, so spread the load by rotating by the query's ID, which is
        // random.
        let first = usize::from(self.id()).checked_rem(wanted.len()).unwrap_or(0);
        wanted.rotate_left(first);
        wanted.splice(..0, leading.iter().filter(is_wanted).copied());
        let mut free_bytes =
            self.max_reply_size().saturating_sub(self.question_end + self.edns.map_or(0, |_| OPT_BYTES));
        let fitting = wanted.iter().map_while(|address| {
            let (data, bytes) = match *address {
                IpAddr::V4(address) => (RData::A(address.into()), 4),
                IpAddr::V6(address) => (RData::AAAA(address.into()), 16),
            };
            free_bytes = free_bytes.checked_sub(RECORD_BYTES + bytes)?;
            Some(data)
        });
        let fitting: Vec<RData<'_>> = fitting.collect();
        let is_truncated = fitting.len() < wanted.len();
        self.reply(RCODE::NoError, fitting, is_truncated)
    }

    /// Builds the reply to a reverse lookup. It always fits: the question has at most 78 bytes, and the name
    /// at most 255.
    pub fn reply_with_name(&self, name: &str) -> Vec<u8> {
        let data = self.wants(TYPE::PTR).then(|| RData::PTR(PTR(Name::new_unchecked(name))));
        self.reply(RCODE::NoError, Vec::from_iter(data), false)
    }

    /// Returns the size of the largest reply that the client accepts.
    pub fn max_reply_size(&self) -> usize {
        usize::from(match self.transport {
            Transport::Udp => {
                self.edns.map_or(0, |edns| edns.udp_bytes).clamp(PLAIN_UDP_BYTES, EDNS_UDP_BYTES)
            }
            Transport::Tcp => u16::MAX,
        })
    }

    fn reply(&self, code: RCODE, records: Vec<RData<'_>>, is_truncated: bool) -> Vec<u8> {
        let mut packet = Packet::new_reply(self.id());
        let mut flags = PacketFlag::RECURSION_AVAILABLE;
        for repeated in [PacketFlag::RECURSION_DESIRED, PacketFlag::CHECKING_DISABLED] {
            flags.set(repeated, header_buffer::has_flags_unchecked(&self.bytes, repeated));
        }
        flags.set(PacketFlag::AUTHORITATIVE_ANSWER, matches!(code, RCODE::NoError | RCODE::NameError));
        flags.set(PacketFlag::TRUNCATION, is_truncated);
        packet.set_flags(flags);
        *packet.rcode_mut() = code;
        packet.questions.push(Question::new(
            self.original_name.clone(),
            TYPE::A.into(),
            CLASS::IN.into(),
            false,
        ));
        let record = |data| ResourceRecord::new(self.original_name.clone(), CLASS::IN, TTL_S, data);
        packet.answers.extend(records.into_iter().map(record));
        let is_in_zone =
            self.is_internet() && (self.name == ZONE || strip_domain(&self.name, ZONE).is_some());
        if is_in_zone && flags.contains(PacketFlag::AUTHORITATIVE_ANSWER) && packet.answers.is_empty() {
            let is_answer = self.name == ZONE && self.wants(TYPE::SOA);
            if is_answer { &mut packet.answers } else { &mut packet.name_servers }.push(soa_record());
        }
        let mut reply = packet.build_bytes_vec_compressed().expect("writing to a Vec cannot fail");
        reply[self.question_end - TYPE_AND_CLASS_BYTES..self.question_end]
            .copy_from_slice(self.type_and_class());
        if let Some(edns) = self.edns {
            edns.append_reply(&mut reply, EDNS_UDP_BYTES);
        }
        reply
    }
}

/// Returns the zone's SOA record, which tells resolvers how long to cache a negative answer (RFC 2308).
fn soa_record() -> ResourceRecord<'static> {
    let zone = || Name::new_unchecked(ZONE);
    // Nobody transfers the zone, so the other numbers do not matter.
    let data = SOA {
        mname: zone(),
        rname: zone(),
        serial: 1,
        refresh: 3600,
        retry: 600,
        expire: 86400,
        minimum: TTL_S,
    };
    ResourceRecord::new(zone(), CLASS::IN, TTL_S, RData::SOA(data))
}

/// Returns the response code of a message with a complete header.
pub fn code(reply: &[u8]) -> RCODE {
    header_buffer::rcode(reply).unwrap_or(RCODE::ServerFailure)
}

/// Returns whether a locally built reply has no answer records.
pub fn is_empty(reply: &[u8]) -> bool {
    header_buffer::answers(reply).is_ok_and(|count| count == 0)
}

/// Returns the offset at which the message's single question ends. The name cannot be compressed, because
/// there is no earlier name to point to.
fn question_end(message: &[u8]) -> Option<usize> {
    let mut at = (header_buffer::questions_unchecked(message) == 1).then_some(HEADER_BYTES)?;
    loop {
        match *message.get(at)? {
            0 => return Some(at + 1 + TYPE_AND_CLASS_BYTES).filter(|end| *end <= message.len()),
            length @ 1..64 => at += 1 + usize::from(length),
            _ => return None,
        }
    }
}
