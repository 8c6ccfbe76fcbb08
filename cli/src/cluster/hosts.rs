//! The list of the cluster's hosts, `weft.hosts`: a line for each, such as `web1 192.168.31.63 store ssh=root@web1`. Pure.

use std::net::Ipv4Addr;

/// Stores of a cluster that is large enough.
const STORES: usize = 3;

/// A host of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    /// Its own name.
    pub(crate) name: String,
    /// The address of its interface to the other hosts.
    pub(crate) address: Ipv4Addr,
    /// Where the other hosts reach it instead, if it is behind 1:1 NAT.
    pub(crate) public: Option<Ipv4Addr>,
    /// Whether it has a member of the store.
    pub(crate) is_store: bool,
    /// What `ssh` is given.
    pub(crate) ssh: String,
}

impl Host {
    /// Where the other hosts reach it. Unlike `address`, no two hosts have the same.
    pub(crate) fn reached_at(&self) -> Ipv4Addr {
        self.public.unwrap_or(self.address)
    }

    /// Whether somebody who says `name` means this host.
    pub(super) fn is_called(&self, name: &str) -> bool {
        self.name == name || self.ssh == name || self.reached_at().to_string() == name
    }

    /// The one with the same name or address.
    pub(super) fn same_among<'a>(&self, hosts: &'a [Self]) -> Option<&'a Self> {
        hosts.iter().find(|other| other.name == self.name || other.reached_at() == self.reached_at())
    }
}

/// Reads the list.
///
/// # Errors
/// The line that is wrong, and why.
pub(super) fn parse(text: &str) -> Result<Vec<Host>, String> {
    let mut hosts: Vec<Host> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let host = host(line).map_err(|why| format!("line {number}: {why}"))?;
        if let Some(other) = host.same_among(&hosts) {
            return Err(format!(
                "line {number}: {} has the same name or address: remove one of the two lines",
                other.name
            ));
        }
        hosts.push(host);
    }
    Ok(hosts)
}

fn host(line: &str) -> Result<Host, String> {
    let mut words = line.split_whitespace();
    let (name, address) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let address = address.parse().map_err(|_| {
        format!("{address:?} is no IPv4 address; a line has a name and an address, as in `web1 192.168.31.63 store`")
    })?;
    let mut host =
        Host { name: name.to_owned(), address, public: None, is_store: false, ssh: address.to_string() };
    for word in words {
        match word.split_once('=') {
            None if word == "store" => host.is_store = true,
            // The list may come from a host, and must not give options to ssh.
            Some(("ssh", destination)) if !destination.is_empty() && !destination.starts_with('-') => {
                destination.clone_into(&mut host.ssh);
            }
            Some(("public", public)) => {
                host.public = Some(public.parse().map_err(|_| format!("{public:?} is no IPv4 address"))?);
            }
            _ => {
                return Err(format!(
                    "{word:?} is neither `store` nor `public=ADDRESS` nor `ssh=DESTINATION`"
                ));
            }
        }
    }
    Ok(host)
}

/// The hosts that are not in `listed`, but in most of the lists that hosts have: somebody else may have added them. One that was away for a
/// while may still have others, which are gone.
pub(super) fn unlisted(listed: &[Host], of_hosts: &[Vec<Host>]) -> Vec<Host> {
    let has = |list: &[Host], host: &Host| list.iter().any(|other| other.name == host.name);
    let mut found: Vec<Host> = Vec::new();
    for host in of_hosts.iter().flatten() {
        let lists = of_hosts.iter().filter(|list| has(list, host)).count();
        if lists * 2 > of_hosts.len() && !has(listed, host) && !has(&found, host) {
            found.push(host.clone());
        }
    }
    found
}

/// What to say if none of these hosts has this name.
pub(super) fn unknown(name: &str, hosts: &[Host]) -> String {
    let names: Vec<&str> = hosts.iter().map(|host| host.name.as_str()).collect();
    format!("no host of the cluster is called {name}. Its hosts: {}", names.join(", "))
}

