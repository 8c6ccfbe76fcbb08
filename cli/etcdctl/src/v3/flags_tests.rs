//! Tests that every command and flag of etcdctl 3.7 is recognized. An unsupported one must be recognized too,
//! so that its error can name an alternative.

use std::ffi::OsString;

use cli_common::command_line::parse;

use super::Etcdctl;

/// The flags that every command of etcdctl 3.7 accepts.
const GLOBAL_FLAGS: &str = "--auth-jwt-token=t --cacert=f --cert=f --command-timeout=1s --debug \
    --dial-timeout=1s --discovery-srv=d -d=d --discovery-srv-name=n --endpoints=a:1 --hex \
    --insecure-discovery --insecure-discovery=false --insecure-skip-tls-verify \
    --insecure-skip-tls-verify=true --insecure-transport --insecure-transport=false --keepalive-time=1s \
    --keepalive-timeout=1s --key=f --max-recv-bytes=1 --max-request-bytes=1 --password=p --user=u \
    --write-out=json -w=json";

/// The commands of etcdctl 3.7, each with its own flags.
const COMMANDS: &[(&str, &str)] = &[
    ("alarm disarm", ""),
    ("alarm list", ""),
    ("auth disable", ""),
    ("auth enable", ""),
    ("auth status", ""),
    ("check datascale", "--auto-compact --auto-defrag --load=s --prefix=p"),
    ("check perf", "--auto-compact --auto-defrag --load=s --prefix=p"),
    ("compaction 1", "--physical"),
    ("completion bash", ""),
    ("defrag", "--cluster"),
    ("del key end", "--from-key --prefix --prev-kv --range"),
    ("downgrade cancel", ""),
    ("downgrade enable 3.5", ""),
    ("downgrade validate 3.5", ""),
    ("elect name proposal", "--listen -l"),
    ("endpoint hashkv", "--cluster --rev=1"),
    ("endpoint health", "--cluster"),
    ("endpoint status", "--cluster"),
    (
        "get key end",
        "--consistency=s --count-only --from-key --keys-only --limit=1 --max-create-rev=1 --max-mod-rev=1 \
         --min-create-rev=1 --min-mod-rev=1 --order=ASCEND --prefix --print-value-only --rev=1 \
         --sort-by=KEY --stream",
    ),
    ("lease grant 1", ""),
    ("lease keep-alive 1", "--once"),
    ("lease list", ""),
    ("lease revoke 1", ""),
    ("lease timetolive 1", "--keys"),
    ("lock name", "--ttl=1"),
    (
        "make-mirror destination",
        "--dest-cacert=f --dest-cert=f --dest-insecure-transport --dest-key=f --dest-password=p \
         --dest-prefix=p --dest-user=u --max-txn-ops=1 --no-dest-prefix --prefix=p --rev=1",
    ),
    ("member add name", "--learner --peer-urls=u"),
    ("member list", "--consistency=s"),
    ("member promote 1", ""),
    ("member remove 1", ""),
    ("member update 1", "--peer-urls=u"),
    ("move-leader 1", ""),
    ("options", ""),
    ("put key value", "--ignore-lease --ignore-value --lease=1 --prev-kv"),
    ("role add name", ""),
    ("role delete name", ""),
    ("role get name", ""),
    ("role grant-permission name read key end", "--from-key --prefix"),
    ("role list", ""),
    ("role revoke-permission name key end", "--from-key --prefix"),
    ("snapshot save file", ""),
    ("txn", "--interactive -i"),
    ("user add name", "--interactive --interactive=false --new-user-password=p --no-password"),
    ("user delete name", ""),
    ("user get name", "--detail"),
    ("user grant-role name role", ""),
    ("user list", ""),
    ("user passwd name", "--interactive --interactive=false"),
    ("user revoke-role name role", ""),
    ("version", ""),
    ("watch key end", "--interactive -i --prefix --prev-kv --progress-notify --rev=1"),
];

#[test]
fn every_command_and_flag_of_etcdctl_3_7_is_recognized() {
    for (command, flags) in COMMANDS {
        let line = format!("etcdctl {command} {flags} {GLOBAL_FLAGS}");
        let argv: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        if let Err(error) = parse::<Etcdctl>(&argv) {
            panic!("{command}: {error}");
        }
    }
}
