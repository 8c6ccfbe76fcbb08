//! Tests of the v2 tree. They check each of etcd's rules, and compare the tree with a simple map over random
//! operations.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::sync::Mutex;

use proptest::prelude::*;

use super::watch::WatchRequest;
use super::*;

fn set(path: &str, value: &str) -> TreeOp {
    TreeOp::Set { path: path.into(), dir: false, value: value.into(), expires_ns: None, refresh: false }
}

fn mkdir(path: &str) -> TreeOp {
    TreeOp::Set { path: path.into(), dir: true, value: String::new(), expires_ns: None, refresh: false }
}

fn delete(path: &str, dir: bool, recursive: bool) -> TreeOp {
    TreeOp::Delete { path: path.into(), dir, recursive }
}

fn swap(path: &str, prev_value: Option<&str>, prev_index: Option<u64>) -> TreeOp {
    TreeOp::CompareAndSwap {
        path: path.into(),
        prev_value: prev_value.map(Into::into),
        prev_index,
        value: "new".into(),
        expires_ns: None,
        refresh: false,
    }
}

/// Returns the node at `path` with the children that a response would list.
fn view_of(tree: &Tree, path: &str, recursive: bool) -> NodeView {
    fn view(at: &str, listed: ListedNode<'_>) -> NodeView {
        let mut node = listed.node.view(at);
        // A loop uses less stack per level than `collect`, even in unoptimised builds.
        for (name, child) in listed.children() {
            node.nodes.push(view(&path::join(at, name), child));
        }
        node
    }
    let node = tree.get(path, recursive).unwrap();
    view(node.path(), node.listing())
}

/// Applies an operation that must fail, and returns the error's code and cause.
fn failure(tree: &mut Tree, op: &TreeOp) -> (u32, String) {
    let before = (tree.index(), tree.stored_nodes());
    let error = tree.apply(op).unwrap_err();
    assert_eq!((tree.index(), tree.stored_nodes()), before, "a failed operation must change nothing");
    assert_eq!(error.index, tree.index());
    (error.code.number(), error.cause)
}

#[test]
fn parents_are_created_with_the_same_index_and_without_events() {
    let mut tree = Tree::new();
    let event = tree.apply(&set("/1/a/b/c", "1")).unwrap().event;
    assert_eq!((event.index(), tree.index()), (1, 1));
    let parent = view_of(&tree, "/1/a/b", false);
    assert!(parent.dir && parent.created == 1 && parent.modified == 1);
    assert_eq!(tree.history().iter().count(), 1);
}

#[test]
fn set_resets_the_creation_and_update_keeps_it() {
    let mut tree = Tree::new();
    tree.apply(&set("/1/a", "1")).unwrap();
    let again = tree.apply(&set("/1/a", "2")).unwrap().event;
    assert_eq!((again.node.created, again.prev.as_ref().unwrap().value.as_deref()), (2, Some("1")));
    assert!(!again.is_creation());
    let update = TreeOp::Update { path: "/1/a".into(), value: "3".into(), expires_ns: None, refresh: false };
    let updated = tree.apply(&update).unwrap().event;
    assert_eq!((updated.node.created, updated.node.modified), (2, 3));
    let swapped = tree.apply(&swap("/1/a", Some("3"), Some(3))).unwrap().event;
    assert_eq!((swapped.node.created, swapped.action), (2, Action::CompareAndSwap));
}

