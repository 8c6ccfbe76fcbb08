//! A minimal blocking DNS client for `cli demo` and for benchmarks. overlayd's DNS checker also uses its
//! functions to build queries and parse replies.

use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use overlay_types::Family;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

use crate::wire::dns::PORT;

/// A UDP socket that is connected to one DNS server. It stays in the network namespace in which it was
/// created.
#[derive(Debug)]
pub struct DnsClient(UdpSocket);

impl DnsClient {
    /// Creates a client that waits at most `timeout` for each reply.
    ///
    /// # Errors
    /// Fails if there is no route to the server.
    pub fn new(server: IpAddr, timeout: Duration) -> io::Result<Self> {
        let socket = UdpSocket::bind((Family::of(server).unspecified(), 0))?;
        socket.connect((server, PORT))?;
        socket.set_read_timeout(Some(timeout))?;
        Ok(Self(socket))
    }

    /// Returns the sorted IPv4 addresses of `name`, or an empty list if the name does not exist.
    ///
    /// # Errors
    /// Fails if the server returns an error, refuses the query or does not respond.
    pub fn lookup(&self, name: &str) -> io::Result<Vec<Ipv4Addr>> {
        let (id, message) = build_query(name, Family::V4)?;
        self.0.send(&message)?;
        let mut buffer = [0; 512];
        loop {
            let length = self.0.recv(&mut buffer)?;
            if let Some(addresses) = addresses_in(&buffer[..length], id)? {
                let ipv4 = |address| if let IpAddr::V4(address) = address { Some(address) } else { None };
                return Ok(addresses.into_iter().filter_map(ipv4).collect());
            }
        }
    }
}

/// Builds an A or AAAA query. Returns its random ID and the encoded message.
pub fn build_query(name: &str, family: Family) -> io::Result<(u16, Vec<u8>)> {
    let mut query = Packet::new_query(rand::random());
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let kind = if family == Family::V4 { TYPE::A } else { TYPE::AAAA };
    query.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
    Ok((query.id(), query.build_bytes_vec().map_err(io::Error::other)?))
}

/// Returns the sorted addresses in a reply, or `None` if the reply has a different ID. Fails if the reply is
/// malformed, or reports an error other than NXDOMAIN.
pub fn addresses_in(reply: &[u8], id: u16) -> io::Result<Option<Vec<IpAddr>>> {
    let reply = Packet::parse(reply).map_err(io::Error::other)?;
    if reply.id() != id {
        return Ok(None);
    }
    if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("the name server answers {:?}", reply.rcode())));
    }
    let addresses = reply.answers.iter().filter_map(|record| match &record.rdata {
        RData::A(data) => Some(IpAddr::V4(data.address.into())),
        RData::AAAA(data) => Some(IpAddr::V6(data.address.into())),
        _ => None,
    });
    let mut addresses: Vec<IpAddr> = addresses.collect();
    addresses.sort_unstable();
    Ok(Some(addresses))
}
