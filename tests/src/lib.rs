//! What the end-to-end tests and the benchmarks stand on: real programs, real namespaces, real clients.
//!
//! Everything here is made to be torn down: a [`ns::Namespace`], a [`process::Process`] or a [`docker::Dockerd`]
//! removes what it made when it is dropped, also when the test panics, and what a killed test run left behind
//! is swept by the next one. Nothing is skipped: a missing program, or not being root, is an error that names
//! the Debian package or the remedy.
//!
//! | module | holds |
//! |---|---|
//! | [`programs`], [`command`], [`process`], [`wait`], [`linear`], [`key_model`] | what the crates' own tests use as well: see [`weft_test_support`] |
//! | [`ns`], [`fabric`] | network namespaces; hosts on one underlay, containers behind bridges |
//! | [`volume`] | a file system that a test fills or freezes |
//! | [`http`] | an HTTP client that sends exactly the bytes it is told |
//! | [`raw`], [`h2`] | a connection that a test misuses; the same over HTTP/2 |
//! | [`relay`] | a TCP relay that stops half-way |
//! | [`ports`] | free ports, each for one server |
//! | [`v2`] | the handful of v2 key calls that tests make |
//! | [`api`] | requests and answers of both APIs, for histories |
//! | [`etcdctl`] | runs etcd's own `etcdctl` |
//! | [`keepalive`] | an HTTP connection for many requests, which tells a lost one from one never sent |
//! | [`load`], [`history`], [`follow`] | concurrent clients and watchers, what they were told, and its checks |
//! | [`large_answers`] | clients that fetch much, beside one that asks for little |
//! | [`transfers`] | transactions of two keys, of which nobody may see half |
//! | [`faults`], [`dice`] | a seeded schedule of kills, freezes and partitions |
//! | [`cluster`] | three members of our store or of Debian's etcd |
//! | [`tutorial`], [`systemd`] | the hand-installation guide's files, and what systemd would run for them |
//! | [`nodes`] | overlay nodes with any flags and one store, for the data path's tests and measurements |
//! | [`kube`] | a kube-apiserver on our store, and overlayd as in flannel's pod |
//! | [`leases`] | clients that check the revisions in the answers about v3 leases |
//! | [`kubelet`] | runs the pods of that API server's DaemonSet |
//! | [`scene`] | such nodes with containers that reach each other |
//! | [`trips`] | Services, published ports and the other ways to and from a container of a scene |
//! | [`shortcut`] | whether packets take the shortcut through a host |
//! | [`older_kernel`] | programs that find a kernel without the newest parts |
//! | [`flows`], [`vxlan`] | traffic whose every byte is checked; VXLAN made by hand |
//! | [`tcpdump`] | tcpdump as a witness |
//! | [`stage`] | the guide's three hosts, brought up step by step |
//! | [`flannel`] | what flanneld leaves on a host, checked |
//! | [`docker`] | a `dockerd` of its own in a namespace |
//! | [`machine`] | Debian machines that boot |
//! | [`emulated`] | a machine with a kernel of its own |
//! | [`operator`] | somebody who logs in to such machines and types commands |
//! | [`manual`] | the manual's blocks of commands |
//! | [`demo`] | `cli demo`: who runs it, and what it leaves |
//! | [`pki`] | certificates for any hosts, by `cli pki` |
//! | [`prepared`] | what is made once for all tests: Debian roots, clients, the package |
//! | [`notify`] | the receiving end of `sd_notify` |

pub mod api;
pub mod application;
pub mod cluster;
pub mod demo;
pub mod dice;
pub mod docker;
pub mod emulated;
pub mod etcdctl;
pub mod fabric;
pub mod faults;
pub mod flannel;
pub mod flows;
pub mod follow;
pub mod h2;
pub mod history;
pub mod http;
pub mod keepalive;
pub mod kube;
pub mod kubelet;
pub mod large_answers;
pub mod leases;
pub mod load;
pub mod machine;
pub mod manual;
pub mod memory_group;
pub mod nodes;
pub mod notify;
pub mod ns;
pub mod older_kernel;
pub mod operator;
pub mod pki;
pub mod ports;
pub mod prepared;
pub mod raw;
pub mod relay;
pub mod scene;
pub mod shortcut;
pub mod stage;
pub mod systemd;
pub mod tcpdump;
pub mod transfers;
pub mod trips;
pub mod tutorial;
pub mod v2;
pub mod volume;
pub mod vxlan;

pub use weft_test_support::{command, key_model, linear, process, programs, wait};
