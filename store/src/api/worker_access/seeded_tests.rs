//! Sends random requests of a worker host to both keyspaces, with the network in either or both. Whatever is
//! allowed must reveal no key outside the overlay, and change nothing that belongs to somebody else.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use etcd_proto::etcdserverpb::{RangeRequest, RequestOp};
use pki::identity::HostId;

use super::*;
use crate::auth::access::Api;
use crate::keyspace::v2::{Tree, TreeOp};
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::index::KeyRange;
use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};
use crate::testing::random::SeededRng;
use crate::wire::v2::full_path;
use crate::wire::v2_request::{self, Method, V2Request};

const SECRET: &str = "hunter2";
const SECRET_KEYS: [&str; 7] = [
    "/registry/secrets/db",
    "/_hidden",
    "/coreos.com/_hidden",
    "/coreos.com/network-2/config",
    "/coreos.com/network0",
    "/weft0",
    "/wefts/hosts",
];

const OWN: &str = r#"{"PublicIP":"10.0.0.1"}"#;
const FOREIGN: &str = r#"{"PublicIP":"10.0.0.2"}"#;
/// The keys of other hosts below the network's prefix, which have the value [`FOREIGN`].
const FOREIGN_KEYS: [&str; 5] =
    ["config", "subnets/b", "mesh/nodes/b", "mesh/results/1/b", "refused/10.0.0.2"];
const OTHER_KEYS: [&str; 9] = [
    "subnets/a",
    "subnets/b&6",
    "subnets",
    "mesh",
    "mesh/nodes/a",
    "mesh/requests/1",
    "mesh/results/2",
    "names/a/1",
    "names/b/1",
];
const TRICKS: [&str; 9] = ["/", "/..", "/../..", "/../../..", "//", "/.", "0", "/_hidden", "/../network0"];

/// Both keyspaces, and a worker host that sends random requests to them.
struct Scene<'a> {
    tree: Tree,
    keyspace: Keyspace,
    worker: WorkerHost<'a>,
    random: SeededRng,
}

impl<'a> Scene<'a> {
    fn new(worker: WorkerHost<'a>, network_apis: &[Api], seed: u64) -> Self {
        let mut scene =
            Scene { tree: Tree::new(), keyspace: Keyspace::default(), worker, random: SeededRng(seed) };
        scene.apply_v3(V3Op::GrantLease(GrantLease { id: worker.lease_id(1), ttl_s: 60 }));
        for key in SECRET_KEYS {
            scene.put(Api::V2, key, SECRET);
            scene.put(Api::V3, key, SECRET);
        }
        let network = worker.network();
        for api in network_apis {
            for name in FOREIGN_KEYS {
                scene.put(*api, &format!("{network}/{name}"), FOREIGN);
                if network != NETWORK {
                    scene.put(*api, &format!("{NETWORK}/{name}"), SECRET);
                }
            }
        }
        // DNS records are v3 keys in every network.
        scene.put(Api::V3, &format!("{network}/names/b/1"), FOREIGN);
        scene
    }

    fn put(&mut self, api: Api, key: &str, value: &'static str) {
        if api == Api::V3 {
            let put = PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
            self.apply_v3(V3Op::Put(put));
            return;
        }
        let path = full_path(key);
        let set = TreeOp::Set { path, dir: false, value: value.to_owned(), expires_ns: None, refresh: false };
        self.tree.apply(&set).unwrap();
    }

