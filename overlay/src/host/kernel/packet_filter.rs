//! Decides whether the classic BPF filter of a packet socket may accept a TCP or UDP packet between
//! containers. That tells a capture from the socket of a DHCP client or of a switch protocol, which also asks
//! for all packets, and then filters them. This module performs no I/O.
//!
//! The filter runs on a packet of which only some bits are known, and takes both branches where the others
//! decide. The opcodes are from `linux/bpf_common.h`.

use overlay_bpf::packet::{TCP, UDP};
use overlay_types::Family;

const DHCP_PORTS: [u32; 4] = [67, 68, 546, 547];
const ETHERNET_BYTES: u32 = 14;
/// `SKF_AD_OFF + SKF_AD_PROTOCOL`, the offset from which a filter loads the EtherType without a link header.
const PROTOCOL_OFFSET: u32 = 0xffff_f000;
/// The number of instructions after which a filter counts as accepting.
const MAX_STEPS: usize = 10_000;

/// Returns the EtherType of an address family.
pub(super) fn ether_type(family: Family) -> u16 {
    if family == Family::V4 { 0x0800 } else { 0x86dd }
}

/// Returns whether `filter`, an array of `struct sock_filter`, may accept such a packet of this family.
pub(super) fn may_accept(filter: &[u8], family: Family, has_ethernet_header: bool) -> bool {
    let (program, _) = filter.as_chunks::<8>();
    let ip_offset = if has_ethernet_header { ETHERNET_BYTES } else { 0 };
    [TCP, UDP].into_iter().any(|protocol| run(program, Packet { family, protocol, ip_offset }))
}

/// What is known about a number.
#[derive(Debug, Clone, Copy)]
struct Value {
    /// The bits that are known, and their values.
    mask: u32,
    bits: u32,
    /// Whether it is a port, which is then none of [`DHCP_PORTS`].
    is_port: bool,
}

impl Value {
    const UNKNOWN: Self = Self { mask: 0, bits: 0, is_port: false };

    fn known(bits: u32) -> Self {
        Self { mask: u32::MAX, bits, is_port: false }
    }

    fn exact(self) -> Option<u32> {
        (self.mask == u32::MAX).then_some(self.bits)
    }

    fn differs_from(self, number: u32) -> bool {
        (self.bits ^ number) & self.mask != 0 || self.is_port && DHCP_PORTS.contains(&number)
    }

    fn calculate(self, operation: u16, operand: Self) -> Self {
        let result = match (operation, self.exact(), operand.exact()) {
            (0x50, _, Some(k)) => return Self { mask: self.mask | !k, bits: self.bits & k, is_port: false },
            (0x00, Some(a), Some(k)) => Some(a.wrapping_add(k)),
            (0x10, Some(a), Some(k)) => Some(a.wrapping_sub(k)),
            (0x20, Some(a), Some(k)) => Some(a.wrapping_mul(k)),
            (0x60, Some(a), Some(k)) => a.checked_shl(k),
            (0x70, Some(a), Some(k)) => a.checked_shr(k),
            _ => None,
        };
        result.map_or(Self::UNKNOWN, Self::known)
    }

    /// Evaluates the condition of a jump. Returns `None` if it may be true or false.
    fn compare(self, condition: u16, operand: Self) -> Option<bool> {
        let k = operand.exact()?;
        match condition {
            0x10 if self.differs_from(k) => Some(false),
            0x10 => Some(self.exact()? == k),
            0x20 => Some(self.exact()? > k),
            0x30 => Some(self.exact()? >= k),
            0x40 if self.mask & k == k => Some(self.bits & k != 0),
            _ => None,
        }
    }
}

/// A unicast packet without IP options, which is no fragment.
#[derive(Clone, Copy)]
struct Packet {
    family: Family,
    protocol: u8,
    ip_offset: u32,
}

impl Packet {
    /// Returns the known bits of a byte, and their values.
    fn byte(self, offset: u32) -> (u8, u8) {
        let [type_high, type_low] = ether_type(self.family).to_be_bytes();
        match (offset.checked_sub(self.ip_offset), self.family, offset) {
            // The multicast bit of the destination's MAC address.
            (None, _, 0) => (1, 0),
            (None, _, 12) => (0xff, type_high),
            (None, _, 13) => (0xff, type_low),
            (Some(0), Family::V4, _) => (0xff, 0x45),
            (Some(0), Family::V6, _) => (0xf0, 0x60),
            (Some(6), Family::V4, _) => (0x3f, 0),
            (Some(7), Family::V4, _) => (0xff, 0),
            (Some(9), Family::V4, _) | (Some(6), Family::V6, _) => (0xff, self.protocol),
            _ => (0, 0),
        }
    }

    fn load(self, offset: Option<u32>, length: u32) -> Value {
        let Some(offset) = offset else { return Value::UNKNOWN };
        if offset == PROTOCOL_OFFSET {
            return Value::known(ether_type(self.family).into());
        }

        let mut value = Value::known(0);
        for index in 0..length {
            let (mask, bits) = self.byte(offset.saturating_add(index));
            value.mask = (value.mask << 8) | u32::from(mask);
            value.bits = (value.bits << 8) | u32::from(bits);
        }
        let ports = self.ip_offset + if self.family == Family::V4 { 20 } else { 40 };
        Value { is_port: length == 2 && [ports, ports + 2].contains(&offset), ..value }
    }
}

