//! The commands that show the state of a cluster and say what is wrong with it. They change nothing that lasts.

mod answer;
mod collect;
pub(crate) mod containers;
pub(crate) mod datapath;
pub(crate) mod health;
pub(crate) mod host_names;
pub(crate) mod kube;
pub(crate) mod network;
mod picture;
pub(crate) mod ping_mesh;
mod problem;
pub(crate) mod reach;
pub(crate) mod section;
