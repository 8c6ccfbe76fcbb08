//! Records what goes wrong, so that any subject can warn without knowing who reads it. `diagnosis` shows the
//! records in `cli health` and `/metrics`. They are in memory; the only output here is the log.
//!
//! | file | records |
//! |---|---|
//! | [`repeated_warning`] | ongoing problems, until they are resolved |
//! | [`recent_warnings`] | the log's other warnings |
//! | [`stats`] | repairs, and how the store answers |

pub(crate) mod recent_warnings;
pub(crate) mod repeated_warning;
pub(crate) mod stats;