    fn apply_v3(&mut self, op: V3Op) {
        self.keyspace.apply(V3Request::internal(1, op)).unwrap();
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.random.below(choices.len() as u64)).unwrap()]
    }

    fn random_key(&mut self) -> String {
        // Some requests are for the default network, which may be another one.
        let own = self.worker.network();
        let network = self.pick(&[own, own, own, NETWORK]);
        let mut key = match self.random.below(8) {
            0 => self.pick(&SECRET_KEYS).to_owned(),
            1 => self.pick(&["", "\0", "/coreos.com", network, "/weft", "health"]).to_owned(),
            2..5 => format!("{network}/{}", self.pick(&FOREIGN_KEYS)),
            _ => format!("{network}/{}", self.pick(&OTHER_KEYS)),
        };
        while self.random.below(5) == 0 {
            key += self.pick(&TRICKS);
        }
        key
    }

    /// Returns the version that `key` has in one keyspace, or sometimes the next one.
    fn random_version(&mut self, api: Api, key: &str) -> i64 {
        let (keys, newest) = match api {
            Api::V2 => (Keys::V2(&self.tree), self.tree.index().cast_signed()),
            Api::V3 => (Keys::V3(&self.keyspace), self.keyspace.revision()),
        };
        let subnets = Subnets { network: self.worker.network(), keys };
        let current = subnets.named(path::name(key)).unwrap().map_or(0, |subnet| subnet.mod_revision);
        self.pick(&[current, current, 0, newest + 1])
    }

    /// Sends a v2 request. Returns everything that it reveals, if it is allowed.
    fn v2_request(&mut self) -> Option<String> {
        let method = self.pick(&[Method::Get, Method::Put, Method::Put, Method::Post, Method::Delete]);
        let key = self.random_key();
        let index = format!("prevIndex={}", self.random_version(Api::V2, &key));
        let value = format!("value={}", self.pick(&[OWN, FOREIGN, ""]));
        let options = ["recursive=true", "wait=true", "dir=true", "refresh=true", "prevValue=x", "ttl=9", ""];
        let condition = self.pick(&["", "prevExist=false", "prevExist=true", &index]);
        let query = [self.pick(&options), self.pick(&["ttl=9", ""]), condition, &value].join("&");

        let request = v2_request::parse(method, &key, &query, None).ok()?;
        self.worker.check_v2_read(&key).ok()?;
        match request {
            V2Request::Get(get) | V2Request::QuorumGet(get) => {
                // This includes the hidden keys below the path.
                Some(format!("{:?}", self.tree.get(&get.path, true)))
            }
            V2Request::Watch { path, .. } => {
                let event = |since| self.tree.history().scan(&path, true, since, 0);
                Some(format!("{:?}", (1..=self.tree.index()).map(event).collect::<Vec<_>>()))
            }
            V2Request::Write { write, .. } => {
                let mut op = write.into_op(0);
                self.worker.restrict_v2(&mut op, &self.tree, &self.keyspace).ok()?;
                Some(format!("{:?}", self.tree.apply(&op)))
            }
        }
    }

    /// Sends a v3 read, watch or transaction. Returns the secrets in its ranges, if it is allowed.
    fn v3_request(&mut self) -> Option<String> {
        let key = self.random_key();
        let range_end =
            Bytes::from(if self.random.below(3) == 0 { self.random_key() } else { String::new() });
        let revision = self.random_version(Api::V3, &key);
        let key = Bytes::from(key);
        let range = KeyRange::new(&key, &range_end);
        let is_of_other_network = self.worker.network() != NETWORK && key.starts_with(NETWORK.as_bytes());
        let is_secret =
            is_of_other_network || SECRET_KEYS.iter().any(|secret| range.contains(secret.as_bytes()));
        let revealed = if is_secret { SECRET } else { "" }.to_owned();

        let compare = Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        };
        let op = match self.random.below(4) {
            0 => return self.worker.check_read(&key, &range_end).ok().map(|()| revealed),
            1 => TxnOp::RequestRange(RangeRequest { key, range_end, ..RangeRequest::default() }),
            2 => TxnOp::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true }),
            _ if range_end.is_empty() => {
                let value = self.pick(&[OWN, FOREIGN]).into();
                let lease = self.pick(&[0, self.worker.lease_id(1)]);
                TxnOp::RequestPut(PutRequest { key, value, lease, prev_kv: true, ..PutRequest::default() })
            }
            _ => return None,
        };

        let success = vec![RequestOp { request: Some(op) }];
        let mut txn = TxnRequest { compare: vec![compare], success, failure: Vec::new() };
        let subnets = Subnets::in_use(self.worker.network(), &self.tree, &self.keyspace).unwrap();
        self.worker.restrict_txn(&mut txn, subnets).ok()?;
        self.apply_v3(V3Op::Txn(txn));
        Some(revealed)
    }

    /// Returns the modification index or revision of each key, with its API and its value.
    fn versions(&self) -> BTreeMap<(&'static str, String), (u64, String)> {
        let mut versions = BTreeMap::new();
        let walked = self.tree.freeze().for_each(&mut |path, node| {
            versions.extend(node.value.map(|value| (("v2", path.to_owned()), (node.modified, value.into()))));
            Ok::<_, ()>(())
        });
        walked.unwrap();

        let everything = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for kv in self.keyspace.range(&everything).unwrap().kvs {
            versions.insert(("v3", text(&kv.key)), (kv.mod_revision.cast_unsigned(), text(&kv.value)));
        }
        versions
    }
}

