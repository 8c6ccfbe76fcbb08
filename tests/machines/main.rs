//! Tests on whole machines: the package and `cli cluster` on booted Debian systems, and the backends and
//! timers that need an emulated machine.

mod application;
mod chaos;
mod cluster;
mod deploy;
mod docker_settings;
mod host_services;
mod image;
mod ingress;
mod install_guide;
mod kernel_modules;
mod mixed_hosts;
mod old_glibc;
mod package;
mod readme;
mod release;
mod restarts;
mod rpm;
mod store_timers;