/// Writes the list.
pub(super) fn print(hosts: &[Host]) -> String {
    let about = "# The hosts of this Weft cluster, for `cli cluster`: name, address, whether it has a store, and how ssh reaches it.\n";
    hosts.iter().fold(about.to_owned(), |text, host| text + &line(host))
}

/// The line of a host.
pub(super) fn line(Host { name, address, public, is_store, ssh }: &Host) -> String {
    let store = if *is_store { " store" } else { "" };
    let public = public.map_or(String::new(), |public| format!(" public={public}"));
    format!("{name} {address}{public}{store} ssh={ssh}\n")
}

/// Chooses where the store runs: on the first host, and on three if there are as many. A host that has one keeps it, and only those that
/// `can` have one get it.
pub(super) fn choose_stores(hosts: &mut [Host], can: impl Fn(&Host) -> bool) {
    let wanted = if hosts.len() < STORES { 1 } else { STORES };
    let mut missing = wanted.saturating_sub(hosts.iter().filter(|host| host.is_store).count());
    for host in hosts.iter_mut().filter(|host| !host.is_store && can(host)) {
        if missing == 0 {
            break;
        }
        host.is_store = true;
        missing -= 1;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_list_is_read_and_written() {
        let text =
            "# ours\n\nweb1 192.168.31.63 store ssh=root@web1\r\n  web2 192.168.31.65 public=203.0.113.5\n";
        let hosts = parse(text).unwrap();
        assert_eq!(hosts[0].ssh, "root@web1");
        assert!(hosts[0].is_store && !hosts[1].is_store);
        assert_eq!(hosts[1].ssh, "192.168.31.65");
        assert_eq!(parse(&print(&hosts)).unwrap(), hosts);
        for (text, why) in [
            ("web1", "line 1: \"\" is no IPv4 address"),
            ("a 10.0.0.1 stores", "line 1: \"stores\" is neither `store` nor"),
            ("a 10.0.0.1 ssh=-oProxyCommand=x", "line 1: \"ssh=-oProxyCommand=x\" is neither"),
            ("a 10.0.0.1\nb 10.0.0.1", "line 2: a has the same name or address"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(why), "{error}");
        }
    }

    #[test]
    fn a_list_that_is_out_of_date_is_completed() {
        let list = |text: &str| parse(&text.replace(';', "\n")).unwrap();
        let (old, new) = (list("a 10.0.0.1;b 10.0.0.2"), list("a 10.0.0.1;b 10.0.0.2;c 10.0.0.3"));
        assert_eq!(unlisted(&old, &[new.clone(), new.clone()]), new[2..]);
        assert_eq!(unlisted(&[], std::slice::from_ref(&new)), new);
        let gone = list("a 10.0.0.1;b 10.0.0.2;lost 10.0.0.9");
        assert_eq!(unlisted(&old, &[old.clone(), old.clone(), gone]), []);
    }

    #[test]
    fn three_hosts_have_a_store_if_there_are_three() {
        let list = |stores: &[bool]| -> Vec<Host> {
            let hosts = (1..).zip(stores);
            hosts
                .map(|(number, &is_store)| Host {
                    name: format!("web{number}"),
                    address: Ipv4Addr::new(10, 0, 0, number),
                    public: None,
                    is_store,
                    ssh: String::new(),
                })
                .collect()
        };
        for (before, after) in [
            (&[false][..], &[true][..]),
            (&[false, false], &[true, false]),
            (&[true, false, false], &[true, true, true]),
            (&[false, true, false, false], &[true, true, true, false]),
            (&[true, true, true, true, true], &[true, true, true, true, true]),
        ] {
            let mut hosts = list(before);
            choose_stores(&mut hosts, |host| host.name != "web9");
            assert_eq!(hosts, list(after));
        }
    }
}