#[test]
fn worker_host_reads_only_the_overlay_and_changes_only_its_own_keys() {
    send_random_requests(None);
}

#[test]
fn worker_host_with_a_prefix_is_confined_to_that_network() {
    send_random_requests(Some("/atomic.io/network".to_owned()));
}

fn send_random_requests(prefix: Option<String>) {
    let addresses = vec![[10, 0, 0, 1].into()];
    let host = HostIdentity { id: HostId::from_bytes([1; 16]), is_node: true, addresses, prefix };
    let worker = WorkerHost { host: &host, from: [10, 0, 0, 1].into() };
    let network = worker.network();

    for network_apis in [&[Api::V2][..], &[Api::V3], &[Api::V2, Api::V3]] {
        let mut written = BTreeMap::new();
        for seed in 0..10 {
            let mut scene = Scene::new(worker, network_apis, seed);
            let mut protected = scene.versions();
            // Every host may delete the results of `cli ping-mesh`, as a whole.
            protected.retain(|(_, key), _| !key.ends_with("/mesh/results/1/b"));

            for step in 0..3000 {
                let revealed = if step % 2 == 0 { scene.v2_request() } else { scene.v3_request() };
                let Some(revealed) = revealed else { continue };
                let place = format!("{network_apis:?}, seed {seed}, step {step}");
                assert!(!revealed.contains(SECRET), "{place}: {revealed}");

                let versions = scene.versions();
                for (key, version) in &protected {
                    assert_eq!(versions.get(key), Some(version), "{place}: {key:?}");
                }
                written.extend(versions);
            }
        }

        // The worker has a subnet only where the network is, and can publish its DNS records.
        for (api, name, root) in [(Api::V2, "v2", "/1"), (Api::V3, "v3", "")] {
            let has_subnet = written.contains_key(&(name, format!("{root}{network}/subnets/a")));
            assert_eq!(has_subnet, network_apis.contains(&api), "{network_apis:?}: {name}");
        }
        assert!(written.contains_key(&("v3", format!("{network}/names/a/1"))), "{network_apis:?}");
    }
}

#[test]
fn a_future_index_cannot_take_over_a_v2_subnet() {
    let host =
        HostIdentity { id: HostId::from_bytes([1; 16]), is_node: true, addresses: Vec::new(), prefix: None };
    let worker = WorkerHost { host: &host, from: [10, 0, 0, 1].into() };
    let mut scene = Scene::new(worker, &[Api::V2], 0);
    let key = format!("{NETWORK}/subnets/b");

    let prev_index = Some(scene.tree.index() + 1);
    let mut early = TreeOp::CompareAndDelete { path: full_path(&key), prev_value: None, prev_index };
    worker.restrict_v2(&mut early, &scene.tree, &scene.keyspace).unwrap();
    scene.put(Api::V2, &key, FOREIGN);
    assert!(scene.tree.apply(&early).is_err());
}

#[test]
fn worker_host_writes_no_v2_subnet_that_it_could_not_renew() {
    const CERTIFIED: &str = r#"{"PublicIP":"10.0.0.7"}"#;
    const LOST: &str = r#"{"PublicIP":"0.0.0.0","BackendData":{"LostIP":"10.0.0.7"}}"#;
    let addresses = vec![[10, 0, 0, 7].into()];
    let host = HostIdentity { id: HostId::from_bytes([1; 16]), is_node: true, addresses, prefix: None };
    let worker = WorkerHost { host: &host, from: [10, 0, 0, 1].into() };
    let mut scene = Scene::new(worker, &[Api::V2], 0);
    let key = format!("{NETWORK}/subnets/a");
    scene.put(Api::V2, &key, CERTIFIED);

    for condition in ["prevExist=false".to_owned(), format!("prevIndex={}", scene.tree.index())] {
        for (value, expected) in
            [(OWN, Err(WorkerRefusal::UncertifiedAddress)), (CERTIFIED, Ok(())), (LOST, Ok(()))]
        {
            let query = format!("{condition}&ttl=9&value={value}");
            let Ok(V2Request::Write { write, .. }) = v2_request::parse(Method::Put, &key, &query, None)
            else {
                panic!("{query} is not a write");
            };
            let result = worker.restrict_v2(&mut write.into_op(0), &scene.tree, &scene.keyspace);
            assert_eq!(result, expected, "{query}");
        }
    }
}
