//! Implements `member list|add|remove|update|promote` and `move-leader` through the v3 API, with the output
//! and errors of etcdctl 3.

use etcd_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest,
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use store_client::{peer_urls, without_login};

use super::{
    V3Session,
    error::V3CommandError,
    member_args::{AddArgs, IdArgs, MemberCommand, UpdateArgs},
    print::{Changed, PrintedMemberChange},
    requests,
};

impl V3Session<'_> {
    pub(super) async fn member(&mut self, command: MemberCommand) -> Result<(), V3CommandError> {
        let change = match command {
            MemberCommand::List(args) => {
                let linearizable = !requests::is_serializable(args.consistency.as_deref().unwrap_or("l"))?;
                let answer = self.client.member_list(MemberListRequest { linearizable }).await?;
                return self.print(&answer);
            }
            MemberCommand::Replace(args) => return self.replace(args).await,
            MemberCommand::Add(args) => self.add(args).await?,
            MemberCommand::Remove(args) => {
                let id = id(&args)?;
                let answer = self.client.member_remove(MemberRemoveRequest { id }).await?;
                PrintedMemberChange::new("removed from", id, answer.header, answer.members)
            }
            MemberCommand::Update(args) => self.update(&args).await?,
            MemberCommand::Promote(args) => {
                let id = id(&args)?;
                let answer = self.client.member_promote(MemberPromoteRequest { id }).await?;
                PrintedMemberChange::new("promoted in", id, answer.header, answer.members)
            }
        };
        self.print(&change)
    }

    /// Transfers leadership to another member. The current leader must be among the configured endpoints.
    pub(super) async fn move_leader(&mut self, args: &IdArgs) -> Result<(), V3CommandError> {
        let [id] = args.words.as_slice() else {
            return Err(V3CommandError::Arguments("move-leader command needs 1 argument".to_owned()));
        };
        let target_id = read_id(id)?;
        let client = &self.client;
        let query = |url| async move { (url, client.status(url).await) };
        let mut statuses: FuturesUnordered<_> =
            self.settings.client.endpoints.iter().map(String::as_str).map(query).collect();
        let mut failure = None;
        while let Some((url, status)) = statuses.next().await {
            let Ok(status) = status else {
                failure = status.err();
                continue;
            };
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                drop(statuses);
                let answer = self.client.move_leader(url, MoveLeaderRequest { target_id }).await?;
                let text = format!("Leadership transferred from {:x} to {target_id:x}", status.leader);
                return self.print(&Changed::new(text, answer.header));
            }
        }
        if let Some(error) = failure {
            return Err(error.into());
        }
        let endpoints = self.settings.endpoints.join(" ");
        Err(V3CommandError::Arguments(format!("no leader endpoint given at [{endpoints}]")))
    }

    async fn add(&self, args: AddArgs) -> Result<PrintedMemberChange, V3CommandError> {
        let name = match args.words.as_slice() {
            [] => return Err(V3CommandError::Arguments("member name not provided".to_owned())),
            [name] => name,
            words => {
                let urls = words.iter().filter(|word| word.to_lowercase().starts_with("http"));
                let hints = urls.map(|url| format!(", did you mean --peer-urls={}", without_login(url)));
                return Err(V3CommandError::Arguments(
                    ["too many arguments".to_owned()].into_iter().chain(hints).collect(),
                ));
            }
        };
        let urls_arg = require_peer_urls(args.peer_urls)?;
        let request = MemberAddRequest { peer_ur_ls: peer_urls(&urls_arg)?, is_learner: args.learner };
        let answer = self.client.member_add(request).await?;
        let member = answer.member.unwrap_or_default();
        let settings = vec![
            ("ETCD_NAME", name.clone()),
            ("ETCD_INITIAL_CLUSTER", initial_cluster(&answer.members, member.id, name)),
            ("ETCD_INITIAL_ADVERTISE_PEER_URLS", urls_arg.join(",")),
            ("ETCD_INITIAL_CLUSTER_STATE", "existing".to_owned()),
        ];
        let action = if args.learner { "added as learner to" } else { "added to" };
        let mut change = PrintedMemberChange::new(action, member.id, answer.header, answer.members);
        change.added = Some(member);
        change.settings = settings;
        Ok(change)
    }

    async fn update(&self, args: &UpdateArgs) -> Result<PrintedMemberChange, V3CommandError> {
        let id = parse_id(&args.words)?;
        let request =
            MemberUpdateRequest { id, peer_ur_ls: peer_urls(&require_peer_urls(args.peer_urls.clone())?)? };
        let answer = self.client.member_update(request).await?;
        Ok(PrintedMemberChange::new("updated in", id, answer.header, answer.members))
    }
}

/// Returns the peer URLs, or an error if none was given.
fn require_peer_urls(urls: Vec<String>) -> Result<Vec<String>, V3CommandError> {
    if urls.iter().all(String::is_empty) {
        return Err(V3CommandError::Arguments("member peer urls not provided".to_owned()));
    }
    Ok(urls)
}

fn id(args: &IdArgs) -> Result<u64, V3CommandError> {
    parse_id(&args.words)
}

/// Parses the single positional argument as a member ID.
fn parse_id(args: &[String]) -> Result<u64, V3CommandError> {
    let [text] = args else { return Err(V3CommandError::Arguments("member ID is not provided".to_owned())) };
    read_id(text).map_err(|error| {
        V3CommandError::Arguments(format!("bad member ID arg ({error}), expecting ID in Hex"))
    })
}

/// Parses a hexadecimal ID. The errors imitate Go's `strconv`, whose messages etcdctl prints.
fn read_id(text: &str) -> Result<u64, V3CommandError> {
    u64::from_str_radix(text, 16).map_err(|error| {
        let why = match error.kind() {
            std::num::IntErrorKind::PosOverflow => "value out of range",
            _ => "invalid syntax",
        };
        V3CommandError::Arguments(format!("strconv.ParseUint: parsing {text:?}: {why}"))
    })
}

/// Returns the value of `--initial-cluster` for a joining member. Its name is passed separately, because the
/// member list has no name for it until it starts.
pub(super) fn initial_cluster(members: &[Member], new: u64, name: &str) -> String {
    let urls = members.iter().flat_map(|member| {
        let name = if member.id == new { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    urls.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn member_id_must_be_a_single_hex_argument() {
        let parse = |args: &[&str]| {
            parse_id(&args.iter().map(ToString::to_string).collect::<Vec<_>>()).map_err(|e| e.to_string())
        };
        assert_eq!(parse(&["fd9073b56d4868cb"]).unwrap(), 0xfd90_73b5_6d48_68cb);
        for args in [&[][..], &["1", "2"]] {
            assert_eq!(parse(args).unwrap_err(), "member ID is not provided");
        }
        for (word, why) in [("zz", "invalid syntax"), ("1fd9073b56d4868cb", "value out of range")] {
            assert!(parse(&[word]).unwrap_err().contains(&format!("{word:?}: {why})")), "{word}");
        }
    }
}
