//! The program `overlayd` from outside: hosts and containers in network namespaces, with a real store.

mod cni;
mod cni_commands;
mod datapath;
mod datapath_life;
mod datapath_mixed;
mod datapath_restart;
mod dockerd;
mod firewall;
mod health;
mod leases;
mod mesh;
mod mesh_faults;
mod mirror;
mod networks;
mod node_certificates;
mod operating_the_shortcut;
mod own_networks;
mod real_etcd;
mod shortcut;
mod shortcut_life;
mod shortcut_paths;
mod shortcut_ports;
mod shortcut_rules;
mod shortcut_strangers;
mod tutorial;
mod v3;
