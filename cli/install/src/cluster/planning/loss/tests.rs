use cli_protocol::projects::backups::{Contents, Order};
use serde_json::{Value, from_value, json};

use super::*;

const NOW_S: i64 = 100 * 3600;

/// Returns the loss of web3, which web4 replaces. web3 has `db` with its volume, and one of two replicas of
/// `web`.
fn loss(entry_hosts: &Value) -> Loss {
    let shop = json!({
        "services": {"db": {"replicas": {"web3": 1}}, "web": {"replicas": {"web2": 1, "web3": 1}}},
        "ledger": {"version": 1, "data": {
            "shop_data": {"current": {"web3": "1"}, "writers": {"db": [], "removed": []}},
            "shop_files": {"current": {"web2": "1"}},
        }},
        "domains": {"shop.test": [{"service": "web.shop", "port": 80}]},
    });
    let blog = json!({"services": {"web": {"replicas": {"web1": 1}}}});
    let ingress = json!({"services": {"proxy": {"replicas": entry_hosts}}});
    let deployments = json!({"shop": shop, "blog": blog, INGRESS: ingress});

    Loss {
        host: "web3".to_owned(),
        kind: Kind::Dead,
        was_store: false,
        successor: Successor { name: "web4".to_owned(), is_new: true, ..Successor::default() },
        survivors: ["web1", "web2"].map(str::to_owned).into(),
        registry: from_value(json!({"deployments": deployments})).unwrap(),
        backups: [(shop_name(), scheduled(&[], Ok(&[("web3", 71), ("web3", 95), ("web2", 99)])))].into(),
        scheduled: BTreeSet::new(),
        now_s: NOW_S,
    }
}

fn shop_name() -> Name {
    "shop".parse().unwrap()
}

/// Each snapshot is a host with an hour.
fn scheduled(excluded: &[&str], snapshots: Result<&[(&str, i64)], &str>) -> Backups {
    let schedule = Schedule {
        created_s: 0,
        times: ["2:30".parse().unwrap()].into(),
        retention: None,
        excluded: excluded.iter().map(|name| (*name).to_owned()).collect(),
        repository: "RESTIC_REPOSITORY=s3:a\nRESTIC_PASSWORD=b".parse().unwrap(),
    };
    let snapshot = |(host, hour): &(&str, i64)| Snapshot {
        id: String::new(),
        host: (*host).to_owned(),
        time_s: hour * 3600,
        order: Order::default(),
        contents: None,
        follows_s: None,
        is_partial: false,
    };
    let snapshots = snapshots.map(|all| all.iter().map(snapshot).collect()).map_err(str::to_owned);
    Backups::Scheduled(schedule, snapshots)
}

fn add_data(loss: &mut Loss, key: &str, record: Value) {
    let ledger = &mut loss.registry.deployments.get_mut("shop").unwrap().ledger;
    ledger.data.insert(key.into(), from_value(record).unwrap());
}

