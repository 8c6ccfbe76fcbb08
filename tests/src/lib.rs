//! Fixtures for the end-to-end tests and the benchmarks, which run the real binaries and clients in real
//! network namespaces.
//!
//! Every fixture cleans up after itself. A [`ns::Namespace`], a [`process::Process`] or a [`docker::Dockerd`]
//! removes its resources when it is dropped, even if the test panics, and each test run removes the leftovers
//! of killed runs. Tests are never skipped: a missing program or missing root privileges cause an error that
//! names the Debian package or the fix.
//!
//! | module | provides |
//! |---|---|
//! | [`programs`], [`command`], [`process`], [`wait`], [`linear`], [`key_model`] | helpers shared with the crates' own tests: see [`weft_test_support`] |
//! | [`ns`], [`fabric`] | network namespaces; hosts on one underlay, containers behind bridges |
//! | [`volume`] | a file system that a test fills or freezes |
//! | [`http`] | an HTTP client that sends exactly the bytes it is given |
//! | [`raw`], [`h2`] | low-level TCP and HTTP/2 clients that can violate the protocol |
//! | [`relay`] | a TCP relay that stalls in the middle of a transfer |
//! | [`ports`] | allocation of free ports for test servers |
//! | [`v2`] | the handful of v2 key calls that tests make |
//! | [`api`] | v2 and v3 requests and responses for linearizability tests |
//! | [`etcdctl`] | runs etcd's own `etcdctl` |
//! | [`keepalive`] | a persistent HTTP connection that distinguishes lost requests from unsent ones |
//! | [`load`], [`history`], [`watcher`] | concurrent clients and watchers, their recorded history, and its consistency checks |
//! | [`large_responses`] | the latency of small requests while other clients fetch large responses |
//! | [`steady_writes`] | writes at a fixed rate, each of which must be applied at most once |
//! | [`transfers`] | a workload that checks the atomicity of two-key transactions |
//! | [`faults`], [`rng`] | a seeded schedule of kills, freezes and partitions |
//! | [`cluster`] | three members of our store or of Debian's etcd |
//! | [`tutorial`], [`systemd`] | the files of the etcd and flannel tutorial, and the commands that systemd would run for them |
//! | [`nodes`] | configurable overlay hosts that share one store, for data path tests and benchmarks |
//! | [`kube`] | a kube-apiserver backed by our store, and overlayd configured like flannel's pod |
//! | [`leases`] | clients that check the revisions in the responses about v3 leases |
//! | [`kubelet`] | a fake kubelet that runs the pods of a DaemonSet |
//! | [`testbed`] | running overlay hosts with connected containers |
//! | [`trips`] | Services, published ports and the other traffic paths to and from a container |
//! | [`fast_path`] | checks whether packets take a host's eBPF fast path |
//! | [`older_kernel`] | runs programs as if the kernel lacked recent features |
//! | [`flows`], [`vxlan`] | traffic whose every byte is checked; crafted VXLAN packets |
//! | [`tcpdump`] | packet captures with tcpdump |
//! | [`tutorial_hosts`] | the three hosts of the etcd and flannel tutorial, brought up step by step |
//! | [`flannel`] | checks that a host's state matches what flanneld would create |
//! | [`discovery`] | a client for overlayd's discovery API |
//! | [`docker`] | a private `dockerd` in a namespace |
//! | [`machine`] | Debian systems that boot with systemd |
//! | [`emulated`] | a QEMU machine with Debian's kernel |
//! | [`operator`] | a simulated administrator with ssh access to booted machines |
//! | [`compose_hosts`], [`http_load`] | three booted machines with Compose; HTTP requests at a fixed rate during an event |
//! | [`application`], [`ingress`] | the example application and the Traefik guide on those machines |
//! | [`chaos`] | seeded events on a whole cluster under load, and the checks of its invariants |
//! | [`manual`] | code blocks extracted from the manual |
//! | [`demo`] | runs `cli demo` and checks for leftovers |
//! | [`pki`] | test certificates, issued with `cli pki` |
//! | [`prepared`] | artifacts that are built once for all tests: Debian root file systems, clients, the package |
//! | [`notify`] | the receiving end of `sd_notify` |

pub mod api;
pub mod application;
pub mod chaos;
pub mod cluster;
pub mod compose_hosts;
pub mod demo;
pub mod discovery;
pub mod docker;
pub mod emulated;
pub mod etcdctl;
pub mod fabric;
pub mod fast_path;
pub mod faults;
pub mod flannel;
pub mod flows;
pub mod h2;
pub mod history;
pub mod http;
pub mod http_load;
pub mod ingress;
pub mod keepalive;
pub mod kube;
pub mod kubelet;
pub mod large_responses;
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
pub mod rng;
pub mod steady_writes;
pub mod systemd;
pub mod tcpdump;
pub mod testbed;
pub mod transfers;
pub mod trips;
pub mod tutorial;
pub mod tutorial_hosts;
pub mod v2;
pub mod volume;
pub mod vxlan;
pub mod watcher;

pub use weft_test_support::{command, key_model, linear, process, programs, wait};