#[test]
fn errors_have_etcds_code_and_cause() {
    let mut tree = Tree::new();
    tree.apply(&set("/1/f", "v")).unwrap();
    tree.apply(&set("/1/d/x", "v")).unwrap();
    let create = |path: &str| TreeOp::Create {
        path: path.into(),
        dir: false,
        value: String::new(),
        expires_ns: None,
        in_order: false,
    };
    let update = |path: &str, value: &str| TreeOp::Update {
        path: path.into(),
        value: value.into(),
        expires_ns: None,
        refresh: false,
    };
    let refresh = TreeOp::Set {
        path: "/1/no".into(),
        dir: false,
        value: String::new(),
        expires_ns: Some(1),
        refresh: true,
    };
    let compare_and_delete =
        TreeOp::CompareAndDelete { path: "/1".into(), prev_value: Some("x".into()), prev_index: None };
    for (op, want) in [
        (set("/1/f/below", ""), (104, "/1/f")),
        (set("/1/d", ""), (102, "/1/d")),
        (mkdir("/1/d"), (102, "/1/d")),
        (set("/1", ""), (107, "/")),
        (create("/1/f"), (105, "/1/f")),
        (create("/1/d"), (105, "/1/d")),
        (create("/1"), (107, "/")),
        (update("/1/no/such", ""), (100, "/1/no")),
        (update("/1/d", "value"), (102, "/1/d")),
        (delete("/1/d", false, false), (102, "/1/d")),
        (delete("/1/d", true, false), (108, "/1/d")),
        (delete("/1", true, true), (107, "/")),
        (delete("/1/f/x", false, false), (104, "/1/f")),
        (swap("/1/d", Some("x"), None), (102, "/1/d")),
        (swap("/1/f", Some("q"), None), (101, "[q != v]")),
        (swap("/1/f", None, Some(10)), (101, "[10 != 1]")),
        (swap("/1/f", Some("q"), Some(10)), (101, "[q != v] [10 != 1]")),
        (swap("/1/no", Some("q"), None), (100, "/1/no")),
        (refresh, (100, "/1/no")),
        (compare_and_delete, (102, "/1")),
    ] {
        let (code, cause) = failure(&mut tree, &op);
        assert_eq!((code, cause.as_str()), want, "{op:?}");
    }
    assert_eq!(tree.get("/1/d/y/z", false).unwrap_err().cause, "/1/d/y");
    assert_eq!(tree.get("/1/f/y", false).unwrap_err().code, TreeErrorCode::NotADirectory);
}

#[test]
fn a_file_can_become_a_directory_and_in_order_keys_have_twenty_digits() {
    let mut tree = Tree::new();
    tree.apply(&set("/1/a", "1")).unwrap();
    let event = tree.apply(&mkdir("/1/a")).unwrap().event;
    assert_eq!(event.prev.as_ref().unwrap().value.as_deref(), Some("1"));
    let queue = TreeOp::Create {
        path: "/1/q".into(),
        dir: false,
        value: "v".into(),
        expires_ns: None,
        in_order: true,
    };
    assert_eq!(&*tree.apply(&queue).unwrap().event.node.path, "/1/q/00000000000000000003");
    let root = TreeOp::Create {
        path: "/1".into(),
        dir: true,
        value: String::new(),
        expires_ns: None,
        in_order: true,
    };
    assert_eq!(&*tree.apply(&root).unwrap().event.node.path, "/1/00000000000000000004");
}

#[test]
fn directory_update_reports_a_new_index_but_keeps_the_old_one() {
    let mut tree = Tree::new();
    tree.apply(&mkdir("/1/d")).unwrap();
    let update =
        TreeOp::Update { path: "/1/d".into(), value: String::new(), expires_ns: Some(9), refresh: false };
    assert_eq!(tree.apply(&update).unwrap().event.node.modified, 2);
    assert_eq!(view_of(&tree, "/1/d", false).modified, 1);
    assert!(tree.next_expiry().is_some());
}

/// Returns an operation that sets an empty node which expires at `at`.
fn set_expiring(path: &str, dir: bool, at: i64) -> TreeOp {
    TreeOp::Set { path: path.into(), dir, value: String::new(), expires_ns: Some(at), refresh: false }
}

#[test]
fn nodes_expire_in_time_order_and_a_directory_in_one_event() {
    let mut tree = Tree::new();
    tree.apply(&set_expiring("/1/d", true, 30)).unwrap();
    tree.apply(&set_expiring("/1/d/x", false, 40)).unwrap();
    tree.apply(&set_expiring("/1/late", false, 50)).unwrap();
    tree.apply(&set_expiring("/1/early", false, 20)).unwrap();
    assert_eq!(tree.next_expiry(), Some(20));
    assert!(tree.expire(19, usize::MAX).is_empty());
    let expired: Vec<_> = tree.expire(45, usize::MAX).iter().map(|o| o.event.node.path.to_string()).collect();
    assert_eq!(expired, ["/1/early", "/1/d"]);
    assert_eq!(tree.index(), 6);
    tree.apply(&set("/1/late", "stays")).unwrap();
    assert!(tree.next_expiry().is_none() && tree.expire(i64::MAX, usize::MAX).is_empty());
    assert_eq!(tree.next_expiry(), None);
}

