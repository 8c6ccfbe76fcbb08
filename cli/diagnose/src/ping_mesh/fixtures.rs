//! Builds leases, probes and reports for this crate's tests. Host `n` has the subnet `172.17.n.0/24` and the
//! address `192.168.31.n`.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::net::IpAddr;

use cli_common::hosts::Host;
use overlay_api::wire::{
    lease::{Lease, LeaseValue},
    mesh::{Probe, ProbeReport, Rtt},
};
use overlay_types::{Subnet, VtepMac};

use crate::response::NoResponse;

pub(crate) fn lease(number: u8) -> Lease {
    Lease {
        subnet: subnet(number),
        rest: String::new(),
        value: LeaseValue::vxlan(ip(number), VtepMac::locally_administered([0, 0, 0, 0, 0, number])),
        ttl_s: Some(86_400),
        modified_index: u64::from(number),
        created_index: u64::from(number),
    }
}

pub(crate) fn subnet(number: u8) -> Subnet {
    format!("172.17.{number}.0/24").parse().unwrap()
}

pub(crate) fn ip(number: u8) -> IpAddr {
    [192, 168, 31, number].into()
}

pub(crate) fn probe(to: u8, sent: u32, received: u32) -> Probe {
    let rtt_us = (received > 0).then_some(Rtt { min: 200, median: 300 + u64::from(to), max: 900 });
    Probe { subnet: subnet(to), public_ip: ip(to), sent, received, rtt_us, error: None, details: None }
}

pub(crate) fn report(from: u8, probes: Vec<Probe>) -> (Subnet, Result<ProbeReport, NoResponse>) {
    let report = ProbeReport {
        version: 1,
        subnet: subnet(from),
        public_ip: ip(from),
        hostname: format!("host{from}"),
        unit: None,
        probes,
        host: None,
        ipv6: Vec::new(),
        ipv6_host: None,
        was_steady: None,
        lag_ms: None,
        groups: Vec::new(),
    };
    (subnet(from), Ok(report))
}

pub(crate) fn host(number: u8) -> Host {
    let name = format!("host{number}");
    let address = [192, 168, 31, number].into();
    Host { name, address, public: None, site: None, is_store: true, ssh: String::new() }
}
