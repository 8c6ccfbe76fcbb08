//! Describes the fault that DNAT redirects the tunnel's port, and finds the rule in a listing.

use std::net::SocketAddr;

use overlay_api::wire::mesh::Fault;
use overlay_api::wire::problem::Code;

/// Builds the fault for tunnel packets that arrive at `port` and are delivered to `target`. `rules` is the
/// output of `iptables -S` or `nft list`.
pub(crate) fn fault(port: u16, target: SocketAddr, rules: &str) -> Fault {
    let rule = rules.lines().find(|rule| redirects(rule, port, target));
    let rule = rule.map_or_default(|rule| format!(": `{}`", rule.trim().trim_start_matches("-A ")));
    let what = format!("DNAT on this host redirects the tunnel's UDP port {port} to {target}{rule}");
    let family = if target.is_ipv6() { " -f ipv6" } else { "" };
    let fix = format!(
        "move the DNAT rule or published port to another port, and then delete the redirected flows with \
         `conntrack -D{family} -p udp --dport {port}`"
    );
    Fault { concerns_tunnel: true, ..Fault::new(Code::PortTaken, what, fix) }
}

/// Returns whether the rule's text fits a redirect from the UDP port `port` to `target`.
fn redirects(rule: &str, port: u16, target: SocketAddr) -> bool {
    let words: Vec<&str> = rule.split_whitespace().collect();
    let has =
        |wanted: &str| words.iter().any(|word| word.trim_start_matches(':').eq_ignore_ascii_case(wanted));
    let has_target = has("dnat") && (has(&target.to_string()) || has(&target.ip().to_string()))
        || has("redirect") && has(&target.port().to_string());
    // Only a single port can rule the rule out. Ranges and sets are assumed to include the tunnel's port.
    let is_for_other_port = words
        .windows(2)
        .any(|pair| pair[0].ends_with("dport") && pair[1].parse().is_ok_and(|other: u16| other != port));
    has_target && !has("tcp") && !is_for_other_port
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_must_fit_the_protocol_port_and_target() {
        for (rule, expected) in [
            (
                "-A DOCKER ! -i docker0 -p udp -m udp --dport 8472 -j DNAT --to-destination 172.17.1.2:53",
                true,
            ),
            ("-A PREROUTING -p udp -m udp --dport 8000:9000 -j DNAT --to-destination 172.17.1.2", true),
            ("-A PREROUTING -p udp -j REDIRECT --to-ports 53", true),
            ("\t\tudp dport { 53, 8472 } dnat ip to 172.17.1.2:53", true),
            ("\t\tudp dport 8472 redirect to :53", true),
            ("-A DOCKER -p tcp -m tcp --dport 8472 -j DNAT --to-destination 172.17.1.2:53", false),
            ("-A DOCKER -p udp -m udp --dport 53 -j DNAT --to-destination 172.17.1.2:53", false),
            ("-A DOCKER -p udp -m udp --dport 8472 -j DNAT --to-destination 172.17.1.20:53", false),
            ("\t\tip daddr 172.17.1.2 udp dport 8472 accept", false),
        ] {
            assert_eq!(redirects(rule, 8472, ([172, 17, 1, 2], 53).into()), expected, "{rule}");
        }
    }
}
