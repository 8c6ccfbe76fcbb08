//! Small utilities that all three binaries share: Go's [flags] and [durations](duration), [help] texts,
//! [hosts and ports](url), [text files](text), [YAML](yaml), [atomic writes](mod@file), a [progress] line,
//! the [host] name, [error] messages, a page of [metrics], a [backoff], a log [throttle], a [watchdog], the
//! [allocator]'s settings, the causes of an [alarm] and of a request's [failure], the results of a
//! [cutover], and the [settings](local_settings) that a daemon shares with `cli`.

pub mod alarm;
pub mod allocator;
pub mod backoff;
pub mod cutover;
pub mod duration;
pub mod error;
pub mod failure;
pub mod file;
pub mod flags;
pub mod help;
pub mod host;
pub mod local_settings;
pub mod metrics;
pub mod progress;
pub mod text;
pub mod throttle;
pub mod url;
pub mod watchdog;
pub mod yaml;