fn commands(loss: &Loss) -> Vec<String> {
    let text = loss.describe();
    let steps = text.lines().filter(|line| line.starts_with("  "));
    steps.flat_map(|line| line.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

#[track_caller]
fn assert_says(loss: &Loss, expected: &str) {
    let text = loss.describe();
    assert!(text.contains(expected), "{text}");
}

#[test]
fn plan_names_the_contents_and_the_way_back() {
    let mut loss = loss(&json!({"web3": 1}));
    loss.successor.restic_fix = Some("apt-get install restic".to_owned());
    add_data(&mut loss, "/srv/weft/shop/data/uploads", json!({"current": {"web3": "1"}}));
    add_data(&mut loss, "/srv/weft/shop/data/uploads/inner", json!({"current": {"web3": "1"}}));

    let expected = "web3 had
  services of shop: db, web
  data of shop: ./uploads, shop_data. Its newest backup is 5 h old
  the role of the only entry host, with the only key of its ACME account or internal CA
The secrets on web3 cannot be deleted. If somebody may read its disk, replace
  the passwords and keys in the variables and files of shop
  the password and the storage keys of the backups of shop. Pass the new ones to cli volume schedule shop \
--restic-env
  its certificates for shop.test. Have their CA revoke them
  if it has ever run replicas of blog, their passwords and keys
To bring the applications back when web3 has left, follow these steps.
  1. Install restic on web4. Run there as root: apt-get install restic
  2. Point the DNS records of shop.test, or your load balancer, to web4 only
  3. Serve the domains from web4: `cli ingress up web4 --ca CA`
  4. Restore the lost data of shop: `cli volume restore shop --missing --host web4`
  5. If an x-hosts in the Compose file of shop names web3, write web4 instead
  6. Deploy shop: `cli deploy DIR --host web4`
  7. When shop works, back it up from web4: `cli volume schedule shop`
";
    assert_says(&loss, expected);
    assert!(loss.describe_remaining_work().ends_with("follow the numbered steps below the plan now."));
}

#[test]
fn store_host_has_the_credentials_of_all_backups_and_a_running_host_deletes_them() {
    let mut loss = Loss { host: "web9".to_owned(), was_store: true, ..loss(&json!({"web1": 1, "web9": 1})) };
    loss.backups.clear();
    assert_eq!(loss.other_scheduled_projects(), [shop_name()]);
    assert!(!loss.describe().contains("the backups of shop"));

    loss.scheduled.insert(shop_name());
    for secret in ["the backups of shop", "cli ingress up --new-key"] {
        assert_says(&loss, secret);
        assert!(!loss.describe_remaining_work().contains(secret));
    }

    assert_eq!(loss.kept_secrets(), None);

    loss.kind = Kind::Running { ssh: "web9".to_owned() };
    assert_eq!(loss.describe_secrets(), "");
    add_data(&mut loss, "shop_old", json!({"current": {"web2": "1"}, "outdated": {"web9": "1"}}));
    assert_says(&loss, "The data of shop stays on web9");
    assert_eq!(loss.kept_secrets(), None);

    loss.host = "web2".to_owned();
    assert_says(&loss, "The containers of web in shop have no data on web2, so they are deleted");
    assert_eq!(loss.kept_secrets(), None);

    loss.host = "web3".to_owned();
    assert_says(&loss, "The containers of web in shop have no data on web3");
    assert_says(&loss, "shop: the variables in the containers of db and in /srv/weft/shop/revisions");
    assert_says(&loss, "the secret files in /srv/weft/shop/files");
    assert!(loss.kept_secrets().is_some());
}

#[test]
fn data_that_no_snapshot_has_is_given_up_in_the_deployment() {
    let mut loss = loss(&json!({"web1": 1}));
    add_data(&mut loss, "shop_cache", json!({"current": {"web3": "1"}, "writers": {"web": []}}));
    assert!(!loss.describe().contains("--accept-data"));

    let Some(Backups::Scheduled(_, Ok(snapshots))) = loss.backups.get_mut("shop") else { panic!("no list") };
    for snapshot in snapshots {
        snapshot.contents = Some(Contents { data: ["shop_data".to_owned()].into(), ..Contents::default() });
    }
    assert_says(&loss, "`cli volume restore shop --missing --host web4`");
    assert_says(&loss, "`cli deploy DIR --host web4 --accept-data web`");
}

#[test]
fn host_without_projects_gets_advice_only_about_former_secrets() {
    let mut loss = Loss { host: "web9".to_owned(), ..loss(&json!({"web1": 1})) };
    loss.successor.docker_fix = Some("apt-get install docker.io".to_owned());

    let expected = "The secrets on web9 cannot be deleted. If somebody may read its disk, replace
  if it has ever run replicas of blog and shop, their passwords and keys
  if it has ever been an entry host, the certificates that it has served
";
    assert_eq!(loss.describe(), expected);
    assert_eq!(loss.describe_remaining_work(), "");
    assert!(loss.projects_with_data().is_empty());
}

#[test]
fn age_is_never_guessed_and_no_command_discards_data_that_may_have_a_backup() {
    for (backups, fact, restore) in [
        (Backups::Unscheduled, "No host that responds has a backup schedule", "shop ARCHIVE --missing"),
        (Backups::Unknown("it is damaged".to_owned()), "not be read: it is damaged", "shop ARCHIVE"),
        (scheduled(&[], Err("no route")), "repository could not be read: no route", "shop --missing"),
        (scheduled(&[], Ok(&[("web2", 99)])), "has no backup from web3", "If an earlier host has saved"),
    ] {
        let loss = Loss { backups: [(shop_name(), backups)].into(), ..loss(&json!({})) };
        assert_says(&loss, fact);
        assert_says(&loss, restore);
        assert!(!commands(&loss).concat().contains("--accept-data"));
    }

    let loss = Loss { backups: BTreeMap::new(), ..loss(&json!({})) };
    assert_says(&loss, "because there is no backup, add --accept-data db\n");
}

#[test]
fn restore_needs_the_settings_if_the_lost_host_had_the_only_credentials() {
    let mut loss = loss(&json!({}));
    let Some(Backups::Scheduled(schedule, _)) = loss.backups.get_mut("shop") else { panic!("no schedule") };
    schedule.repository = schedule.repository.without_credentials();
    assert_says(&loss, "`cli volume restore shop --restic-env FILE --missing --host web4`");
}

#[test]
fn data_that_cannot_be_restored_is_accepted_empty() {
    let backups = [(shop_name(), scheduled(&["shop_data"], Ok(&[])))].into();
    let excluded = Loss { backups, ..loss(&json!({})) };
    assert_eq!(commands(&excluded), ["cli deploy DIR --host web4 --accept-data db"]);

    let mut replicated = loss(&json!({}));
    let record = json!({"current": {"web2": "1", "web3": "1"}, "writers": {"web": []}});
    add_data(&mut replicated, "shop_cache", record);
    assert_says(&replicated, "--missing --host web4 --exclude shop_cache`");
    assert_says(&replicated, "`cli deploy DIR --host web4 --accept-data web`");

    replicated.successor = Successor { name: "web1".to_owned(), ..Successor::default() };
    assert_says(&replicated, "`cli deploy DIR --host web1`");

    replicated.successor = Successor { name: "web3".to_owned(), is_new: true, ..Successor::default() };
    assert_says(&replicated, "--missing --host web3`");
    assert!(!replicated.describe().contains("x-hosts"));
}

#[test]
fn surviving_entry_host_keeps_the_ca() {
    let mut loss = loss(&json!({"web1": 1, "web3": 1, "gone": 1}));
    assert_eq!(commands(&loss)[0], "cli ingress up web1 web4");

    loss.successor = Successor { name: "web2".to_owned(), ..Successor::default() };
    assert_eq!(commands(&loss)[0], "cli ingress up web1");
}

#[test]
fn successor_without_docker_gets_it_first() {
    let mut loss = loss(&json!({}));
    loss.successor.docker_fix = Some("apt-get install docker.io".to_owned());

    assert_says(&loss, "1. Install Docker and Compose on web4");
    assert_eq!(commands(&loss)[0], "cli cluster up");
}

#[test]
fn host_that_works_is_emptied_first() {
    let loss = Loss {
        kind: Kind::Running { ssh: "root@web3".to_owned() },
        successor: Successor { name: "web2".to_owned(), ..Successor::default() },
        ..loss(&json!({"web3": 1}))
    };

    let expected =
        ["cli ingress up web2 web3", "cli ingress up web2", "cli deploy DIR", "cli cluster remove web3"];
    assert_eq!(commands(&loss), expected);
    assert_says(&loss, "set x-hosts to web2 for: db\n");
    assert!(loss.describe_remaining_work().starts_with("web3 still has its data"));
}

#[test]
fn new_cluster_gets_every_project_and_its_schedule() {
    let mut loss = Loss { kind: Kind::Store { up: "up".to_owned() }, ..loss(&json!({"web1": 1})) };
    let expected = [
        "cli cluster down --lost web3",
        "up",
        "cli ingress up web1",
        "cli deploy DIR",
        "cli volume restore shop --restic-env FILE --missing --host web4",
        "cli deploy DIR --host web4",
        "cli volume schedule shop --restic-env FILE --at 02:30 --keep-all",
    ];
    assert_eq!(commands(&loss), expected);

    loss.registry = Registry::default();
    assert_eq!(commands(&loss).last().unwrap(), "cli volume schedule PROJECT --restic-env FILE");
}