#[test]
fn expiry_stops_at_the_limit_but_removes_a_directory_whole() {
    let mut tree = Tree::new();
    tree.apply(&set_expiring("/1/d", true, 12)).unwrap();
    (0..5).for_each(|n| drop(tree.apply(&set(&format!("/1/d/{n}"), "x")).unwrap()));
    for (name, at) in [("a", 11), ("b", 13), ("c", 14), ("e", 20)] {
        tree.apply(&set_expiring(&format!("/1/{name}"), false, at)).unwrap();
    }
    let mut expire_batch = || -> Vec<String> {
        tree.expire(15, 2).iter().map(|outcome| outcome.event.node.path.to_string()).collect()
    };
    assert_eq!(expire_batch(), ["/1/a", "/1/d"]);
    assert_eq!(expire_batch(), ["/1/b", "/1/c"]);
    assert_eq!(expire_batch(), [""; 0]);
    assert_eq!(tree.next_expiry(), Some(20));
}

#[test]
fn hidden_nodes_are_left_out_of_listings_but_can_be_read() {
    let mut tree = Tree::new();
    tree.apply(&set("/1/_h/x", "1")).unwrap();
    tree.apply(&set("/1/d/_y", "1")).unwrap();
    assert_eq!(view_of(&tree, "/1", true).nodes.len(), 1);
    assert!(view_of(&tree, "/1", true).nodes[0].nodes.is_empty());
    assert_eq!(view_of(&tree, "/1/_h", false).nodes.len(), 1);
    assert_eq!(
        tree.get("/1", true).unwrap().listing().entries(),
        2,
        "the count must include the hidden node"
    );
}

#[test]
fn a_frozen_node_does_not_change_with_the_tree() {
    let mut tree = Tree::new();
    tree.apply(&set("/1/d/a", "1")).unwrap();
    let before = tree.get("/1/d", true).unwrap();
    tree.apply(&set("/1/d/a", "2")).unwrap();
    tree.apply(&set("/1/d/b", "3")).unwrap();
    let values = |node: &FrozenNode| -> Vec<String> {
        node.listing()
            .children()
            .map(|(name, child)| format!("{name}={}", child.node.value().unwrap()))
            .collect()
    };
    assert_eq!(values(&before), ["a=1"]);
    assert_eq!(values(&tree.get("/1/d", true).unwrap()), ["a=2", "b=3"]);
    tree.apply(&delete("/1/d", true, true)).unwrap();
    assert_eq!(values(&before), ["a=1"]);
}

/// Collects the indexes of its events, up to a limit.
struct IndexCollector<'a>(&'a Mutex<Vec<u64>>, usize);

impl EventSink for IndexCollector<'_> {
    fn deliver(&self, event: &std::sync::Arc<Event>) -> bool {
        let mut seen = self.0.lock().unwrap();
        seen.push(event.index());
        seen.len() < self.1
    }
}

#[test]
fn watchers_get_each_matching_event_once() {
    let mut tree = Tree::new();
    let mut hub = Hub::default();
    let logs: Vec<Mutex<Vec<u64>>> = (0..7).map(|_| Mutex::default()).collect();
    let watch =
        |path: &str, recursive, stream, since| WatchRequest { path: path.into(), recursive, stream, since };
    for (log, request) in logs.iter().zip([
        watch("/1", true, true, 0),
        watch("/1/d", false, true, 0),
        watch("/1/d/x", false, true, 0),
        watch("/1/d/_h", true, true, 0),
        watch("/1/d/x", false, false, 0),
        watch("/1", true, true, 4),
        watch("/", true, true, 0),
    ]) {
        hub.add(request, IndexCollector(log, 100));
    }
    for op in [
        set("/1/d/x", "1"),  // 1
        set("/1/d/_h", "1"), // 2: hidden from watchers of its ancestors
        TreeOp::Set {
            path: "/1/d/x".into(),
            dir: false,
            value: String::new(),
            expires_ns: Some(1),
            refresh: true,
        }, // 3
        set("/1/d/x", "2"),  // 4
        delete("/1/d", true, true), // 5: all watchers below get the event
    ] {
        hub.notify(&tree.apply(&op).unwrap());
    }
    let seen: Vec<Vec<u64>> = logs.iter().map(|log| log.lock().unwrap().clone()).collect();
    assert_eq!(seen, [vec![1, 4, 5], vec![5], vec![1, 4, 5], vec![2, 5], vec![1], vec![4, 5], vec![1, 4, 5]]);
    assert_eq!(hub.len(), 6, "the one-shot watcher must be removed");
}

