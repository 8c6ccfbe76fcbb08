//! What all commands share: reading the command line, printing, exit codes, replacing files, running programs and the async runtime.

pub(crate) mod command_line;
pub(crate) mod exit;
pub(crate) mod output;
pub(crate) mod replace;
pub(crate) mod run;
pub(crate) mod runtime;
