//! Asks one name server, for `cli demo` and for measurements.

use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

use super::PORT;
use crate::types::Family;

/// A socket to one name server, in the network namespace in which it was made.
#[derive(Debug)]
pub struct DnsClient(UdpSocket);

impl DnsClient {
    /// It waits for each reply for at most `patience`.
    ///
    /// # Errors
    /// When there is no route to the server.
    pub fn new(server: IpAddr, patience: Duration) -> io::Result<Self> {
        let socket = UdpSocket::bind((Family::of(server).unspecified(), 0))?;
        socket.connect((server, PORT))?;
        socket.set_read_timeout(Some(patience))?;
        Ok(Self(socket))
    }

    /// The sorted IPv4 addresses of a name; none if there is no such name.
    ///
    /// # Errors
    /// When the server fails, refuses or is silent.
    pub fn lookup(&self, name: &str) -> io::Result<Vec<Ipv4Addr>> {
        let mut query = Packet::new_query(rand::random());
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        query.questions.push(Question::new(
            Name::new_unchecked(name),
            TYPE::A.into(),
            CLASS::IN.into(),
            false,
        ));
        self.0.send(&query.build_bytes_vec().map_err(io::Error::other)?)?;
        let mut buffer = [0; 512];
        loop {
            let length = self.0.recv(&mut buffer)?;
            let reply = Packet::parse(&buffer[..length]).map_err(io::Error::other)?;
            if reply.id() != query.id() {
                continue;
            }
            if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
                return Err(io::Error::other(format!("the name server answers {:?}", reply.rcode())));
            }
            let address =
                |data: &RData<'_>| if let RData::A(a) = data { Some(a.address.into()) } else { None };
            let mut addresses: Vec<Ipv4Addr> =
                reply.answers.iter().filter_map(|it| address(&it.rdata)).collect();
            addresses.sort_unstable();
            return Ok(addresses);
        }
    }
}
