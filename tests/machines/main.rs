//! The package and `cli cluster` on Debian machines that boot, and backends that need another kernel.

mod application;
mod cluster;
mod docker_settings;
mod image;
mod install_guide;
mod kernel_modules;
mod package;
mod release;
mod store_timers;
