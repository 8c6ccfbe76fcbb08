//! `cli reach`: explains whether network isolation allows one container or pod to connect to another. The
//! hosts evaluate the rules in their kernels. If those allow the connection, the hosts also trace test
//! packets through the rules of other programs.
//!
//! [`crate::containers::reach`] resolves the two endpoints through the store, and [`crate::kube::reach`]
//! through Kubernetes.

pub(crate) mod source;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    net::IpAddr,
};

use anyhow::{Context as _, Result};
use clap::Args;
use cli_common::{
    connect::StoreArgs,
    exit::Exit,
    output::{OutputFormat, print_json, print_stderr},
    runtime::with_runtime,
    section::english_list,
    shortfall::{AcceptArgs, Shortfall, Shortfalls},
};
use overlay_api::wire::mesh::reach::{Decision, Flow, Port, ReachQuery, ReachRequest, Side, Trace, accepts};
use overlay_types::{Family, Subnet};
use serde::Serialize;
use store_client::Printable;

use self::source::{Connection, Endpoint, ReachSource, Replies};
use crate::{
    containers,
    flows::{self, FlowsArgs},
    kube::{self, KubeArgs},
};

/// The maximum number of connections in one query, chosen so that the data fits into a Node's annotations.
const MAX_BATCH_SIZE: usize = 200;

/// Explain whether a container or pod may connect to another
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli reach web.shop db:5432
  cli reach traefik-1 dns.infra:53/udp
  cli reach --kube shop/web-0 db:5432

The hosts read their rules, and the sockets of containers, from the kernel. If labels and policies allow \
the connection, they also trace a few TCP SYNs or empty UDP datagrams through their firewalls. \
`cli ping-mesh` tests the paths, and `cli help isolation` explains the rules.

Exit codes: 0 allowed to all addresses of TO, even if nothing listens; 1 refused, not known, or not traced \
beyond the client's host and --accept untraced is not given; 2 usage")]
pub struct ReachArgs {
    /// A container, a Compose service or an address; in Kubernetes NAMESPACE/POD
    #[arg(required_unless_present = "if_isolated")]
    from: Option<String>,
    /// A name or an address as FROM would use it, or NAMESPACE/POD, with a port such as 80 or 53/udp
    #[arg(value_name = "TO:PORT", value_parser = destination, required_unless_present = "if_isolated")]
    to: Option<(String, Port)>,
    /// The same as `cli flows --if-isolated`
    #[arg(long, hide = true, conflicts_with_all = ["from", "kubernetes"])]
    if_isolated: bool,
    /// Key prefix of the overlay network in the store [default: the local overlayd's, or /coreos.com/network]
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    #[command(flatten)]
    accepted: AcceptArgs,
    #[command(flatten)]
    pub store: StoreArgs,
    #[command(flatten)]
    kube: KubeArgs,
}

fn destination(text: &str) -> Result<(String, Port)> {
    let (name, port) = text.rsplit_once(':').context("add a port, as in db:5432")?;
    let name = name.trim_start_matches('[').trim_end_matches([']', '.']).to_ascii_lowercase();
    Ok((name, port.parse()?))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Allowed,
    Refused,
    Unknown,
}

/// The result for one connection, with the reasons and the suggested fixes.
#[derive(Debug, Serialize)]
struct Verdict {
    #[serde(flatten)]
    case: Connection,
    status: Status,
    /// Whether a socket of the server accepts the connection, if its host can tell.
    listening: Option<bool>,
    /// Whether a host has not tested its firewall for an allowed connection that leaves the client's host.
    untraced: bool,
    reasons: Vec<String>,
    #[serde(rename = "cures")]
    fixes: BTreeSet<String>,
}

pub fn run(args: &ReachArgs, out: &mut (dyn Write + Send)) -> Result<Exit> {
    let Some(endpoints) = args.from.as_deref().zip(args.to.as_ref()) else {
        // `cli cluster up` shows this output only after a success, and it names the missing hosts itself.
        let exit = flows::run(&FlowsArgs::for_isolation(args.prefix.clone(), args.store.clone()), out)?;
        return Ok(if exit == Exit::Failure { Exit::Success } else { exit });
    };
    with_runtime(args.store.debug, run_async(args, endpoints, out))?
}

async fn run_async(
    args: &ReachArgs,
    endpoints: (&str, &(String, Port)),
    out: &mut (dyn Write + Send),
) -> Result<Exit> {
    let out = &mut Printable::lines(out);
    if args.kube.is_given() {
        return Box::pin(explain(&kube::reach::open(&args.kube, &args.store).await?, endpoints, args, out))
            .await;
    }
    let Some(hosts) = Box::pin(containers::reach::open(&args.store, args.prefix.as_deref())).await? else {
        return Ok(Exit::Usage);
    };
    Box::pin(explain(&hosts, endpoints, args, out)).await
}