/// One path through the filter.
#[derive(Clone, Copy)]
struct Machine {
    next: usize,
    a: Value,
    x: Value,
    memory: [Value; 16],
}

impl Machine {
    /// Returns the result of a load into either register.
    fn load(&self, code: u16, k: u32, packet: Packet) -> Value {
        let length = 4 >> ((code >> 3) & 3);
        match code & 0xe0 {
            0x00 => Value::known(k),
            0x20 => packet.load(Some(k), length),
            0x40 => packet.load(self.x.exact().map(|x| x.wrapping_add(k)), length),
            0x60 => self.memory[k as usize % 16],
            // The length of the IP header at this offset.
            0xa0 => {
                let first_byte = packet.load(Some(k), 1).exact();
                first_byte.map_or(Value::UNKNOWN, |byte| Value::known(4 * (byte & 0xf)))
            }
            _ => Value::UNKNOWN,
        }
    }
}

fn run(program: &[[u8; 8]], packet: Packet) -> bool {
    let zero = Value::known(0);
    let mut paths = vec![Machine { next: 0, a: zero, x: zero, memory: [Value::UNKNOWN; 16] }];
    for _ in 0..MAX_STEPS {
        let Some(mut machine) = paths.pop() else { return false };
        // A socket without a classic filter gets every packet.
        let Some(&[first, second, if_true, if_false, k @ ..]) = program.get(machine.next) else {
            return true;
        };
        let (code, k) = (u16::from_ne_bytes([first, second]), u32::from_ne_bytes(k));
        let operand = if code & 8 == 0 { Value::known(k) } else { machine.x };
        machine.next += 1;

        match code & 7 {
            0 => machine.a = machine.load(code, k, packet),
            1 => machine.x = machine.load(code, k, packet),
            2 => machine.memory[k as usize % 16] = machine.a,
            3 => machine.memory[k as usize % 16] = machine.x,
            4 => machine.a = machine.a.calculate(code & 0xf0, operand),
            5 if code & 0xf0 == 0 => machine.next = machine.next.saturating_add(k as usize),
            5 => {
                let outcome = machine.a.compare(code & 0xf0, operand);
                for (branch, distance) in [(true, if_true), (false, if_false)] {
                    if outcome.is_none_or(|outcome| outcome == branch) {
                        paths.push(Machine { next: machine.next + usize::from(distance), ..machine });
                    }
                }
                continue;
            }
            6 => {
                let accepted_bytes = if code & 0x10 == 0 { Some(k) } else { machine.a.exact() };
                if accepted_bytes != Some(0) {
                    return true;
                }
                continue;
            }
            _ if code & 0x80 == 0 => machine.x = machine.a,
            _ => machine.a = machine.x,
        }
        paths.push(machine);
    }
    true
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::host::kernel::test_namespace::{in_namespace, run};

    /// Compiles a filter for Ethernet frames with tcpdump.
    fn compile(expression: &str) -> Vec<u8> {
        let mut filter = Vec::new();
        for line in run("tcpdump", &["-i", "lo", "-ddd", expression]).lines().skip(1) {
            let numbers: Vec<u32> = line.split(' ').map(|number| number.parse().unwrap()).collect();
            filter.extend(u16::try_from(numbers[0]).unwrap().to_ne_bytes());
            filter.extend([1, 2].map(|index| u8::try_from(numbers[index]).unwrap()));
            filter.extend(numbers[3].to_ne_bytes());
        }
        filter
    }

    #[test]
    #[ignore = "needs root and tcpdump: tests/run"]
    fn only_filters_that_may_match_containers_flows_count() {
        let cases = [
            ("", true),
            ("tcp port 80", true),
            ("udp port 53 or icmp", true),
            ("ip6 and tcp", true),
            ("host 172.17.5.2 and len > 150", true),
            ("not port 22", true),
            ("ether host 02:42:ac:11:00:02", true),
            ("tcp[tcpflags] & tcp-push != 0", true),
            ("ip and udp dst port 68", false),
            ("port 67 or port 68 or port 546", false),
            ("udp[2:2] = 68", false),
            ("ether proto 0x88cc or ether dst 01:00:0c:cc:cc:cc", false),
            ("ether[0] & 1 = 1", false),
            ("arp or icmp or icmp6", false),
        ];
        in_namespace(async move {
            for (expression, expected) in cases {
                let filter = compile(expression);
                let is_accepting = Family::ALL.into_iter().any(|family| may_accept(&filter, family, true));
                assert_eq!(is_accepting, expected, "{expression}");
            }
        });
    }

    proptest! {
        #[test]
        fn any_filter_ends_without_a_panic(filter in prop::collection::vec(any::<u8>(), 0..400)) {
            may_accept(&filter, Family::V4, true);
        }
    }
}