#[test]
fn a_watcher_that_cannot_keep_up_is_dropped() {
    let mut tree = Tree::new();
    let mut hub = Hub::default();
    let log = Mutex::default();
    let request = WatchRequest { path: "/1".into(), recursive: true, stream: true, since: 0 };
    hub.add(request, IndexCollector(&log, 2));
    for n in 0..5 {
        hub.notify(&tree.apply(&set("/1/a", &n.to_string())).unwrap());
    }
    assert_eq!((log.lock().unwrap().len(), hub.len()), (2, 0));
}

#[test]
fn the_history_returns_events_from_any_index_that_it_keeps() {
    let mut tree = Tree::new();
    for n in 0..HISTORY_EVENTS + 5 {
        tree.apply(&set(&format!("/1/k{}", n % 10), "v")).unwrap();
    }
    let index = tree.index();
    let history = tree.history();
    let cleared = history.scan("/1/k0", false, 5, index).unwrap_err();
    assert_eq!(
        (cleared.code.number(), cleared.cause.as_str()),
        (401, "the requested history has been cleared [6/5]")
    );
    assert_eq!(history.scan("/1/k5", false, 6, index).unwrap().unwrap().index(), 6);
    assert_eq!(history.scan("/1/k5", false, 7, index).unwrap().unwrap().index(), 16);
    assert!(history.scan("/1/other", false, 6, index).unwrap().is_none());
    assert!(history.scan("/1/k5", false, index + 1, index).unwrap().is_none());
}

#[derive(Debug, Clone)]
enum TreeStep {
    Op(TreeOp),
    Expire(i64),
}

fn path() -> impl Strategy<Value = String> {
    proptest::collection::vec(prop_oneof!["[ab]", "_h"], 1..4)
        .prop_map(|names| format!("/1/{}", names.join("/")))
}

fn step() -> impl Strategy<Value = TreeStep> {
    let time = || proptest::option::of(0i64..20);
    let op = prop_oneof![
        (path(), any::<bool>(), "[xy]", time(), any::<bool>()).prop_map(
            |(path, dir, value, expires_ns, refresh)| {
                TreeOp::Set { path, dir: dir && !refresh, value, expires_ns, refresh }
            }
        ),
        (path(), any::<bool>(), time(), any::<bool>()).prop_map(|(path, dir, expires_ns, in_order)| {
            TreeOp::Create { path, dir, value: "c".into(), expires_ns, in_order }
        }),
        (path(), "[xy]?", time()).prop_map(|(path, value, expires_ns)| TreeOp::Update {
            path,
            value,
            expires_ns,
            refresh: false
        }),
        (path(), proptest::option::of("[xy]"), time()).prop_map(|(path, prev_value, expires_ns)| {
            TreeOp::CompareAndSwap {
                path,
                prev_value,
                prev_index: None,
                value: "s".into(),
                expires_ns,
                refresh: false,
            }
        }),
        (path(), any::<bool>(), any::<bool>()).prop_map(|(path, dir, recursive)| TreeOp::Delete {
            path,
            dir,
            recursive
        }),
        (path(), "[xy]").prop_map(|(path, value)| {
            TreeOp::CompareAndDelete { path, prev_value: Some(value), prev_index: None }
        }),
    ];
    prop_oneof![9 => op.prop_map(TreeStep::Op), 1 => (0i64..20).prop_map(TreeStep::Expire)]
}

/// The reference model: maps each path to its value (`None` for a directory) and its expiry time.
type TreeModel = BTreeMap<String, (Option<String>, Option<i64>)>;

fn below(model: &TreeModel, path: &str) -> Vec<String> {
    model.keys().filter(|key| key.starts_with(&format!("{path}/"))).cloned().collect()
}

/// Applies an event to the model, using only what a watcher would see.
fn replay(model: &mut TreeModel, event: &Event) {
    let key = &event.node.path;
    match event.action {
        Action::Delete | Action::CompareAndDelete | Action::Expire => {
            for child in below(model, key) {
                model.remove(&child);
            }
            model.remove(&**key);
        }
        Action::Get => {}
        Action::Set | Action::Create | Action::Update | Action::CompareAndSwap => {
            for (end, _) in path::components(path::parent(key)).skip(1) {
                model.entry(key[..end].to_owned()).or_insert((None, None));
            }
            let value = event.node.value.as_deref().map(str::to_owned);
            model.insert(key.to_string(), (value, event.node.expires_ns));
        }
    }
}

fn flatten(tree: &Tree) -> TreeModel {
    let nodes = tree.stored_nodes().into_iter();
    nodes
        .filter(|(path, _)| path.starts_with("/1/"))
        .map(|(path, n)| (path, (n.value, n.expires_ns)))
        .collect()
}