/// Resolves the source and destination to connections, queries their hosts in batches, and prints the
/// verdicts.
async fn explain(
    hosts: &impl ReachSource,
    (from, (to, port)): (&str, &(String, Port)),
    args: &ReachArgs,
    out: &mut dyn Write,
) -> Result<Exit> {
    let (resolved, connections) = hosts.connections(from, to, *port).await?;
    let mut connections = connections.into_iter().peekable();
    let mut verdicts = Vec::new();
    while connections.peek().is_some() {
        let connections: Vec<Connection> = connections.by_ref().take(MAX_BATCH_SIZE).collect();
        let replies = ask(hosts, &Vec::from_iter(&connections), false).await?;
        let mut batch: Vec<Verdict> = connections
            .into_iter()
            .enumerate()
            .map(|(index, case)| evaluate(case, index, &replies))
            .collect();

        let allowed: Vec<&mut Verdict> =
            batch.iter_mut().filter(|verdict| verdict.status == Status::Allowed).collect();
        let cases: Vec<&Connection> = allowed.iter().map(|verdict| &verdict.case).collect();
        let replies = ask(hosts, &cases, true).await?;
        for (index, verdict) in allowed.into_iter().enumerate() {
            verdict.add_traces(index, &replies);
        }
        verdicts.extend(batch);
    }
    let is_allowed = !verdicts.is_empty() && verdicts.iter().all(|verdict| verdict.status == Status::Allowed);
    if args.store.output == OutputFormat::Json {
        print_json(
            out,
            &serde_json::json!({"allowed": is_allowed, "resolves": resolved, "connections": verdicts}),
        )?;
    } else {
        writeln!(out, "{resolved}")?;
        for Verdict { case: Connection { from, to, port, .. }, status, listening, reasons, fixes, .. } in
            &verdicts
        {
            let caveat = if *status == Status::Allowed && *listening == Some(false) {
                ", but nothing listens"
            } else {
                ""
            };
            let status = format!("{status:?}").to_lowercase();
            writeln!(out, "{} -> {}, port {port}: {status}{caveat}", from.describe(), to.describe())?;
            reasons.iter().chain(fixes).try_for_each(|line| writeln!(out, "  {line}"))?;
        }
    }

    let shortfalls = Shortfalls::default();
    shortfalls.accept(&args.accepted);
    if is_allowed && verdicts.iter().any(|verdict| verdict.untraced) {
        let text = "labels and policies allow the connection, but a firewall that was not tested may drop it";
        print_stderr(format_args!("Note: {}.", shortfalls.note(Shortfall::new("untraced", text))));
    }
    Ok(if is_allowed && shortfalls.failure().is_none() { Exit::Success } else { Exit::Failure })
}

/// Asks the hosts of these connections to evaluate or to trace them.
async fn ask(hosts: &impl ReachSource, connections: &[&Connection], is_trace: bool) -> Result<Replies> {
    let subnets: BTreeSet<Subnet> =
        connections.iter().flat_map(|connection| connection.hosts().into_keys()).collect();
    if subnets.is_empty() {
        return Ok(Replies::new());
    }

    let flows = connections.iter().map(|connection| Flow {
        client: connection.from.address,
        server: connection.to.address,
        port: connection.port,
    });
    let request = ReachRequest::new(subnets.iter().copied().collect(), ReachQuery::Judge(flows.collect()));
    hosts.query(&ReachRequest { is_trace, ..request }, &subnets).await
}

impl Connection {
    /// Returns the names of the hosts at the connection's ends.
    fn hosts(&self) -> BTreeMap<Subnet, &str> {
        [&self.from, &self.to]
            .into_iter()
            .filter_map(|end| Some((end.subnet?, end.host.as_deref()?)))
            .collect()
    }
}

impl Verdict {
    /// Adds what the hosts' firewalls have done with the test packets of the connection at `index`.
    fn add_traces(&mut self, index: usize, replies: &Replies) {
        let mut untested = Vec::new();
        for (subnet, host) in self.case.hosts() {
            let trace = match replies.get(&subnet) {
                Some(Ok(reply)) => reply.traces.get(index).cloned(),
                Some(Err(why)) => Some(Trace::Untested(why.to_string())),
                None => None,
            };
            match trace.unwrap_or_else(|| Trace::Untested("its release cannot do that".to_owned())) {
                Trace::Passed => {}
                Trace::Dropped(rule) => {
                    self.status = Status::Refused;
                    self.reasons.push(format!("dropped on {host} by {rule}"));
                    self.fixes.insert(format!("to allow it, change the firewall of {host}"));
                }
                Trace::Suspected(rule) => {
                    if self.status == Status::Allowed {
                        self.status = Status::Unknown;
                    }
                    self.reasons.push(format!("perhaps dropped on {host} by {rule}"));
                }
                Trace::Untested(why) => {
                    untested.push(format!("the other firewall rules of {host} were not tested: {why}"));
                }
            }
        }

        // A packet that one host has dropped does not arrive at the other.
        if self.status == Status::Allowed {
            // Test packets come from a container, and a bridge usually bypasses its host's firewall.
            let Connection { from, to, .. } = &self.case;
            let leaves_host = from.subnet.is_some() && from.subnet != to.subnet;
            self.untraced = leaves_host && !untested.is_empty();
            self.reasons.extend(untested);
        }
    }
}

