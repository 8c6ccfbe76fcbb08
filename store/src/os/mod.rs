//! The services of the operating system: clocks, directories and their permissions, signals, and memory.

pub mod clock;
pub(crate) mod dirs;
pub(crate) mod host_memory;
pub mod private;
pub(crate) mod signals;
