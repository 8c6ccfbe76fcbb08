//! The commands of `member` with their arguments: for both of etcdctl's modes, and for `cli`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Lists the members and marks the leader
    #[command(after_help = "\
Examples:
  cli member list --endpoints https://192.168.31.63:2379 --ca-file ca.pem
  cli member list -w table        as etcdctl 3 lists them: simple, fields, json or table

Exit codes: 0 listed; 1 no leader; 2 cannot connect")]
    List,
    /// Adds a member, and prints the settings to start it with
    #[command(after_help = "\
Examples:
  cli member add etcd04 https://192.168.31.67:2380
  cli member add etcd04 --peer-urls=https://192.168.31.67:2380 --learner -w json

A new member of Weft votes once it has caught up. One of etcd counts as a voter at once, so start it soon. With --learner it does not \
vote until you promote it.")]
    Add(AddArgs),
    /// Removes a member; its id cannot join again
    #[command(after_help = "Example:\n  cli member remove fd9073b56d4868cb")]
    Remove(IdArgs),
    /// Changes the URLs at which the other members reach a member
    #[command(after_help = "Example:\n  cli member update fd9073b56d4868cb https://192.168.31.68:2380")]
    Update(UpdateArgs),
    /// Makes a learner that has caught up a voting member
    #[command(after_help = "Example:\n  cli member promote fd9073b56d4868cb")]
    Promote(IdArgs),
    /// Removes a dead member, adds a new one, and prints the settings to start that with
    #[command(after_help = "\
Example:
  cli member replace etcd02 --peer-url https://192.168.31.67:2380 > store.env

The settings of the new member go to standard output, for its environment file. Nothing is changed if the dead member still answers, or \
if the others have no majority. If the command is interrupted, run it again.")]
    Replace(ReplaceArgs),
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// The new member's name, and its peer URL unless --peer-urls has it
    #[arg(value_name = "NAME [URL]")]
    pub(crate) words: Vec<String>,
    /// URLs at which the other members reach it, separated by commas
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) peer_urls: Vec<String>,
    /// Add it as a learner, which does not vote until it is promoted
    #[arg(long)]
    pub(crate) learner: bool,
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// The member's id, and its peer URLs, separated by commas, unless --peer-urls has them
    #[arg(value_name = "ID [URLS]")]
    pub(crate) words: Vec<String>,
    /// URLs at which the other members reach it, separated by commas
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) peer_urls: Vec<String>,
}

/// The argument of `member remove` and `promote`.
#[derive(Debug, Args)]
pub struct IdArgs {
    /// The member's id, in hexadecimal
    #[arg(value_name = "ID")]
    pub(crate) words: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// The dead member's id or name
    #[arg(value_name = "OLD")]
    pub(super) old: String,
    /// URLs at which the other members reach the new one, separated by commas
    #[arg(long, value_name = "URL", alias = "peer-urls", value_delimiter = ',', required = true)]
    pub(super) peer_url: Vec<String>,
    /// The new member's name [default: the dead one's]
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<String>,
}