impl Endpoint {
    fn describe(&self) -> String {
        let on = self.host.as_ref().map_or_default(|host| format!(" on {host}"));
        let address = self.address.to_string();
        if self.name == address { address + &on } else { format!("{} ({address}{on})", self.name) }
    }
}

/// Combines the hosts' decisions about the connection at `index` in the batch. One refusal is enough to
/// refuse it, and it is allowed only if both hosts confirm that.
fn evaluate(case: Connection, index: usize, replies: &Replies) -> Verdict {
    let mut reasons = Vec::new();
    let mut fixes = BTreeSet::new();
    let mut is_refused = false;
    let mut is_known = true;
    for (subnet, host) in case.hosts() {
        let (decisions, caveat) = match replies.get(&subnet) {
            Some(Ok(reply)) => (reply.decisions.get(index).map(Vec::as_slice), reply.doubt.clone()),
            other => (None, other.and_then(|reply| reply.as_ref().err()).map(ToString::to_string)),
        };
        is_known &= decisions.is_some() && caveat.is_none();
        reasons.extend(caveat.map(|why| format!("{host}: {why}")));
        for Decision { side, is_allowed, by } in decisions.unwrap_or_default() {
            let (end, fix) = if *side == Side::Ingress {
                (&case.to, &case.fixes[0])
            } else {
                (&case.from, &case.fixes[1])
            };
            let direction = if *side == Side::Ingress { "incoming" } else { "outgoing" };
            let reason = match (is_allowed, by.join(", ")) {
                (true, by) => format!("allowed by {by}, for {direction} connections of {}", end.name),
                (false, by) if by.is_empty() => {
                    format!("{host} blocks {}, because it does not know whose address that is", end.address)
                }
                (false, by) => {
                    fixes.insert(format!("to allow it, {fix}"));
                    format!("refused by {by}, for {direction} connections of {}", end.name)
                }
            };
            is_refused |= !is_allowed;
            if !reasons.contains(&reason) {
                reasons.push(reason);
            }
        }
    }
    if reasons.is_empty() {
        reasons.push("the hosts enforce no label or policy for either endpoint".to_owned());
    }
    let status = match (is_refused, is_known) {
        (true, _) => Status::Refused,
        (false, true) => Status::Allowed,
        (false, false) => Status::Unknown,
    };

    let listeners =
        case.to.subnet.and_then(|host| replies.get(&host)?.as_ref().ok()?.listeners.get(index)?.as_ref());
    let complaint = listeners.map(|listeners| missing_listener(&case, listeners));
    let listening = complaint.as_ref().map(Option::is_none);
    reasons.extend(complaint.flatten());
    Verdict { case, status, listening, untraced: false, reasons, fixes }
}

/// Explains why no socket accepts the connection, given the addresses at which the server listens on the
/// port.
fn missing_listener(
    Connection { to, port, .. }: &Connection,
    listeners: &BTreeSet<IpAddr>,
) -> Option<String> {
    if accepts(listeners, to.address) {
        return None;
    }

    if listeners.is_empty() {
        return Some(format!(
            "no program in {} listens on port {port}: check the port, and the container's log",
            to.name
        ));
    }
    Some(format!(
        "{} listens on port {port} only at {}: make it listen at {}",
        to.name,
        english_list(listeners),
        Family::of(to.address).unspecified()
    ))
}

#[cfg(test)]
mod tests {
    use overlay_api::wire::mesh::reach::Reply;

    use super::*;
    use crate::{ping_mesh::fixtures::subnet, response::NoResponse};

    #[test]
    fn missing_reply_means_unknown_and_one_refusal_means_refused() {
        let end = |n| Endpoint {
            name: format!("c{n}"),
            address: subnet(n).first_host(),
            host: Some(format!("h{n}")),
            subnet: Some(subnet(n)),
        };
        let reply_with = |is_allowed| {
            let decision = Decision { side: Side::Ingress, is_allowed, by: vec!["a label".to_owned()] };
            Ok(Reply { decisions: vec![vec![decision]], ..Reply::default() })
        };
        let doubtful =
            reply_with(true).map(|reply| Reply { doubt: Some("no br_netfilter".to_owned()), ..reply });
        for (first, second, status) in [
            (reply_with(true), reply_with(true), Status::Allowed),
            (reply_with(true), Err(NoResponse::NoReply), Status::Unknown),
            (reply_with(true), doubtful, Status::Unknown),
            (reply_with(false), Err(NoResponse::NoReply), Status::Refused),
        ] {
            let port = Port { protocol: overlay_api::wire::mesh::reach::Protocol::Tcp, number: 80 };
            let case = Connection { from: end(1), to: end(2), port, fixes: Default::default() };
            let verdict = evaluate(case, 0, &Replies::from([(subnet(1), first), (subnet(2), second)]));
            assert_eq!(
                (verdict.status, verdict.fixes.len()),
                (status, usize::from(status == Status::Refused))
            );
        }
    }
}