proptest! {
    /// A plain map built from the events alone has the same content as the tree; the index counts the events;
    /// the changed paths and the expiry times are complete; and the stored form restores the tree.
    #[test]
    fn events_alone_rebuild_the_tree(steps in proptest::collection::vec((step(), any::<bool>()), 1..80)) {
        let mut tree = Tree::new();
        let mut model = TreeModel::new();
        let mut checkpointed: BTreeMap<String, checkpoint::StoredNode> = BTreeMap::new();
        let mut restorer = checkpoint::TreeRestorer::default();
        // There may be several changes between two checkpoints.
        let last = steps.len() - 1;
        for (at, (step, is_written)) in steps.into_iter().enumerate() {
            let before = tree.index();
            let outcomes = match &step {
                TreeStep::Op(op) => tree.apply(op).into_iter().collect(),
                TreeStep::Expire(now) => tree.expire(*now, usize::MAX),
            };
            prop_assert_eq!(tree.index(), before + outcomes.len() as u64);
            for outcome in &outcomes {
                let paths: Vec<String> = model.keys().cloned().collect();
                replay(&mut model, &outcome.event);
                for path in paths {
                    prop_assert_eq!(outcome.has_removed(&path), !model.contains_key(&path));
                    prop_assert!(!outcome.has_removed(&(path + "/unknown")));
                }
            }
            if let TreeStep::Expire(now) = step {
                prop_assert!(model.values().all(|(_, expires)| expires.is_none_or(|at| at > now)));
            }
            prop_assert_eq!(tree.digest(), hash::tests::recomputed_digest(&tree));
            prop_assert_eq!(&flatten(&tree), &model);
            prop_assert_eq!(
                tree.next_expiry().is_some(),
                model.values().any(|(_, expires)| expires.is_some())
            );
            let dirty = if is_written || at == last { tree.take_dirty().unwrap() } else { Vec::new() };
            for path in dirty {
                if let Ok(node) = tree.find(&path) {
                    restorer.set(path.to_string(), node.into()).unwrap();
                    checkpointed.insert(path.to_string(), node.into());
                } else {
                    restorer.remove(&path);
                    checkpointed.remove(&*path);
                }
            }
        }
        let stored: BTreeMap<_, _> = tree.stored_nodes().into_iter().collect();
        prop_assert_eq!(&checkpointed, &stored);
        prop_assert_eq!(tree.len(), stored.len());
        let events = || tree.history().iter().map(|event| (**event).clone());
        let from_nodes = Tree::from_stored(tree.index(), stored, events()).unwrap();
        let from_changes = restorer.finish(tree.index(), events()).unwrap();
        for copy in [from_nodes, from_changes] {
            prop_assert_eq!(copy.stored_nodes(), tree.stored_nodes());
            prop_assert_eq!(&copy.expiries, &tree.expiries);
            prop_assert_eq!(copy.len(), tree.len());
            prop_assert_eq!(copy.digest(), tree.digest());
            prop_assert!(copy.dirty().is_empty());
        }
    }
}

/// Functions that walk the tree recurse once per component, so the depth is limited. It must be safe to list,
/// store and remove the deepest allowed key on a thread with a small stack.
#[test]
fn the_depth_of_keys_is_limited_and_the_deepest_key_is_safe() {
    let deep = |names: usize| format!("/1{}", "/a".repeat(names - 1));
    let mut tree = Tree::new();
    assert_eq!(failure(&mut tree, &set(&deep(path::MAX_COMPONENTS + 1), "v")).0, 209);
    assert_eq!(failure(&mut tree, &set(&format!("/1/{}", "x".repeat(path::MAX_BYTES)), "v")).0, 209);
    let small_stack = std::thread::Builder::new().stack_size(512 * 1024);
    let walk = move || {
        tree.apply(&set(&deep(path::MAX_COMPONENTS), "v")).unwrap();
        assert_eq!(tree.stored_nodes().len(), path::MAX_COMPONENTS + 1);
        let mut view = view_of(&tree, "/1", true);
        while let Some(child) = view.nodes.pop() {
            view = child;
        }
        assert_eq!(view.value.as_deref(), Some("v"));
        assert!(tree.apply(&delete("/1/a", true, true)).unwrap().has_removed(&deep(path::MAX_COMPONENTS)));
        assert_eq!(tree.len(), 2);
    };
    small_stack.spawn(walk).unwrap().join().unwrap();
}
